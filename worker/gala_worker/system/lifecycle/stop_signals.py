"""Protection of a process's SIGTERM and SIGINT handlers from simulators and callbacks that install their own.

A user's handler often exits at once, which would cost a learner its checkpoint and an evaluation its score. It is
therefore only recorded, and `call_user_handlers` calls it when that is safe.
"""

from __future__ import annotations

import logging
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Any, Final

from gala.processes.signals import WARNING_SIGNALS

log = logging.getLogger(__name__)

SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)

_install: Final = signal.signal
_look_up: Final = signal.getsignal
_handlers: dict[int, Any] = {}
_user_handlers: dict[int, Any] = {}
_received: dict[int, FrameType | None] = {}
"""The signals for which the user's handler is due, with the frames that they interrupted."""
_owner: tuple[int, int | None] | None = None
"""The process that has reserved `_handlers`, and its main thread. A forked child chooses its own handlers."""
_restored_at = 0.0
_borrowed: set[int] = set()
"""The other signals that user code has handled. It may restore the handler before `listen` has seen its signal."""
_wakeup: tuple[socket.socket, ...] = ()
"""The ends of the connection of `listen`, for reading and for writing."""


@contextmanager
def reserve() -> Iterator[None]:
    """Record the current handlers as those that `protect` keeps. For entry points."""
    global _owner
    _handlers.update({number: _look_up(number) for number in SIGNALS})
    _user_handlers.clear()
    _borrowed.clear()
    _owner = os.getpid(), threading.main_thread().ident
    try:
        yield
    finally:
        call_user_handlers()
        _owner, signal.signal, signal.getsignal = None, _install, _look_up


def protect(every_seconds: float = 0.0) -> None:
    """Make `signal.signal` only record handlers of the reserved signals, and undo what native code has installed.

    Does nothing outside `reserve`, or if it has run within the last `every_seconds`.
    """
    global _restored_at
    if (now := time.monotonic()) - _restored_at < every_seconds or not is_owner():
        return
    _restored_at, signal.signal, signal.getsignal = now, _install_unless_reserved, _look_up_recorded
    for number, handler in _handlers.items():
        if handler is not None:  # None: it was not installed from Python
            _install(number, _receive if callable(handler) else handler)


def stop_on_warnings(on_stop: Callable[[int, FrameType | None], None]) -> None:
    """Treat a scheduler's warnings, which it sends to every process, as SIGTERM."""

    def on_warning(number: int, frame: FrameType | None) -> None:
        # A simulator with its own use for SIGUSR2 may pass it on to the handler that it has replaced.
        if number == signal.SIGUSR1 or _look_up(number) is on_warning:
            on_stop(signal.SIGTERM, frame)

    for number in WARNING_SIGNALS:
        _install(number, on_warning)


def listen() -> Callable[[], None]:
    """Return a function for another thread, which waits a moment for a stop signal, and calls the handler of SIGTERM.

    Python itself calls handlers only on the main thread, and so not while that is in native code.
    """
    global _wakeup
    reader, writer = _wakeup = _wakeup or socket.socketpair()
    reader.settimeout(0.5)
    writer.setblocking(False)
    signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False)
    ours: dict[int, Any] = {number: _look_up(number) for number in WARNING_SIGNALS}

    def wait() -> None:
        with suppress(TimeoutError):
            number = reader.recv(1)[0]
            if number in SIGNALS or (number in ours.keys() - _borrowed and _look_up(number) is ours[number]):
                _handlers[signal.SIGTERM](number if number in SIGNALS else signal.SIGTERM, None)

    return wait


def call_user_handlers() -> None:
    """Call the user's handlers of the signals that have arrived since the last call. They cannot end the process."""
    if not is_owner():
        return
    exit_at_once = os._exit
    for number, frame in list(_received.items()):
        if callable(handler := _user_handlers.get(number)):
            # Files remain to be stored, and the launcher reads the exit code.
            os._exit = sys.exit  # type: ignore[assignment]
            try:
                handler(number, frame)
            except SystemExit, KeyboardInterrupt:
                pass
            except Exception:  # user code
                log.exception("the handler of %s has failed", signal.Signals(number).name)
            finally:
                os._exit = exit_at_once
    _received.clear()


@contextmanager
def reset_in_forks() -> Iterator[None]:
    """Restore the default handlers in the processes that a trainer or an environment forks inside the context.

    Otherwise `multiprocessing.Pool.terminate` would wait forever. The signals are blocked during the fork, so that one
    sent before the child has reset its handlers is not lost.
    """
    handled = list(SIGNALS)

    def restore_defaults() -> None:
        for number in handled:
            _install(number, signal.SIG_DFL)
        if handled:
            signal.set_wakeup_fd(-1)  # or the child's signals would reach `listen`
        signal.pthread_sigmask(signal.SIG_UNBLOCK, handled)

    os.register_at_fork(
        before=lambda: signal.pthread_sigmask(signal.SIG_BLOCK, handled),
        after_in_parent=lambda: signal.pthread_sigmask(signal.SIG_UNBLOCK, handled),
        after_in_child=restore_defaults,
    )
    try:
        yield
    finally:
        handled.clear()  # the hooks cannot be removed


def is_owner() -> bool:
    """Return whether this is the main thread of an entry point that has reserved the signals."""
    return _owner == (os.getpid(), threading.get_ident())


def _receive(number: int, frame: FrameType | None) -> None:
    _received[number] = frame
    _handlers[number](number, frame)


def _look_up_recorded(signalnum: int) -> Any:
    if signalnum not in _handlers or not is_owner():
        return _look_up(signalnum)
    return _user_handlers.get(signalnum, _handlers[signalnum])


def _install_unless_reserved(signalnum: int, handler: Any) -> Any:
    if signalnum not in _handlers or not is_owner():
        _borrowed.add(signalnum)
        return _install(signalnum, handler)
    previous, _user_handlers[signalnum] = _look_up_recorded(signalnum), handler
    return previous
