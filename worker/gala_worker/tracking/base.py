"""The interface of a run in a tracker."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

from gala.plan import RunPlan

DEFAULT_GROUP: Final = "gala"
"""The MLflow experiment or the W&B project of a run that names none."""

Sent = dict[int, dict[str, int]]
"""The number of records of metrics.jsonl that a tracker has received, by rank and incarnation."""


class Row(NamedTuple):
    """The plotted values of one record."""

    steps: int
    """The run's steps."""
    time: float
    """Unix seconds."""
    values: Mapping[str, float]


@dataclass(frozen=True, kw_only=True, slots=True)
class Source:
    """The part of a run that one process reports."""

    plan: RunPlan
    run_dir: Path
    rank: int | None = None
    """In a learner's pod, its rank. None for the whole run."""
    incarnation: int | None = None
    """With `rank`: the learner's process, whose predecessors have had their own reporters."""
    is_in_cluster: bool = False
    """Whether other processes report the same run."""


class TrackerRun(Protocol):
    """The tracker's run for a GalaRun. Creating one finds or creates it. Every method may raise anything."""

    url: str
    """The location of the tracker's run, for the user."""
    sent: Sent | None
    """The progress of sending when the run was opened; None if it is unknown, so that no records may be sent."""

    def configure(self, settings: Mapping[str, Any]) -> None:
        """Store the run's settings, by their dotted paths."""

    def mark_running(self) -> None:
        """Show the run as active, also after it had ended."""

    def keep_running(self) -> None:
        """Show the run as active again if only another learner has marked it as ended; see `close`."""

    def send(self, rows: Sequence[Row], sent: Sent) -> None:
        """Add points to the curves, and then record `sent` for the ranks in it."""

    def annotate(self, texts: Mapping[str, str]) -> None:
        """Show these results beside the run's name, in place of earlier ones."""

    def upload(self, files: Sequence[Path]) -> None:
        """Store the final model's files."""

    def close(self, state: str | None) -> None:
        """Send what is left, and mark the run `finished`, `failed` or `stopped`. None leaves its state as it is.

        A learner cannot know whether it is the last, so its mark holds only until another calls `keep_running`. It
        never replaces the mark of the process that reports the whole run.
        """
