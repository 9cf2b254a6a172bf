"""A keeper: a small process that forks one child at a time, and ends all descendants of that child with it.

It exists for two reasons. A learner cannot fork safely once it has threads, but its keepers were forked before that.
And as a subreaper, it becomes the parent of the child's orphans, even of a server that has started its own session.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import signal
import socket
import sys
import time
import traceback
import weakref
from collections.abc import Callable
from multiprocessing.connection import Connection, wait
from typing import Any, Final, NoReturn

from gala.processes import descendants
from gala.processes.guard import adopt_orphans, exit_with_parent
from gala_worker.system.processes import descriptors

STACK_SIGNAL: Final = getattr(signal, "SIGUSR2", 0)
"""A child gets it shortly before it is killed, and may print its stack. Windows has neither it nor keepers."""
GRACE_SECONDS: Final = 1.0
"""Time between SIGTERM and SIGKILL for a child's descendants."""
KILL_SECONDS: Final = 5.0
"""Time after which a descendant that survives SIGKILL is left behind."""

Target = Callable[["Connection[Any, Any]"], object]
_own_ends: weakref.WeakSet[Connection[Any, Any]] = weakref.WeakSet()
"""This process's connections to keepers and their children. A fork closes them, or it would hide this one's exit."""


class Keeper:
    """The owner's end of a keeper. On Linux, the keeper ends with the thread that has created it."""

    def __init__(self, target: Target, start_method: str) -> None:
        """Start the keeper. Each child will call `target` with its end of a connection to the owner."""
        context: Any = multiprocessing.get_context(start_method)
        ours, theirs = context.Pipe()
        self.connection: Connection[Any, Any] = ours
        """Readable once a child and its descendants have ended; `recv` then returns the child's exit code."""
        _own_ends.add(ours)
        self._process = context.Process(target=_keep, args=(theirs, target), daemon=True)
        with theirs:
            self._process.start()

    def start_child(self) -> Connection[Any, Any]:
        """Return the connection to a new child. The last one's exit code must have been read."""
        ours, theirs = multiprocessing.Pipe()
        _own_ends.add(ours)
        with theirs, contextlib.suppress(ConnectionError):  # the caller then reads the end of both connections
            self.connection.send("start")
            descriptors.send(self.connection, theirs.fileno())
        return ours

    def kill_child(self) -> None:
        """Kill the child, if there is one."""
        with contextlib.suppress(ConnectionError):
            self.connection.send("kill")

    def stop(self) -> None:
        """Tell the keeper to end its descendants and exit."""
        with self.connection, contextlib.suppress(OSError):
            self.connection.send("stop")

    def join(self) -> None:
        """Wait for the exit after `stop`."""
        self._process.join(2 * KILL_SECONDS)
        self._process.kill()
        self._process.join()
        self._process.close()


def _keep(owner: Connection[Any, Any], target: Target) -> NoReturn:
    for end in list(_own_ends):
        end.close()
    os.setpgid(0, 0)  # a launcher kills a dead learner's group, perhaps before this process has cleaned up
    adopt_orphans()
    multiprocessing.current_process().daemon = False  # so that a child may start processes
    woken, wake = socket.socketpair()
    wake.setblocking(False)
    signal.set_wakeup_fd(wake.fileno(), warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda number, frame: None)
    signal.signal(signal.SIGINT, lambda number, frame: None)  # the owner decides when its children end
    child = 0
    try:
        signal.signal(signal.SIGTERM, lambda number, frame: sys.exit())
        exit_with_parent(os.getppid())
        while True:
            if woken in wait([owner, woken]):
                woken.recv(4096)
                if (code := _reap().get(child)) is not None:
                    child = 0
                    _end_descendants()
                    owner.send(code)
            elif (order := owner.recv()) == "start":
                child = _fork(target, Connection(descriptors.receive(owner)), owner, woken, wake)
            elif order == "stop":
                break
            elif child:
                os.kill(child, STACK_SIGNAL)
                time.sleep(0.05)
                os.kill(child, signal.SIGKILL)
    except EOFError, ConnectionError:
        pass
    except OSError:  # such as a limit on the number of processes
        traceback.print_exc()
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        _end_descendants()
        os._exit(0)


def _fork(target: Target, connection: Connection[Any, Any], *unneeded: Any) -> int:
    keeper = os.getpid()
    if child := os.fork():
        connection.close()
        return child
    try:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        for each in unneeded:
            each.close()
        os.set_inheritable(connection.fileno(), False)
        exit_with_parent(keeper)
        target(connection)
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(1)


def _reap() -> dict[int, int]:
    """Return the exit codes, by pid, of the children that have ended. They are negative after a signal."""
    codes = {}
    with contextlib.suppress(ChildProcessError):
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            codes[ended[0]] = os.waitstatus_to_exitcode(ended[1])
    return codes


def _has_children() -> bool:
    try:
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    except ChildProcessError:
        return False
    return True


def _end_descendants() -> None:
    began, has_asked = time.monotonic(), False
    while _has_children() and (elapsed := time.monotonic() - began) < KILL_SECONDS:
        if not has_asked or elapsed > GRACE_SECONDS:
            number, has_asked = signal.SIGKILL if has_asked else signal.SIGTERM, True
            descendants.send_signal(descendants.list_tree(os.getpid())[1:], number)
        time.sleep(0.01)
