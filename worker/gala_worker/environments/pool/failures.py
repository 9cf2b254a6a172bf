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
HEALTHY_STEPS: Final = 200
UNPROVEN_RESTARTS: Final = 2
"""The limit for a process that has never worked."""
MAX_DELAY_SECONDS: Final = 2.0
MAX_TRACEBACK: Final = 4000


class Failure(NamedTuple):
    """The reason why a process has ended."""

    kind: Kind
    cause: str
    """Words that follow the simulator's name, such as "was killed by SIGSEGV"."""
    traceback: str = ""
    error: GalaError | None = None
    """A fault that GALA has diagnosed, such as an observation outside its space."""

    @classmethod
    def from_exception(cls, error: BaseException) -> Failure:
        """Describe an exception as text, since a custom one may not be picklable."""
        kind: Kind = "outage" if is_outage(error) else "bug" if isinstance(error, BUGS) else "exception"
        known = error if isinstance(error, GalaError) else None
        trace = "".join(traceback.format_exception(error))[-MAX_TRACEBACK:]
        return cls(kind, f"raised {describe_exception((known and error.__cause__) or error)}", trace, known)

    @classmethod
    def from_exit(cls, code: int) -> Failure:
        """Describe an exit code, which is negative after a signal."""
        if code >= 0:
            return cls("exit", f"exited with code {code}")
        name = next((each.name for each in signal.Signals if each == -code), f"signal {-code}")
        return cls("signal", f"was killed by {name}" + (" (was there enough memory?)" if name == "SIGKILL" else ""))


class RestartBudget:
    """Limits the rate of one process's restarts by its own steps and episodes, so that its speed does not matter.

    | failure | is made up for by | the process has worked after |
    |---|---|---|
    | signal, exit, timeout, outage | an episode or `HEALTHY_STEPS` | a step |
    | exception | an episode | an episode |
    | bug | an episode and `HEALTHY_STEPS` | an episode |
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._owed: list[Kind] = []
        self._steps, self._has_episode = 0, False
        """The progress since the last failure was made up for."""
        self._has_ever_stepped = self._has_ever_ended = False

    @property
    def owed(self) -> int:
        """The restarts that have not been made up for."""
        return len(self._owed)

    def add_step(self, *, ends_episode: bool) -> None:
        """Count a step that has succeeded."""
        self._has_ever_stepped = True
        self._has_ever_ended |= ends_episode
        if not self._owed:
            return
        self._steps, self._has_episode = self._steps + 1, self._has_episode or ends_episode
        kind, has_steps = self._owed[-1], self._steps >= HEALTHY_STEPS
        if (has_steps or kind != "bug") if self._has_episode else (has_steps and kind not in ("exception", "bug")):
            self._owed.pop()
            self._steps, self._has_episode = 0, False

    def add_failure(self, kind: Kind) -> float | None:
        """Return the seconds until the restart, or None if the limit forbids one."""
        has_worked = self._has_ever_ended if kind in ("exception", "bug") else self._has_ever_stepped
        if (owed := self.owed) >= (self._limit if has_worked else min(self._limit, UNPROVEN_RESTARTS)):
            return None
        self._owed.append(kind)
        return 0.0 if not owed or kind == "bug" else min(MAX_DELAY_SECONDS, 0.05 * 2.0 ** min(owed, 10))
