"""The events that `gala run` records about a run and its processes. The learners' own are in their metrics.jsonl.

Both files hold one JSON object a line, and may be damaged:

    events.log                `format`, `time`, `event`, `text`, and a learner's `rank`
    learner-N/crashes.log     `time`, `cause` and `log` of each process that crashed
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple, cast, get_args

from gala import names
from gala.support.safe_json import count, iso_time, json_object, text

EVENTS_FILE: Final = "events.log"
CRASHES_FILE: Final = "crashes.log"
FORMAT: Final = 1
CODE_EVENT: Final = "code"
"""An event in metrics.jsonl, and its key with the hash of the user's code at a start of learner 0."""

Kind = Literal["crashed", "silent", "given-up", "rollback", "failed"]
"""`silent`: a learner has not answered the launcher for `gossip.peerTimeoutSeconds`. `failed`: the run has."""


class RunEvent(NamedTuple):
    """An event that a launcher has seen."""

    time: float
    """Unix time."""
    kind: Kind
    rank: int | None
    text: str
    """A clause for the user; may be empty."""


def record_event(folder: Path, kind: Kind, words: str = "", rank: int | None = None) -> None:
    """Append an event to a run's `EVENTS_FILE`, unless the disk is full."""
    record = {"format": FORMAT, "event": kind, "text": words}
    _append(folder / EVENTS_FILE, record if rank is None else {**record, "rank": rank})


def record_crash(learner_folder: Path, cause: str, log: str) -> None:
    """Append a crash to the learner's `CRASHES_FILE`, unless the disk is full, which may be the cause."""
    _append(learner_folder / CRASHES_FILE, {"cause": cause, "log": log})


def read_events(folder: Path) -> list[RunEvent]:
    """Return a run's events and all crashes of its learners, oldest first. Unreadable lines are skipped."""
    events = [
        RunEvent(time, cast(Kind, kind), count(record, "rank"), text(record, "text"))
        for time, record in _read(folder / EVENTS_FILE)
        if (kind := text(record, "event")) in get_args(Kind)
    ]
    for rank, path in names.find_learners(folder, CRASHES_FILE).items():
        events += (RunEvent(time, "crashed", rank, f"learner {rank} {text(it, 'cause')}") for time, it in _read(path))
    return sorted(events, key=lambda event: event.time)


def _append(path: Path, record: Mapping[str, Any]) -> None:
    line = json.dumps({"time": datetime.now(UTC).isoformat(timespec="milliseconds"), **record})
    with contextlib.suppress(OSError), path.open("a", encoding="utf-8") as file:
        file.write(f"\n{line}")  # an earlier write may have been cut off


def _read(path: Path) -> Iterator[tuple[float, Mapping[str, Any]]]:
    with contextlib.suppress(OSError), path.open("rb") as file:
        for record in filter(None, map(json_object, file)):
            if time := iso_time(record, "time"):
                yield time.timestamp(), record
