"""A stop while the learner thread is inside a simulator, whose step, reset or `close` may outlast the grace period.

A thread watches the call, counting from the stop request or the call's start, whichever is later. If the stop then has
T seconds left:

    after 3 s       it writes a checkpoint; a call that returns meanwhile waits for it
    after 0.75 T    it interrupts the call, as Ctrl-C would, and the learner stops as usual
    after 0.9 T     it ends the process, since native code cannot be interrupted

The default grace period gives T = 54 s, and so 40 s and 49 s. They are late since a simulator may not bear an
interruption, and an earlier kill, as after Slurm's KillWait, finds the checkpoint written. Native code that keeps the
GIL lets no thread run. The launcher then kills the learner, and says so.
"""

from __future__ import annotations

import logging
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from gala.errors import describe_exception
from gala_worker.rollout import RolloutInterrupted
from gala_worker.system.lifecycle import stop_signals
from gala_worker.system.lifecycle.stop_flag import StopFlag

log = logging.getLogger(__name__)

SAVE_SECONDS: Final = 3.0
POLL_SECONDS: Final = 0.1


class LongCalls:
    """The learner thread's calls of its simulators. The learner's state must not change during one."""

    def __init__(self, stop: StopFlag) -> None:
        self.save: Callable[[], object] = lambda: None
        """Writes a checkpoint, on the watching thread."""
        self._stop, self._lock = stop, threading.Lock()
        self._call: object = None
        """Identifies the call in progress."""
        self._to_interrupt: object = False

    def call[**P, T](self, function: Callable[P, T], *arguments: P.args, **options: P.kwargs) -> T:
        """Return the function's result. Raises: also RolloutInterrupted."""
        try:
            self._call = object()
            return function(*arguments, **options)
        finally:
            self._call = None
            with self._lock:  # a checkpoint may have begun
                pass

    def interrupt_if_due(self) -> None:
        """Raise RolloutInterrupted if the call in progress has had its time. For the signal handler."""
        if self._call is self._to_interrupt:
            self._to_interrupt = False
            raise RolloutInterrupted

    @contextmanager
    def watching(self, end_process: Callable[[], object]) -> Iterator[None]:
        """Watch the calls inside the context, unless the process is the user's, as under `gala run --debug`."""
        done = threading.Event()
        if stop_signals.is_owner():
            wait = stop_signals.listen()
            threading.Thread(target=self._watch, args=(wait, done, end_process), name="stop", daemon=True).start()
        try:
            yield
        finally:
            done.set()

    def _watch(self, wait: Callable[[], None], done: threading.Event, end_process: Callable[[], object]) -> None:
        while not (done.is_set() or self._stop.is_set()):
            wait()
        watched, since = None, 0.0
        due: list[tuple[float, Callable[[], object]]] = []
        while not done.wait(POLL_SECONDS):
            with self._lock:
                if self._call is not watched:
                    watched, since = self._call, time.monotonic()
                    seconds = max(self._stop.seconds_left(), SAVE_SECONDS)  # `close` may begin after the deadline
                    due = [(min(SAVE_SECONDS, seconds / 10), self._save), (0.75 * seconds, self._interrupt)]
                    due.append((0.9 * seconds, end_process))
                elif watched is not None and due and time.monotonic() - since >= due[0][0]:
                    due.pop(0)[1]()

    def _save(self) -> None:
        log.info("a call of the simulators delays the stop")
        try:
            self.save()
        except (Exception, RolloutInterrupted) as error:  # a callback's `state_dict` may need the learner thread
            log.warning("no checkpoint was written during that call: %s", describe_exception(error))

    def _interrupt(self) -> None:
        log.info("interrupting the call of the simulators")
        if (call := self._call) is not None:
            self._to_interrupt = call
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)
