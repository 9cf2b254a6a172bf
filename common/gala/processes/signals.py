"""Stop signals as events to wait for, so that a main loop can handle them in one place."""

from __future__ import annotations

import contextlib
import math
import multiprocessing.connection
import os
import signal
import threading
import time
from types import FrameType, TracebackType
from typing import Any, Final

STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
DUPLICATE_SECONDS: Final = 0.5
"""A signal repeated within this time counts once: timeout(1) signals both its child and their process group."""


class Interrupts:
    """A context manager that collects SIGINT, SIGTERM and SIGHUP.

    Only the main thread can handle signals. On any other, nothing is collected and `wait` only sleeps.
    """

    def __init__(self) -> None:
        self.received: list[signal.Signals] = []
        """The signals in order of arrival."""
        self._last_received = -math.inf
        self._previous: dict[signal.Signals, Any] = {}
        self._previous_wakeup: int | None = None
        self._reader, self._writer = -1, -1

    @property
    def exit_code(self) -> int:
        """The conventional exit code for the first signal: 130 for Ctrl-C."""
        return 128 + (self.received[0] if self.received else signal.SIGINT)

    @property
    def is_repeated(self) -> bool:
        """Whether the user has asked to stop more than once."""
        # A closing terminal may add a SIGHUP to the user's signal, which is not a second request.
        return sum(number != signal.SIGHUP for number in self.received) >= 2

    def __enter__(self) -> Interrupts:
        self._reader, self._writer = os.pipe()
        os.set_blocking(self._reader, False)
        os.set_blocking(self._writer, False)
        if threading.current_thread() is not threading.main_thread():
            return self
        # The interpreter's C handler writes to this pipe. Waking through a lock (threading.Event) can deadlock if the
        # signal arrives while the main thread holds it.
        self._previous_wakeup = signal.set_wakeup_fd(self._writer)
        for number in STOP_SIGNALS:
            if number == signal.SIGHUP and signal.getsignal(number) == signal.SIG_IGN:
                continue  # nohup
            self._previous[number] = signal.signal(number, self._receive)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        for number, handler in self._previous.items():
            signal.signal(number, handler)
        self._previous.clear()
        if self._previous_wakeup is not None:
            signal.set_wakeup_fd(self._previous_wakeup)
            self._previous_wakeup = None
        os.close(self._reader)
        os.close(self._writer)

    def wait(self, seconds: float) -> None:
        """Sleep for `seconds`, or until a signal arrives."""
        multiprocessing.connection.wait([self._reader], seconds)  # unlike select, it takes descriptors above 1023
        with contextlib.suppress(BlockingIOError):
            os.read(self._reader, 4096)

    def _receive(self, number: int, frame: FrameType | None) -> None:
        now = time.monotonic()
        if not (self.received and self.received[-1] == number and now < self._last_received + DUPLICATE_SECONDS):
            self.received.append(signal.Signals(number))
            self._last_received = now
