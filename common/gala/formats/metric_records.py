"""The format of the records in a learner's metrics.jsonl. docs/reference/metrics.md describes their keys."""

from __future__ import annotations

from collections.abc import Mapping
from typing import IO, Any, Final

from gala.formats.worker_status import LATEST_RETURN, MEAN_RETURN

FORMAT: Final = 16
RECENT_RETURN: Final = "recentReturn"
MAX_PARTIAL_LINE: Final = 2**20
"""The bytes that are searched for the beginning of an unfinished last line."""


def migrate(record: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a train record of any release with today's returns. A missing one is the next that lags more."""
    for key, slower in ((RECENT_RETURN, MEAN_RETURN), (LATEST_RETURN, RECENT_RETURN)):
        if record.get(key) is None and record.get(slower) is not None:
            record = {**record, key: record[slower]}
    return record


def find_end_of_lines(file: IO[bytes], end: int, start: int = 0) -> int:
    """Return `end` without a last line that is still being written, but at least `start`. It moves the position."""
    start = file.seek(max(start, end - MAX_PARTIAL_LINE))
    return start + file.read(end - start).rfind(b"\n") + 1
