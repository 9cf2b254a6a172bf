"""The connections that a simulator makes, as evidence: whether its server is missing, and whether it is shared.

Clients have their own exceptions, and a missing socket file raises the same one as a missing data file. So the outcome
of `socket.connect` is observed instead. Of a client in native code, only the connections that succeed can be seen.
"""

from __future__ import annotations

import errno
import functools
import os
import select
import socket
import stat
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, Final

import psutil

from gala.errors import FAILED_CONNECTION, GalaError

HTTPS_PORT: Final = 443
"""Its servers, such as a model hub, are made for many clients."""
THIS_MACHINE: Final = ("127.", "::1:", "'", "b'")
"""The beginnings of the names of its servers and socket files."""
FIRST_FREE_PORT: Final = 32768
"""From here on, ports are those that the system hands out to a server that asks for any."""

_watches: dict[ConnectionWatch, tuple[threading.Thread, list[int]]] = {}
"""Those in progress, each with its thread and the descriptors that this has tried to connect."""
_servers: dict[str, bool] = {}
_networked: set[int] = set()


def list_servers() -> dict[str, bool]:
    """Return the addresses of the servers that this process's simulators have used, and whether each was shared."""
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
    return any(str(note).startswith(FAILED_CONNECTION) for note in getattr(error, "__notes__", ()))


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
            error.add_note(FAILED_CONNECTION)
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
        self._failed: dict[object, Any] = {}
        """By socket, the addresses that it has not reached."""
        self._reached: set[str] = set()
        """The servers that Python has connected to, of which some get a new connection for each request."""
        self._other_threads = set(threading.enumerate() if os.getpid() in _networked else ())

    @contextmanager
    def watch(self) -> Iterator[None]:
        """Mark an error of the context if a connection has failed since the start began. Else record its servers."""
        _observe_sockets()
        tried, before = list[int](), None if os.getpid() in _networked else list_sockets()
        _watches[self] = threading.current_thread(), tried
        try:
            yield
        except (Exception, SystemExit) as error:  # a custom environment can raise anything
            failed, self._failed = self._failed, {}  # the next attempt begins anew
            if addresses := [*dict.fromkeys(map(_name, failed.copy().values()))]:
                for each in filter(None, (error, error.__cause__)):  # messages often describe only the cause
                    each.add_note(f"{FAILED_CONNECTION} to {', '.join(addresses[-3:])}")
            raise
        finally:
            del _watches[self]
            found = map(_read_ends, tried if before is None else dict(list_sockets() - before))
            self._own |= (new := {ends for ends in found if ends and ends[1] and ends[1][1] != HTTPS_PORT})
        reached, self._reached, others = self._reached | {_name(server) for _, server in new}, set(), set[str]()
        if new:  # of two clients on one machine, the later sees the other
            with suppress(psutil.Error, OSError):  # macOS shows them only to root
                live = (each for each in psutil.net_connections("tcp") if each.status == psutil.CONN_ESTABLISHED)
                others = {_name(each.raddr) for each in live if (each.laddr, each.raddr) not in self._own}
        private = _list_private_ports() if reached else set()
        add_servers({it: it in others for it in reached if it in others or it.rpartition(":")[2] not in private})

    @contextmanager
    def watch_import(self) -> Iterator[None]:
        """Record the servers of a module that makes its client as it is imported."""
        _observe_sockets()
        _watches[self] = threading.current_thread(), []
        try:
            yield
        finally:
            del _watches[self]
        private = _list_private_ports() if self._reached else set()
        add_servers({it: False for it in self._reached if it.rpartition(":")[2] not in private})


def _list_private_ports() -> set[str]:
    """Return the free ports on which this process's children listen. Another simulator would start its own server."""
    found: set[str] = set()
    for child in psutil.Process().children(recursive=True):
        with suppress(psutil.Error, OSError):
            found |= {str(each.laddr.port) for each in child.net_connections("tcp") if each.laddr}
    return {port for port in found if int(port) >= FIRST_FREE_PORT}


def _name(address: Any) -> str:
    return f"{str(address[0]).removeprefix('::ffff:')}:{address[1]}" if isinstance(address, tuple) else repr(address)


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


def _record(client: socket.socket | None, address: Any, *, has_failed: bool) -> None:
    """Tell the watches the outcome of an attempt to connect. A thread that may be GALA's own reports no failure."""
    thread = threading.current_thread()
    for watch, (owner, tried) in _watches.copy().items():
        if client and thread is owner:
            tried.append(client.fileno())
        if not has_failed:
            # multiprocessing's own socket files are in a folder with that prefix.
            is_server = address[1] != HTTPS_PORT if isinstance(address, tuple) else "pymp-" not in repr(address)
            if client and is_server and (thread is owner or thread not in watch._other_threads):
                with suppress(OSError):
                    watch._reached.add(_name(client.getpeername()))
            # A name such as localhost has an IPv6 and an IPv4 address, and one of them is enough.
            for key, other in watch._failed.copy().items():
                is_same_port = type(other) is type(address) is tuple and other[1:2] == address[1:2]
                if key is client or (is_same_port and len(other) != len(address)):
                    watch._failed.pop(key, None)
        elif thread is owner or thread not in watch._other_threads:
            watch._failed[client or address] = address


@functools.cache
def _observe_sockets() -> None:
    """Wrap the functions by which Python connects. Its audit events come before the outcome is known."""

    def wrap(method: Callable[[socket.socket, Any], int | None]) -> Callable[[socket.socket, Any], int | None]:
        def connect(self: socket.socket, address: Any, /) -> int | None:
            code = None
            try:
                return (code := method(self, address))
            except OSError as error:
                code = error.errno or errno.ETIMEDOUT
                raise
            finally:
                if self.type == socket.SOCK_STREAM:
                    _record(self, address, has_failed=code not in (None, 0, errno.EISCONN))

        return connect

    def getsockopt(self: socket.socket, *options: Any) -> Any:
        """An attempt that does not block, such as asyncio's, counts as failed until this reports its success."""
        if (value := read_option(self, *options)) == 0 and options == (socket.SOL_SOCKET, socket.SO_ERROR):
            with suppress(OSError):
                _record(self, self.getpeername(), has_failed=False)
        return value

    def getaddrinfo(host: Any, port: Any, *others: Any, **options: Any) -> Any:
        try:
            return look_up(host, port, *others, **options)
        except socket.gaierror:
            if port:
                _record(None, (host, port), has_failed=True)
            raise

    read_option, look_up = socket.socket.getsockopt, socket.getaddrinfo
    for name in ("connect", "connect_ex"):
        setattr(socket.socket, name, wrap(getattr(socket.socket, name)))
    socket.socket.getsockopt, socket.getaddrinfo = getsockopt, getaddrinfo  # type: ignore[method-assign, assignment]
