"""Hang detection: the learner thread's heartbeat, a watchdog that exits the process when it stops, and stalls."""

from __future__ import annotations

import contextlib
import faulthandler
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Final

HUNG_SECONDS: Final = 300.0
"""Time without a step or an update after which a learner counts as hung: /healthz fails and the process exits."""
STALL_SECONDS: Final = 30.0
"""Least time without a step or an update after which /status reports a stall."""


class LearnerHeartbeat:
    """A deadline that the learner thread extends at every step and update, and that other threads check.

    Expected delays are announced with `paused`. They are bounded too, since an unbounded pause would hide a hang.
    """

    def __init__(self, limit_seconds: float = HUNG_SECONDS, clock: Callable[[], float] = time.monotonic) -> None:
        """Start the deadline. `limit_seconds` is the longest healthy time without a beat."""
        self._limit_seconds = limit_seconds
        self._clock = clock
        self._deadline = clock() + limit_seconds
        self._doing = "starting"

    def beat(self, doing: str = "training") -> None:
        """Record progress. `doing` names the current activity for the error message."""
        self._doing = doing
        self._deadline = self._clock() + self._limit_seconds

    @contextlib.contextmanager
    def paused(self, doing: str, seconds: float) -> Iterator[None]:
        """Allow `seconds` of extra time without a beat inside the context, for a wait or a large save."""
        before = self._doing
        self._doing = doing
        self._deadline = self._clock() + seconds + self._limit_seconds
        try:
            yield
        finally:
            self._doing = before
            self._deadline = self._clock() + self._limit_seconds

    def health_error(self) -> str | None:
        """Return a message if the learner is hung; None while it is healthy."""
        late = self._clock() - self._deadline
        return None if late <= 0 else f"no progress for {late + self._limit_seconds:.0f} s while {self._doing}"


class StallWatch:
    """Measures the time since the learner thread's last step or update. Unlike the heartbeat, it counts waits.

    A gap is a stall only if it is also twice the longest of the previous iteration, since one update may take minutes.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._last: float | None = None
        """None outside the training loop."""
        self._longest = self._usual = 0.0
        self._updates = 0

    def start(self, updates: int) -> None:
        """Begin to measure."""
        self._last, self._updates = self._clock(), updates

    def stop(self) -> None:
        """End the measurement."""
        self._last = None

    def on_step(self) -> None:
        """Record a step of the simulators."""
        if self._last is not None:
            now = self._clock()
            self._last, self._longest = now, max(self._longest, now - self._last)

    def on_iteration(self, updates: int) -> None:
        """Record a pass of the training loop. If the count of `updates` is the same, the learner has only waited."""
        if updates != self._updates:
            self.on_step()
            self._updates, self._usual, self._longest = updates, self._longest, 0.0

    def stalled_seconds(self) -> float:
        """Return `worker_status.STALLED_SECONDS`. Any thread may call it."""
        gap = 0.0 if (last := self._last) is None else self._clock() - last
        return gap if gap >= max(STALL_SECONDS, 2 * self._usual) else 0.0


@contextlib.contextmanager
def exit_on_hang(heartbeat: LearnerHeartbeat, poll_seconds: float = 30.0) -> Iterator[None]:
    """Exit the process with code 1 if two consecutive polls find it hung, so that the launcher restarts it.

    One poll is not enough: a process that was frozen needs time for a step after it resumes. Before exiting, the
    watchdog prints the stacks of all threads, and the error as the last line.
    """
    done = threading.Event()

    def watchdog() -> None:
        was_hung = False
        while not done.wait(poll_seconds):
            error = heartbeat.health_error()
            if error and was_hung:
                try:
                    faulthandler.dump_traceback()
                    print(error, file=sys.stderr, flush=True)  # noqa: T201 launcher and kubelet show the last line
                finally:  # the log's disk may be full
                    os._exit(1)
            was_hung = error is not None

    threading.Thread(target=watchdog, name="watchdog", daemon=True).start()
    try:
        yield
    finally:
        done.set()
