"""Finds in pip's debug log whether an outage has made it fail.

pip skips an index page that it cannot fetch, and then reports "No matching distribution found", as for a package that
does not exist. Only its log has the reason. Asking the index again would not do: the outage may have ended, and only
pip knows all indexes, proxies and credentials.
"""

import collections
import contextlib
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final

OMITTED_OUTPUT: Final = re.compile(r"See above for output\.|No available output\.")
"""Matches pip's placeholder for a failed build's output. With a log file, pip writes the output only there."""
BUILD_LINES: Final = 6

_TIMESTAMP: Final = re.compile(r"^\d{4}-\d\d-\d\dT[\d:,]+ ")
_GIVEN_UP: Final = re.compile(r"\s*(Could not fetch URL |ERROR: |pip\._vendor\.[\w.]+: |pip\._internal\.exceptions\.)")
"""The start of a line about a skipped page or a fatal error, as opposed to an attempt that is repeated."""
_STATUS: Final = re.compile(r"\b(5\d\d|408|429) (?:(?:Server|Client) Error|error responses)")
_SILENCE: Final = re.compile(
    r"connection error: |Max retries exceeded|timed out|Connection broken|IncompleteRead|IncompleteDownload"
    r"|incomplete-download"
)
_RETRYING: Final = "WARNING: Retrying ("
_UNTRUSTED: Final = "CERTIFICATE_VERIFY_FAILED"
_HOST: Final = re.compile(r"https?://(?:[^/@\s]*@)?([-.:\w]*\w)|host='([-.\w]+)'")
_BUILD_FAILED: Final = re.compile(r"\s*ERROR: .* exited with -?\d+")


@dataclass(frozen=True, kw_only=True, slots=True)
class PipFindings:
    """The causes of a failure that pip's debug log shows and its normal output hides."""

    outage: str = ""
    """The first request that pip gave up for a passing reason, such as `pypi.example responds with 503`; or empty."""
    build_output: str = ""
    """The last lines of the first build that failed."""


def read(file: Path, *, is_cut_short: bool = False) -> PipFindings:
    """Read a log, which may be missing.

    Args:
        is_cut_short: pip was stopped, so a request that it was still repeating is an outage too.
    """
    outage = build_output = ""
    recent: collections.deque[str] = collections.deque(maxlen=BUILD_LINES)
    with contextlib.suppress(FileNotFoundError), file.open(encoding="utf-8", errors="replace") as lines:
        for line in (_TIMESTAMP.sub("", each) for each in lines):
            if not build_output and _BUILD_FAILED.match(line):
                build_output = "\n" + "".join(recent)
            elif not outage and _GIVEN_UP.match(line):
                outage = _describe_outage(line)
            if line.strip():
                recent.append(line)
    if is_cut_short and not outage and recent and _RETRYING in recent[-1]:
        outage = "it does not respond"
    return PipFindings(outage=outage, build_output=build_output)


def _describe_outage(line: str) -> str:
    host = found[1] or found[2] if (found := _HOST.search(line)) else "it"
    if status := _STATUS.search(line):
        return f"{host} responds with {status[1]}"
    return f"{host} does not respond" if _SILENCE.search(line) and _UNTRUSTED not in line else ""
