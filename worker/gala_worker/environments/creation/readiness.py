"""Simulators whose server is not ready yet: the errors that say so, and the wait for one in this process.

A pool waits for its simulators itself, with a new process for each attempt.
"""

from __future__ import annotations

import errno
import os
import socket
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final

from gala.errors import SimulatorError, describe_exception
from gala_worker.environments.creation import connections

FIELD: Final = "spec.supervision.startTimeoutSeconds"
MAX_DELAY_SECONDS: Final = 5.0
POLL_SECONDS: Final = 0.25
_UNREACHABLE: Final = (errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN, errno.ENETDOWN)

OnWait = Callable[[str], None]
"""Called several times a second during a wait, with what is awaited, and with "" if no simulator is late."""


@dataclass(slots=True)
class _Patience:
    seconds: float
    on_wait: OnWait
    pid: int = field(default_factory=os.getpid)
    """A fork must not report for its parent."""


_patience: ContextVar[_Patience | None] = ContextVar("patience", default=None)


def is_outage(error: BaseException | None) -> bool:
    """Return whether the error, or one that led to it, says that a server cannot be reached at present."""
    grpc, seen = sys.modules.get("grpc"), set[int]()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        if isinstance(error, ConnectionError | TimeoutError | socket.gaierror) or connections.is_blamed(error):
            return True
        if isinstance(error, OSError) and error.errno in _UNREACHABLE:
            return True
        if grpc is not None and isinstance(error, grpc.RpcError | grpc.FutureTimeoutError):
            codes = grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED
            return not hasattr(error, "code") or error.code() in codes
        error = error.__cause__ or error.__context__
    return False


def choose_delay(attempts: int) -> float:
    """Return the seconds before the next attempt to start a simulator."""
    return min(MAX_DELAY_SECONDS, 0.1 * 2.0 ** min(attempts, 10))


def describe_wait(name: str, seconds: float, cause: str) -> str:
    """Return the status message of a wait."""
    return f"waiting up to {seconds:g} s for {name} to start" + (f": {cause}" if cause else "")


def describe_expiry(name: str, seconds: float, cause: str) -> str:
    """Return the error message at the end of a wait in vain."""
    problem = f": {cause}; check its server" if cause else "; check its constructor and its reset()"
    return f"{name} has not started within {seconds:g} s{problem}, or raise {FIELD}"


@contextmanager
def allow_waiting(seconds: float, on_wait: OnWait) -> Iterator[None]:
    """Let each simulator that this thread starts in the context wait for its server, until one has waited in vain."""
    token = _patience.set(_Patience(seconds, on_wait))
    try:
        yield
    finally:
        _patience.reset(token)


def wait_until_ready[T](name: str, action: Callable[[], T], retry: Callable[[], T]) -> T:
    """Return the result of `action`. Within `allow_waiting`, call `retry` for as long as it meets an outage.

    Raises: SimulatorError if the time is over, and otherwise the error of the last attempt.
    """
    patience, began, attempts = _patience.get(), time.monotonic(), 0
    while True:
        try:
            result = retry() if attempts else action()
        except (Exception, SystemExit) as error:  # a custom environment can raise anything
            if patience is None or not patience.seconds or patience.pid != os.getpid() or not is_outage(error):
                raise
            cause = describe_exception(error)
            if time.monotonic() - began >= (seconds := patience.seconds):
                patience.seconds = 0.0
                raise SimulatorError(describe_expiry(name, seconds, cause)) from error
        else:
            if patience is not None and attempts:
                patience.on_wait("")
            return result
        pause(attempts, patience.on_wait, describe_wait(name, patience.seconds, cause))
        attempts += 1


def pause(attempts: int, on_wait: OnWait, awaited: str) -> None:
    """Sleep until the next attempt to start a simulator is due."""
    due = time.monotonic() + choose_delay(attempts)
    while (left := due - time.monotonic()) > 0:
        on_wait(awaited)
        time.sleep(min(left, POLL_SECONDS))  # the server sends no notification
