"""`gala logs` for a run folder: the learners' logs, and the ends of the logs of their processes that crashed."""

from __future__ import annotations

import collections
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from gala import names
from gala.errors import UsageError, translate_read_errors
from gala.formats.run_events import CRASHES_FILE
from gala.report.thinning import iter_lines_backwards
from gala.run_folder.rundir import RunDirectory
from gala.support.safe_json import iso_time, json_object, text

POLL_SECONDS: Final = 0.5

Write = Callable[[str], None]


@dataclass(frozen=True, kw_only=True, slots=True)
class Crash:
    """The last failure of a learner, or of a cluster's results pod."""

    rank: int | None
    """None for the results pod."""
    time: datetime | None
    cause: str
    lines: Sequence[str]
    """The end of its log; the first line may be cut off."""


def read_crashes(folder: Path) -> list[Crash]:
    """Return each learner's last crash in a run folder, by rank. Raises: GalaError if a file cannot be read."""
    crashes = []
    for rank, path in _find_files(folder, CRASHES_FILE).items():
        with translate_read_errors(path), path.open("rb") as file:
            last = next(filter(None, map(json_object, iter_lines_backwards(file))), None)
        if last is not None:
            lines = text(last, "log").splitlines()
            crashes.append(Crash(rank=rank, time=iso_time(last, "time"), cause=text(last, "cause"), lines=lines))
    return crashes


def show_crashes(
    crashes: Iterable[Crash], name: str, *, rank: str | None, tail: int | None, write: Write, note: Write
) -> None:
    """Write the logs of the crashes that `rank` selects: a number, `results`, or None for all.

    Raises: UsageError if there is none.
    """
    labelled = {names.ROLE_RESULTS if crash.rank is None else str(crash.rank): crash for crash in crashes}
    wanted = str(int(rank)) if rank is not None and rank.isdecimal() else rank
    shown = {label: crash for label, crash in labelled.items() if wanted in (None, label)}
    if not shown:
        subject = f"{_describe(wanted)} of {name}" if wanted else name
        remedy = f"there is one for {', '.join(labelled)}" if labelled else "leave out --previous for the present logs"
        raise UsageError(f"--previous: no log of a failure is kept for {subject}; {remedy}")
    for label, crash in shown.items():
        when = f" at {crash.time.astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC" if crash.time else ""
        kept = "its log ends with:" if crash.lines else "no log is kept"
        note(f"{_describe(label)} failed{when}: {crash.cause}; {kept}")
        for line in collections.deque(crash.lines, maxlen=tail):
            write(line if rank is not None else f"[{label}] {line}")


def show_logs(folder: Path, *, rank: str | None, tail: int | None, follow: bool, write: Write) -> None:
    """Write the log of the learner `rank`, or with None all learners' logs, each line after its rank.

    With `follow`, continue until no launcher has the folder, also with learners that are added.

    Raises: UsageError if there is no such log; GalaError if one cannot be read.
    """
    offsets: dict[int, int] = {}
    while True:
        is_last = not (follow and RunDirectory(folder).is_live())
        files = _find_files(folder, names.LOG_FILE)
        for each, path in files.items():
            if rank is not None and not (rank.isdecimal() and int(rank) == each):
                continue
            prefix = f"[{each}] " if rank is None else ""
            lines = _read_lines(path, each, offsets, is_last=is_last)
            for line in lines if tail is None else collections.deque(lines, maxlen=tail):
                write(prefix + line)
        if is_last:
            break
        tail = None
        time.sleep(POLL_SECONDS)  # other processes append to the logs
    if not offsets:
        remedy = f"it has those of {', '.join(map(str, files))}" if files else "name a run's folder, such as runs/pong"
        raise UsageError(f"{folder} has no log of {'a learner' if rank is None else _describe(rank)}; {remedy}")


def _read_lines(path: Path, rank: int, offsets: dict[int, int], *, is_last: bool) -> Iterable[str]:
    """Yield the lines after `offsets[rank]` and advance it. An unfinished line waits for the next call, if any."""
    with translate_read_errors(path), path.open("rb") as file:
        file.seek(offsets.setdefault(rank, 0))
        for line in file:
            if not (is_last or line.endswith(b"\n")):
                return
            offsets[rank] += len(line)
            yield line.decode(errors="replace").removesuffix("\n")


def _find_files(folder: Path, name: str) -> dict[int, Path]:
    with translate_read_errors(folder):
        return names.find_learners(folder, name)


def _describe(label: str) -> str:
    return f"learner {label}" if label.isdecimal() else "the results pod"
