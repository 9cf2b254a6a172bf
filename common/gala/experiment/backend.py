"""The interface between the experiment runner and this machine or a cluster."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

from gala.experiment.matrix import PlannedRun
from gala.formats.experiment_index import State


@dataclass(frozen=True, kw_only=True, slots=True)
class RunProgress:
    """A run's state and progress."""

    state: State
    steps: int = 0
    """The steps of all learners so far."""
    wall_seconds: float = 0.0
    reason: str = ""
    """For a failed or interrupted run, the cause in one line, if known."""
    changes: str = ""
    """The differences between the existing and the planned run, such as `spec.totalSteps 1000 -> 2000`."""
    remarks: tuple[str, ...] = ()
    """Lines about an active run's network and notices."""


class ExperimentBackend(Protocol):
    """Executes an experiment's runs.

    Every method may raise GalaError. The runner retries after UnreachableError and aborts after LoginError.
    """

    goes_on: bool
    """Whether runs continue after this process exits."""
    side_by_side: int
    """The largest number of runs that share a machine; 0 if unknown."""

    def sight(self, run: PlannedRun) -> RunProgress:
        """Return the run's current status, whether this process or an earlier one started it."""

    def start(self, run: PlannedRun, *, afresh: bool) -> str:
        """Start or resume a run. With `afresh`, delete its existing results first.

        Returns the reason why it has to wait, or "" if it has started.
        """

    def has_room(self, going: int) -> bool:
        """Return whether another run may start while `going` runs are active."""

    def stop(self) -> None:
        """Ask the runs that depend on this process to stop resumably. A second call skips their checkpoints."""

    def kill(self) -> None:
        """Kill all processes that the backend started on this machine."""
