"""The connections that a simulator makes, as evidence: whether its server is missing, and whether it is shared.

Clients have their own exceptions, and a missing socket file raises the same one as a missing data file. So the outcome
of `socket.connect` is observed instead. Of a client in native code, only the connections that succeed can be seen.
"""

from __future__ import annotations

import dis
import errno
import functools
import linecache
import os
import re
import select
import socket
import stat
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from types import TracebackType
from typing import Any, Final

import gymnasium
import psutil

from gala.errors import GalaError

HTTPS_PORT: Final = 443
"""Its servers, such as a model hub, are made for many clients."""
_NOTE: Final = "The simulator's connection to its server has failed."
_IN_PROGRESS: Final = (errno.EINPROGRESS, errno.EALREADY, errno.EWOULDBLOCK, errno.EISCONN)
_MISTAKES: Final = (
    *(ValueError, TypeError, LookupError, NameError, AttributeError, ImportError, ArithmeticError, AssertionError),
    *(SyntaxError, NotImplementedError, gymnasium.error.Error),
    *(FileNotFoundError, FileExistsError, IsADirectoryError, NotADirectoryError, PermissionError),
)
"""Errors about a value, name, type or file, which no wait mends, unless a client words its report as one."""
_REPORT: Final = re.compile(r"connect|reach|listen|respon[ds]|timed out|\bserver\b|\bsock", re.IGNORECASE)

_attempts: ContextVar[list[tuple[int, int | None]] | None] = ContextVar("attempts", default=None)
"""The descriptor of each socket that the watched code has tried to connect, and after a failure `_count_exits`."""
_servers: dict[str, bool] = {}
_networked: set[int] = set()


def list_servers() -> dict[str, bool]:
    """Return the `host:port` of the servers that this process's simulators have used, and whether each was shared."""
    return _servers.copy()


def add_servers(servers: Mapping[str, bool]) -> None:
    """Add the servers of a child process."""
    for server, is_shared in servers.items():
        _servers[server] = is_shared or _servers.get(server, False)


def expect_other_connections() -> None:
    """Say that GALA's threads open connections in this process from now on, so a new one may not be a simulator's."""
    _networked.add(os.getpid())


def is_blamed(error: BaseException) -> bool:
    """Return whether a failed connection preceded the error."""
    return _NOTE in getattr(error, "__notes__", ())


@contextmanager
def blame_broken(unrelated: set[tuple[int, int]]) -> Iterator[None]:
    """Mark an error of the context if either end has closed one of the connections that were open before.

    Args:
        unrelated: the sockets of `list_sockets` whose state says nothing about a simulator.
    """
    before = list_sockets() - unrelated
    try:
        yield
    except Exception as error:  # a custom environment can raise anything
        if not isinstance(error, GalaError) and (before - list_sockets() or before & list_closed()):
            error.add_note(_NOTE)
        raise


def list_closed() -> set[tuple[int, int]]:
    """Return the sockets of `list_sockets` that the other end has closed."""
    poll, inodes = select.poll(), dict(list_sockets())
    for descriptor in inodes:
        poll.register(descriptor, getattr(select, "POLLRDHUP", select.POLLHUP))
    return {(descriptor, inodes[descriptor]) for descriptor, _ in poll.poll(0) if _read_ends(descriptor)}


class ConnectionWatch:
    """Watches the parts of one simulator's start."""

    def __init__(self) -> None:
        self._own: set[tuple[Any, Any]] = set()

    @contextmanager
    def watch(self) -> Iterator[None]:
        """Mark an error of the context that may report its last attempt to connect. Otherwise record its servers."""
        _observe_connect()
        attempts: list[tuple[int, int | None]] = []
        token, before = _attempts.set(attempts), None if os.getpid() in _networked else list_sockets()
        try:
            yield
        except Exception as error:  # a custom environment can raise anything
            # If a child has ended since the first failure, that was its own server, for which no wait will help.
            has_lost_child = not {each for _, each in attempts} <= {None, _count_exits()}
            if attempts and attempts[-1][1] is not None and not has_lost_child and _may_report_connect(error):
                error.add_note(_NOTE)
            raise
        finally:
            _attempts.reset(token)
            opened = attempts if before is None else list_sockets() - before
            found = (_read_ends(descriptor) for descriptor, _ in opened)
            self._own |= (new := {ends for ends in found if ends and ends[1] and ends[1][1] != HTTPS_PORT})
        if new:  # of two clients on one machine, the later sees the other
            others = set()
            with suppress(psutil.Error, OSError):  # macOS shows them only to root
                live = (each for each in psutil.net_connections("tcp") if each.status == psutil.CONN_ESTABLISHED)
                others = {_name(each.raddr) for each in live if (each.laddr, each.raddr) not in self._own}
            add_servers({_name(server): _name(server) in others for _, server in new})


def _may_report_connect(error: BaseException) -> bool:
    """Return whether an error that follows a failed `connect` may be the client's report of that failure.

    It is if the error of `connect` has led to it. Some clients, such as TraCI, instead raise their own without a cause.
    """
    origins = [_find_origin(each) for each in list_causes(error, implicit=True)]
    if any(origin and origin.tb_frame.f_globals is globals() for origin in origins):
        return True
    causes, last = list_causes(error, implicit=False), origins[0]
    # An `assert` without a message has only its line of source.
    words = str(error) or (linecache.getline(last.tb_frame.f_code.co_filename, last.tb_lineno) if last else "")
    is_mistake = any(isinstance(each, _MISTAKES) for each in causes) and not _REPORT.search(words)
    if isinstance(causes[-1], GalaError) or is_mistake:
        return False
    # An error of native code, such as a missing shared library, comes from no `raise` statement.
    return not last or dis.opname[last.tb_frame.f_code.co_code[last.tb_lasti]] == "RAISE_VARARGS"


def list_causes(error: BaseException | None, *, implicit: bool) -> list[BaseException]:
    """Return the error and those that it was raised from, and with `implicit` also those in whose handlers it was."""
    causes: list[BaseException] = []
    while error is not None and error not in causes:
        causes.append(error)
        error = error.__cause__ or (error.__context__ if implicit else None)
    return causes


def _find_origin(error: BaseException) -> TracebackType | None:
    trace = error.__traceback__
    while trace and trace.tb_next:
        trace = trace.tb_next
    return trace


def _count_exits() -> int:
    """Return a number that grows whenever this process has waited for a child."""
    if sys.platform == "win32":
        return 0
    import resource

    return resource.getrusage(resource.RUSAGE_CHILDREN).ru_minflt


def _name(address: Any) -> str:
    return f"{address[0].removeprefix('::ffff:')}:{address[1]}"


def list_sockets() -> set[tuple[int, int]]:
    """Return the descriptor and the inode of each socket of this process."""
    found = set()
    with suppress(OSError):  # Windows has no such folder
        for descriptor in map(int, os.listdir("/dev/fd")):  # noqa: PTH208 -- paths would slow every call
            with suppress(OSError):
                if stat.S_ISSOCK((status := os.fstat(descriptor)).st_mode):
                    found.add((descriptor, status.st_ino))
    return found


def _read_ends(descriptor: int) -> tuple[Any, Any] | None:
    """Return the own and the other address of a connected stream, which are empty unless it is TCP; else None."""
    with suppress(OSError, ValueError):
        is_blocking = os.get_blocking(descriptor)
        with socket.socket(fileno=os.dup(descriptor)) as copy:
            os.set_blocking(descriptor, is_blocking)  # a default timeout has changed it
            ends = copy.getsockname(), copy.getpeername()
            if copy.type == socket.SOCK_STREAM:
                return (ends[0][:2], ends[1][:2]) if isinstance(ends[0], tuple) else ((), ())
    return None


@functools.cache
def _observe_connect() -> None:
    """Wrap the two methods by which Python connects. Its audit events come before the outcome is known."""

    def wrap(method: Callable[[socket.socket, Any], int | None]) -> Callable[[socket.socket, Any], int | None]:
        def connect(self: socket.socket, address: Any, /) -> int | None:
            code = None
            try:
                return (code := method(self, address))
            except OSError as error:
                code = error.errno or errno.ETIMEDOUT
                raise
            finally:
                if (attempts := _attempts.get()) is not None and self.type == socket.SOCK_STREAM:
                    attempts.append((self.fileno(), _count_exits() if code and code not in _IN_PROGRESS else None))

        return connect

    for name in ("connect", "connect_ex"):
        setattr(socket.socket, name, wrap(getattr(socket.socket, name)))
