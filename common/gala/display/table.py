"""A run at one moment, and its rendering as a table or a plain line. No I/O."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from humanize import naturalsize
from rich.console import Group, RenderableType
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from gala import scores
from gala.algorithms import ALGORITHMS, UNKNOWN
from gala.formats.worker_status import TimeShares, WorkerStatus
from gala.support import durations

STATE_STYLES = {
    "training": "green",
    "finished": "bold green",
    "waiting": "yellow",
    "starting": "yellow",
    "leaving": "yellow",
    "stopping": "yellow",
    "backing off": "red",
    "silent": "red",
    "stalled": "red",
    "lost": "red",
    "given up": "bold red",
    "failed": "bold red",
}
ACTIVE_STATES = ("training", "waiting")
EXCLUDED_STATES = ("given up", "failed")
LOST_STATES = ("backing off", "lost", *EXCLUDED_STATES)
FAULTY_STATES = (*LOST_STATES, "silent", "stalled")
MIN_DISCARDED_SHARE: Final = 0.01
"""Fewer discarded steps are not shown. Every restart costs a few."""


@dataclass(frozen=True, kw_only=True, slots=True)
class LearnerRow:
    """One learner, as the terminal, `gala status` and the dashboard show it. None means unknown."""

    rank: int
    state: str
    """A worker's state (starting, training, waiting, stopping, finished), the supervisor's phase, silent, stalled."""
    steps: int | None = None
    """The steps of this learner alone."""
    pending_steps: int = 0
    """The part of `steps` that is in a rollout in progress."""
    discarded_steps: int = 0
    steps_per_second: float | None = None
    mean_return: float | None = None
    """The mean raw return of its recent episodes."""
    staleness: int | None = None
    """Local updates between the last message's arrival and its mixing. For A3C and IMPALA, the mean age in updates."""
    disagreement: float | None = None
    """||x - m|| / ||x|| at the last mixing."""
    restarts: int = 0
    sent_bytes_per_second: float | None = None
    time_shares: TimeShares | None = None
    gpu_utilization: float | None = None
    out_peers: Sequence[int] | None = None
    is_isolated: bool = False
    node: str = ""
    detail: str = ""
    """The cause of its state, or its latest complaint; may be empty."""

    @classmethod
    def from_status(cls, status: WorkerStatus, **known: Any) -> LearnerRow:
        """Return the row for a learner's response. `known` are the fields that the caller knows better."""
        has_figures = status.state != "starting"
        fields: dict[str, Any] = {
            "rank": status.rank,
            "state": "stalled" if status.stalled_seconds else status.state or "training",
            "steps": status.steps + status.pending_steps if has_figures else None,
            "steps_per_second": status.steps_per_second if has_figures else None,
            "detail": status.complaints[-1].message
            if status.complaints
            else describe_simulator_restarts(status.simulator_restarts, status.last_simulator_failure),
            **{name: getattr(status, name) for name in _REPORTED},
        }
        row = cls(**fields | known)
        return row if row.state in ACTIVE_STATES else row.without_rates()

    def without_rates(self) -> LearnerRow:
        """Return the row without the figures that hold only while the learner works."""
        return replace(self, steps_per_second=None, sent_bytes_per_second=None)


def describe_simulator_restarts(number: int, last_failure: str) -> str:
    """Return a learner's `detail` for the restarts of its simulators; empty without any."""
    return f"{number:,} simulator restart{'s' * (number > 1)}; last: {last_failure}" if number else ""


_REPORTED: Final = (
    *("pending_steps", "mean_return", "staleness", "disagreement", "sent_bytes_per_second"),
    *("time_shares", "gpu_utilization", "out_peers", "is_isolated", "discarded_steps"),
)


@dataclass(frozen=True, kw_only=True, slots=True)
class RunSnapshot:
    """The run at one moment. Every view of a run shows this, so that no two can disagree."""

    name: str
    environment: str
    topology: str
    learners: Sequence[LearnerRow]
    global_steps: int
    """The steps of all learners together."""
    total_steps: int
    wall_seconds: float
    note: str = ""
    """The launcher's current activity, if it is not training."""
    hint: str = "Ctrl-C stops the run and prints how to resume it"
    """Shown if there is no note."""
    evaluation: str = ""
    """The final evaluation's progress, once it has run for a few seconds."""
    run_return: float | None = None
    """The mean raw return of the run's recent episodes, whichever learners played them."""
    success_rate: float | None = None
    """The fraction of recent episodes that ended with `is_success`; None if the environment does not report it."""
    algorithm: str = ""
    state: str = ""
    """One of a GalaRun's states; or locally Finishing, Stopping, Stopped, Interrupted, Fetched or Unknown."""
    warnings: Sequence[str] = ()
    notices: Sequence[str] = ()

    @property
    def blockers(self) -> list[int]:
        """The essential ranks that are faulty. While there is one, nobody trains."""
        essential = set(ALGORITHMS.get(self.algorithm, UNKNOWN).essential_ranks(len(self.learners)))
        return [row.rank for row in self.learners if row.rank in essential and row.state in FAULTY_STATES]

    @property
    def steps_per_second(self) -> float:
        """The throughput of all learners together."""
        # A learner measures its speed after an update, so that of one which keeps waiting is out of date.
        is_idle = self.blockers or all(row.state != "training" for row in self.learners)
        return 0.0 if is_idle else math.fsum(row.steps_per_second or 0.0 for row in self.learners)

    @property
    def mean_return(self) -> float | None:
        """`run_return`, or else the mean over learners that have not failed; None before the first episode ends."""
        if self.run_return is not None:
            return self.run_return
        rows = (row for row in self.learners if row.state not in EXCLUDED_STATES)
        known = [row.mean_return for row in rows if row.mean_return is not None]
        return math.fsum(known) / len(known) if known else None

    @property
    def made_steps(self) -> int:
        """`global_steps`, and the steps of the rollouts in progress as far as the run needs them."""
        pending = sum(row.pending_steps for row in self.learners if row.state in ACTIVE_STATES)
        return max(self.global_steps, min(self.global_steps + pending, self.total_steps))

    @property
    def discarded_steps(self) -> int:
        """The steps that were made besides `global_steps` and then discarded; 0 if they are negligible."""
        discarded = sum(row.discarded_steps for row in self.learners)
        return discarded if discarded >= MIN_DISCARDED_SHARE * self.global_steps else 0

    @property
    def eta_seconds(self) -> float | None:
        """The remaining time at the current throughput; None while that is zero."""
        rate = self.steps_per_second
        return max(0, self.total_steps - self.made_steps) / rate if rate > 0 else None

    @property
    def share(self) -> float:
        """The completed fraction of the total steps, in [0, 1]."""
        return min(1.0, self.made_steps / max(1, self.total_steps))

    @property
    def num_active(self) -> int:
        """The number of learners that are training or waiting for peers."""
        return sum(row.state in ACTIVE_STATES for row in self.learners)


def describe_topology(algorithm: str, topology: str, learners: int) -> str:
    """Describe the learners' arrangement: `Ring of 3`, or `IMPALA with 3` for an algorithm without gossip."""
    gossips = ALGORITHMS.get(algorithm, UNKNOWN).gossips
    return f"{topology} of {learners}" if gossips else f"{algorithm} with {learners}"


def build_live_view(snapshot: RunSnapshot, max_rows: int = 1024) -> RenderableType:
    """Return the table of learners above a progress bar. Learners beyond `max_rows` are summarised in one row."""
    table = build_table(f"{snapshot.name}: {snapshot.environment}, {snapshot.topology}")
    table.add_column("learner", justify="right")
    table.add_column("state", min_width=11)
    for heading in ("steps", "per second", "return", "staleness", "disagreement", "restarts"):
        table.add_column(heading, justify="right")
    rows = list(snapshot.learners)
    hidden = rows[max(1, max_rows - 1) :] if len(rows) > max_rows else []
    for row in rows[: len(rows) - len(hidden)]:
        table.add_row(
            str(row.rank),
            Text(row.state, style=STATE_STYLES.get(row.state, "")),
            format_count(row.steps),
            format_count(row.steps_per_second),
            format_score(row.mean_return),
            format_count(row.staleness),
            _format_percent(row.disagreement),
            Text(str(row.restarts), style="red" if row.restarts else "dim"),
        )
    if hidden:
        active = sum(row.state in ACTIVE_STATES for row in hidden)
        table.add_row("...", f"{active} of {len(hidden)} more active")
    bar = build_progress_bar(
        snapshot.share,
        Text(f"{format_count(snapshot.steps_per_second)} steps/s", style="cyan"),
        Text(format_return(snapshot), style="magenta"),
        Text(f"ETA {format_duration(snapshot.eta_seconds)}"),
    )
    so_far = f"{format_count(snapshot.made_steps)} of {format_count(snapshot.total_steps)} steps"
    hint = snapshot.note or snapshot.hint
    footer = Text(f"{so_far} in {format_duration(snapshot.wall_seconds)}{format_discarded(snapshot)}; ").append(
        hint, "yellow" if snapshot.note else "dim"
    )
    if snapshot.evaluation:
        footer.append(f"\n{snapshot.evaluation}", "cyan")
    return Group(table, bar, footer)


def build_table(title: str) -> Table:
    """Return an empty table with little padding, to fit 80 columns: rich truncates words before it drops padding."""
    return Table(
        title=title, title_justify="left", title_style="bold", box=None, padding=(0, 1, 0, 0), header_style="dim"
    )


def build_progress_bar(share: float, *labels: Text) -> Table:
    """Return a bar filled to `share`, followed by the percentage and `labels`."""
    line = Table.grid(padding=(0, 2, 0, 0))
    bar = ProgressBar(total=1.0, completed=share, width=24, complete_style="green")
    line.add_row(bar, Text(f"{share:.1%}", style="bold"), *labels)
    return line


def format_progress_line(snapshot: RunSnapshot) -> str:
    """Return the run's progress as one line, for logs and pipes."""
    finished = sum(row.state == "finished" for row in snapshot.learners)
    learners = f"{snapshot.num_active or finished} of {len(snapshot.learners)} learners"
    learners += " finished" if finished and not snapshot.num_active else ""
    return snapshot.evaluation or (
        f"{format_count(snapshot.made_steps)} of {format_count(snapshot.total_steps)} steps "
        f"({snapshot.share:.1%}), {format_count(snapshot.steps_per_second)}/s, "
        f"{format_return(snapshot)}, "
        f"{learners}, ETA {format_duration(snapshot.eta_seconds)}{format_discarded(snapshot)}"
    )


def format_discarded(snapshot: RunSnapshot) -> str:
    """Return `, 1,200 more steps discarded`, for the end of a line about the progress; empty without any."""
    return f", {snapshot.discarded_steps:,} more steps discarded" if snapshot.discarded_steps else ""


def format_return(snapshot: RunSnapshot) -> str:
    """Format the run's return, and its success rate if it has one: `return 18.4, success 85%`."""
    success = "" if snapshot.success_rate is None else f", success {snapshot.success_rate:.0%}"
    return f"return {format_score(snapshot.mean_return)}{success}"


def format_columns(rows: Sequence[Sequence[str]]) -> list[str]:
    """Align rows into plain-text columns, each as wide as its widest cell."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows]


def format_duration(seconds: float | None) -> str:
    """Format a duration as `45 s`, `12 min`, `3 h 5 min` or `2 d 4 h`; `-` for None."""
    return "-" if seconds is None else durations.format_duration(seconds)


def format_count(value: float | None) -> str:
    """Format a value as an integer with thousands separators; `-` for None."""
    return "-" if value is None else f"{value:,.0f}"


def format_traffic(bytes_per_second: float | None) -> str:
    """Format a data rate as `36.6 kB/s` or `1.2 GB/s`; `-` for None."""
    return "-" if bytes_per_second is None else f"{naturalsize(bytes_per_second)}/s"


def format_score(value: float | None) -> str:
    """Format a raw return; `-` for None."""
    return "-" if value is None else scores.format_score(value)


def _format_percent(value: float | None) -> str:
    return "-" if value is None else f"{value:.2%}"
