"""Protection of a process's SIGTERM and SIGINT handlers from simulators that install their own.

A simulator's handler usually exits at once, which would cost a learner its checkpoint and an evaluation its score.
"""

from __future__ import annotations

import logging
import os
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

log = logging.getLogger(__name__)

_install: Final = signal.signal
_handlers: dict[int, Any] = {}
_owner: tuple[int, int | None] | None = None
"""The process that has reserved `_handlers`, and its main thread. A forked child chooses its own handlers."""
_restored_at = 0.0


@contextmanager
def reserve() -> Iterator[None]:
    """Record the current handlers as those that `protect` keeps. For entry points."""
    global _owner
    _handlers.update({number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)})
    _owner = os.getpid(), threading.main_thread().ident
    try:
        yield
    finally:
        _owner, signal.signal = None, _install


def protect(every_seconds: float = 0.0) -> None:
    """Make `signal.signal` ignore the reserved signals, and reinstall their handlers, which native code may replace.

    Does nothing outside `reserve`, or if it has run within the last `every_seconds`.
    """
    global _restored_at
    if (now := time.monotonic()) - _restored_at < every_seconds or not _is_owner():
        return
    _restored_at, signal.signal = now, _install_unless_reserved
    for number, handler in _handlers.items():
        if handler is not None:  # None: it was not installed from Python
            _install(number, handler)


def _is_owner() -> bool:
    return _owner == (os.getpid(), threading.get_ident())


def _install_unless_reserved(signalnum: int, handler: Any) -> Any:
    if signalnum not in _handlers or not _is_owner():
        return _install(signalnum, handler)
    log.debug("ignoring a handler for %s", signal.Signals(signalnum).name)
    return _handlers[signalnum]
