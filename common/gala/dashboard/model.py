"""The data that the page receives as JSON, and the interface of its two sources. None means unknown."""

from __future__ import annotations

import stat
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Literal, NamedTuple, Protocol

from gala import names

LOG_LINES: Final = 500
RESULT_TYPES: Final = {".html": "text/html; charset=utf-8", ".gif": "image/gif", ".mp4": "video/mp4"}
"""The media types of a run's report and videos."""

Condition = Literal[
    "training", "slow", "waiting", "stalled", "isolated", "silent", "lost",
    "starting", "catching up", "stopped", "finished",
]  # fmt: skip
Level = Literal["info", "good", "warning", "bad"]


@dataclass(frozen=True, kw_only=True, slots=True)
class RunRow:
    """A run in the list of runs."""

    id: str
    """Identifies it within its source."""
    name: str
    state: str
    algorithm: str
    environment: str
    learners: int
    steps: int
    total_steps: int
    steps_per_second: float | None
    mean_return: float | None
    score: float | None
    """The final model's."""
    seconds: float
    """The time for which it has been active."""
    start_time: float
    """Unix time."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Learner:
    """A learner in the picture of the ring."""

    rank: int
    role: str
    node: str
    condition: Condition
    is_bypassed: bool
    detail: str
    """The cause of its condition, or its latest complaint; may be empty."""
    steps: int | None
    steps_per_second: float | None
    mean_return: float | None


class Edge(NamedTuple):
    """A connection along which parameters are sent."""

    sender: int
    receiver: int
    kind: Literal["used", "bypass", "planned"]
    """`used`: its sender reports it. `bypass`: likewise, but the topology lacks it. `planned`: nobody reports it."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Ring:
    """The learners and their edges at one moment."""

    shape: str
    """The type of the gossip topology, `Star` or `All-reduce`."""
    learners: Sequence[Learner]
    edges: Sequence[Edge]
    omitted_edges: int = 0


class Event(NamedTuple):
    """A line in the list of events."""

    time: float
    """Unix time."""
    level: Level
    text: str


@dataclass(frozen=True, kw_only=True, slots=True)
class RunDetail:
    """The present state of one run."""

    row: RunRow
    ring: Ring | None
    """None until the run has a plan."""
    message: str = ""
    warnings: Sequence[str] = ()
    notices: Sequence[str] = ()


class Point(NamedTuple):
    """The training return at one moment: the mean, the lowest and the highest of the learners'."""

    seconds: float
    steps: int
    mean: float
    low: float
    high: float


class Mark(NamedTuple):
    """An evaluation's score, or the rank of a learner that was lost."""

    seconds: float
    steps: int
    value: float


@dataclass(frozen=True, kw_only=True, slots=True)
class History:
    """The past of one run, and its results."""

    curve: Sequence[Point] = ()
    evaluations: Sequence[Mark] = ()
    losses: Sequence[Mark] = ()
    events: Sequence[Event] = ()
    """Newest first."""
    results: Mapping[str, str] = field(default_factory=dict)
    """See `list_results`."""
    video_command: str = ""
    """A command that records a video which the page then shows."""
    problem: str = ""
    """The reason why something is missing."""


class Source(Protocol):
    """A place that has runs. Its methods may be slow, are called from several threads, and raise GalaError."""

    title: str
    place: str
    refresh_seconds: float

    def list_runs(self) -> list[RunRow]: ...

    def read_run(self, run_id: str) -> RunDetail: ...

    def read_history(self, run_id: str) -> History: ...

    def read_log(self, run_id: str, rank: int) -> list[str]:
        """Return the last `LOG_LINES` lines of a learner's log."""

    def find_folder(self, run_id: str) -> Path:
        """Return the folder that has the run's `History.results`."""


def list_results(folder: Path) -> dict[str, str]:
    """Return the version of the report and of each video in a run's folder, by name. Links could lead out of it.

    The page loads a file again when its version changes, since it may have seen a video that was still being written.
    """
    files = sorted([*folder.glob(names.REPORT_FILE), *folder.glob("*.gif"), *folder.glob("*.mp4")])
    found = {file.name: file.lstat() for file in files if not file.name.startswith(".")}
    return {name: f"{it.st_mtime_ns}-{it.st_size}" for name, it in found.items() if stat.S_ISREG(it.st_mode)}
