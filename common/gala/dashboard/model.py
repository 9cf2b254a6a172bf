"""The data that the page receives as JSON, and the interface of its two sources. None means unknown."""

from __future__ import annotations

import stat
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple, Protocol

from gala import names
from gala.display.table import RunSnapshot, format_duration
from gala.report.events import Event
from gala.report.metrics import RETURN, STEPS, Point
from gala.report.read import Run
from gala.report.verdict import Verdict

LOG_LINES: Final = 500
RESULT_TYPES: Final = {".html": "text/html; charset=utf-8", ".gif": "image/gif", ".mp4": "video/mp4"}
"""The media types of a run's report and videos."""


@dataclass(frozen=True, kw_only=True, slots=True)
class RunRow:
    """A run in the list of runs: the figures of its `RunSnapshot`, and what its source knows besides."""

    id: str
    """Identifies it within its source."""
    uid: str
    """Identifies it from anywhere, and tells it from a later run with its name."""
    source: str = ""
    """Its source's name, in a comparison."""
    name: str
    state: str
    algorithm: str
    environment: str
    learners: int
    steps: int
    total_steps: int
    discarded_steps: int = 0
    steps_per_second: float | None
    sent_bytes_per_second: float | None
    mean_return: float | None
    seconds: float
    """The time for which it has been active."""
    duration: str
    """The same, in the terminal's words."""
    start_time: float
    """Unix time."""
    experiment: str
    score: float | None = None
    """The final model's, with greedy actions."""
    sampled_score: float | None = None
    verdict: Verdict | None = None

    @classmethod
    def from_snapshot(cls, snapshot: RunSnapshot, **known: Any) -> RunRow:
        """Return the row. `known` are `id`, `uid` and the fields from `start_time` on."""
        is_training = snapshot.state in ("Running", "Degraded")
        sent = [row.sent_bytes_per_second for row in snapshot.learners if row.sent_bytes_per_second]
        return cls(
            name=snapshot.name,
            state=snapshot.state,
            algorithm=snapshot.algorithm,
            environment=snapshot.environment,
            learners=len(snapshot.learners),
            steps=snapshot.made_steps,
            total_steps=snapshot.total_steps,
            discarded_steps=snapshot.discarded_steps,
            steps_per_second=snapshot.steps_per_second if is_training else None,
            sent_bytes_per_second=sum(sent) if sent and is_training and not snapshot.blockers else None,
            mean_return=snapshot.mean_return,
            seconds=snapshot.wall_seconds,
            duration=format_duration(snapshot.wall_seconds),
            **known,
        )


@dataclass(frozen=True, kw_only=True, slots=True)
class RingNode:
    """A learner in the picture of the ring: its `LearnerRow`, in the light of its neighbours' edges."""

    rank: int
    role: str
    node: str
    condition: str
    """One of the labels in docs/reference/dashboard.md; or training, starting, stopped or finished."""
    is_bypassed: bool
    detail: str
    steps: int | None
    steps_per_second: float | None
    sent_bytes_per_second: float | None
    mean_return: float | None


class Edge(NamedTuple):
    """A connection along which parameters are sent."""

    sender: int
    receiver: int
    kind: Literal["used", "bypass", "planned"]
    """`used`: its sender reports it. `bypass`: likewise, but the topology lacks it. `planned`: nobody reports it."""


@dataclass(frozen=True, kw_only=True, slots=True)
class RingPicture:
    """The learners and their edges at one moment."""

    shape: str
    """The type of the gossip topology, `Star` or `All-reduce`."""
    learners: Sequence[RingNode]
    edges: Sequence[Edge]
    omitted_edges: int = 0


@dataclass(frozen=True, kw_only=True, slots=True)
class RunDetail:
    """The present state of one run."""

    row: RunRow
    ring: RingPicture | None
    """None until the run has a plan."""
    message: str = ""
    warnings: Sequence[str] = ()
    notices: Sequence[str] = ()
    settings: Mapping[str, str] = field(default_factory=dict)
    """The fields of its spec, by dotted path."""


class Mark(NamedTuple):
    """An evaluation's score, or the rank of a learner that was lost."""

    x: float
    value: float


@dataclass(frozen=True, kw_only=True, slots=True)
class RunHistory:
    """The past of one run, and its results. The curve and the marks are those of the metric and axis in the request."""

    curve: Sequence[Point] = ()
    evaluations: Sequence[Mark] = ()
    losses: Sequence[Mark] = ()
    events: Sequence[Event] = ()
    """Newest first."""
    metrics: Mapping[str, str] = field(default_factory=dict)
    """The titles of the run's metrics, by key."""
    time_shares: Mapping[str, float] = field(default_factory=dict)
    """The means over the learners and the run, each 0 to 1."""
    bottleneck: str = ""
    simulator_restarts: int = 0
    cut_share: float = 0.0
    """The share of the training episodes that those have cut off."""
    results: Mapping[str, str] = field(default_factory=dict)
    """See `list_results`."""
    is_report_old: bool = False
    video_command: str = ""
    """A command that records a video which the page then shows."""
    problem: str = ""
    """The reason why something is missing."""


class RunSource(Protocol):
    """A place that has runs. Its methods may be slow, are called from several threads, and raise GalaError."""

    title: str
    place: str
    refresh_seconds: float

    def list_runs(self) -> list[RunRow]: ...

    def read_run(self, run_id: str) -> RunDetail: ...

    def read_history(self, run_id: str, metric: str = RETURN, x: str = STEPS) -> RunHistory:
        """`metric` and `x` are keys of train records; see `gala.report.metrics`."""

    def read_records(self, run_id: str) -> Run | None:
        """Return the learners' records; None if there are none yet."""

    def read_log(self, run_id: str, rank: int) -> list[str]:
        """Return the last `LOG_LINES` lines of a learner's log."""

    def find_folder(self, run_id: str) -> Path:
        """Return the folder that has the run's `RunHistory.results`."""


def list_results(folder: Path) -> dict[str, str]:
    """Return the version of the report and of each video in a run's folder, by name. Links could lead out of it.

    The page loads a file again when its version changes, since it may have seen a video that was still being written.
    """
    files = sorted([*folder.glob(names.REPORT_FILE), *folder.glob("*.gif"), *folder.glob("*.mp4")])
    found = {file.name: file.lstat() for file in files if not file.name.startswith(".")}
    return {name: f"{it.st_mtime_ns}-{it.st_size}" for name, it in found.items() if stat.S_ISREG(it.st_mode)}
