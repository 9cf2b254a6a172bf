"""The failures of a simulator process, and the rule for how many of them are tolerated."""

from __future__ import annotations

import signal
import traceback
from typing import Final, Literal, NamedTuple

from gala.errors import GalaError, describe_exception
from gala_worker.environments.creation.readiness import is_outage

Kind = Literal["signal", "exit", "timeout", "outage", "exception", "bug"]
"""An outage is an exception that `is_outage`, and a bug one of `BUGS`."""
BUGS: Final = (ArithmeticError, AssertionError, AttributeError, ImportError, LookupError, NameError, TypeError)
"""They have their own kind in the metrics, and are treated like any other exception."""
HEALTHY_STEPS: Final = 200
UNPROVEN_RESTARTS: Final = 2
"""The limit for a process that has never made a step."""
MAX_DELAY_SECONDS: Final = 2.0
MAX_TRACEBACK: Final = 4000


class ProcessFailure(NamedTuple):
    """The reason why a process has ended."""

    kind: Kind
    cause: str
    """Words that follow the simulator's name, such as "was killed by SIGSEGV"."""
    traceback: str = ""
    error: GalaError | None = None
    """A fault that GALA has diagnosed, such as an observation outside its space."""

    @classmethod
    def from_exception(cls, error: BaseException) -> ProcessFailure:
        """Describe an exception as text, since a custom one may not be picklable."""
        kind: Kind = "outage" if is_outage(error) else "bug" if isinstance(error, BUGS) else "exception"
        known = error if isinstance(error, GalaError) else None
        trace = "".join(traceback.format_exception(error))[-MAX_TRACEBACK:]
        return cls(kind, f"raised {describe_exception((known and error.__cause__) or error)}", trace, known)

    @classmethod
    def from_exit(cls, code: int) -> ProcessFailure:
        """Describe an exit code, which is negative after a signal."""
        if code >= 0:
            return cls("exit", f"exited with code {code}")
        name = next((each.name for each in signal.Signals if each == -code), f"signal {-code}")
        return cls("signal", f"was killed by {name}" + (" (was there enough memory?)" if name == "SIGKILL" else ""))


class RestartBudget:
    """Limits the rate of one process's restarts by its own steps and episodes, so that its speed does not matter.

    A restart is made up for by an episode, or by `HEALTHY_STEPS` steps. Until the process has ended an episode, steps
    do not make up for an "exception": it may be a bug at the end of every episode.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self.owed = 0
        """The restarts that have not been made up for."""
        self._steps = self._failures_in_a_row = 0
        self._has_stepped = self._has_ended = self._needs_episode = False

    def add_step(self, *, ends_episode: bool) -> None:
        """Count a step that has succeeded."""
        self._has_stepped, self._failures_in_a_row = True, 0
        self._has_ended |= ends_episode
        if self.owed:
            self._steps += self._has_ended or not self._needs_episode
            if ends_episode or self._steps >= HEALTHY_STEPS:
                self.owed, self._steps = self.owed - 1, 0

    def add_failure(self, kind: Kind, *, ends_episode: bool = False) -> float | None:
        """Return the seconds until the restart, or None if the limit forbids one."""
        if self.owed >= (self._limit if self._has_stepped else min(self._limit, UNPROVEN_RESTARTS)):
            return None
        earlier, self._failures_in_a_row = self._failures_in_a_row, self._failures_in_a_row + 1
        self._needs_episode = kind in ("exception", "bug") and not self._has_ended
        self.owed += bool(earlier) or self._needs_episode or not ends_episode
        return min(MAX_DELAY_SECONDS, 0.05 * 2.0 ** min(earlier, 10)) if earlier else 0.0
