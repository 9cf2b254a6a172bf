"""Stop signals as events to wait for, so that a main loop can handle them in one place."""

from __future__ import annotations

import contextlib
import math
import signal
import socket
import threading
import time
from types import FrameType, TracebackType
from typing import Any, Final

_HANGUP: Final = (signal.SIGHUP,) if hasattr(signal, "SIGHUP") else ()  # Windows has none
STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, *_HANGUP)
WARNING_SIGNALS: Final = (signal.SIGUSR1, signal.SIGUSR2) if hasattr(signal, "SIGUSR1") else ()
"""A scheduler's warning of the time limit, which SIGTERM may follow. submitit asks for SIGUSR2."""
DUPLICATE_SECONDS: Final = 0.5
"""A signal repeated within this time counts once: timeout(1) signals both its child and their process group."""


def is_submitits(number: int) -> bool:
    """Return whether submitit handles a signal. It ignores SIGTERM, and at its warning it requeues the job at once."""
    return str(getattr(signal.getsignal(number), "__module__", "")).startswith("submitit.")


class Interrupts:
    """A context manager that collects SIGINT, SIGTERM, SIGHUP and, unless the program handles them, `WARNING_SIGNALS`.

    submitit's warning is collected too, and reaches it when the block has ended, and so has saved its work.
    Only the main thread can handle signals. On any other, nothing is collected and `wait` only sleeps.
    """

    def __init__(self) -> None:
        self.received: list[signal.Signals] = []
        """The signals in order of arrival."""
        self._last_received = -math.inf
        self._previous: dict[signal.Signals, Any] = {}
        self._previous_wakeup: int | None = None

    @property
    def exit_code(self) -> int:
        """The conventional exit code for the first signal: 130 for Ctrl-C."""
        return 128 + (self.received[0] if self.received else signal.SIGINT)

    @property
    def is_repeated(self) -> bool:
        """Whether the user has asked to stop more than once."""
        # A closing terminal may add a SIGHUP to the user's signal, which is not a second request.
        return sum(number not in (*_HANGUP, *WARNING_SIGNALS) for number in self.received) >= 2

    def __enter__(self) -> Interrupts:
        self._reader, self._writer = socket.socketpair()  # Windows cannot wait for a pipe
        self._writer.setblocking(False)
        if threading.current_thread() is not threading.main_thread():
            return self
        # The interpreter's C handler writes to this socket. Waking through a lock (threading.Event) can deadlock if the
        # signal arrives while the main thread holds it.
        self._previous_wakeup = signal.set_wakeup_fd(self._writer.fileno())
        warnings = (it for it in WARNING_SIGNALS if signal.getsignal(it) == signal.SIG_DFL or is_submitits(it))
        for number in (*STOP_SIGNALS, *warnings):
            if number in _HANGUP and signal.getsignal(number) == signal.SIG_IGN:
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
        self._reader.close()
        self._writer.close()
        for number in filter(is_submitits, dict.fromkeys(self.received) if error is None else ()):
            signal.raise_signal(number)

    def wait(self, seconds: float) -> None:
        """Sleep for `seconds`, or until a signal arrives."""
        self._reader.settimeout(max(0.0, seconds))
        with contextlib.suppress(TimeoutError, BlockingIOError):
            self._reader.recv(4096)

    def _receive(self, number: int, frame: FrameType | None) -> None:
        now = time.monotonic()
        if not (self.received and self.received[-1] == number and now < self._last_received + DUPLICATE_SECONDS):
            self.received.append(signal.Signals(number))
            self._last_received = now
