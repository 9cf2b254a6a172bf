"""The launcher's side of the fork server, which imports torch once for all workers of a session.

The server (`gala_worker.system.fork_server`) forks twice, and the launcher adopts the orphan as a temporary subreaper.
A fork is then a child like any other: `waitpid` gives its exit code, and it does not depend on the server. The fork
server of `multiprocessing` is one per process, keeps the forks as its own children and imports the caller's script.

The protocol has one JSON message per fork, with two descriptors: the log and a socket. The fork writes its pid to that
socket, and runs only after the launcher has answered, so a request that timed out leaves no second worker.

A short run has a second server, which imports the final evaluation's libraries while the learners start.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import signal
import socket
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, Final

from gala import names
from gala.processes.guarded import GuardedProcess, complete_environment
from gala.processes.signals import Interrupts

RUN_MODULE: Final = (sys.executable, "-P", "-m")
"""The beginning of a command that can be forked. `-P` keeps the working directory from shadowing a module."""
SERVER: Final = (*RUN_MODULE, "gala_worker", names.FORK_SERVER_OPTION)
FORK_SECONDS: Final = 30.0
"""The timeout of one request."""
_PR_SET_CHILD_SUBREAPER, _PR_GET_CHILD_SUBREAPER = 36, 37
_adoption = threading.Lock()


class Fork:
    """An adopted child, with the methods of `subprocess.Popen` that `GuardedProcess` uses."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._code: int | None = None

    def poll(self, *, block: bool = False) -> int | None:
        """Return the exit code, or None if it is running."""
        if self._code is None:
            try:
                pid, status = os.waitpid(self.pid, 0 if block else os.WNOHANG)
            except ChildProcessError:  # the caller's program has reaped it; `Popen` also reports 0
                pid, status = self.pid, 0
            self._code = os.waitstatus_to_exitcode(status) if pid else None
        return self._code

    def wait(self) -> int:
        """Wait for the exit code."""
        return self.poll(block=True) or 0

    def terminate(self) -> None:
        """Send SIGTERM."""
        os.kill(self.pid, signal.SIGTERM)


class ForkServer(GuardedProcess):
    """The server's process. After any failure it forks nothing more, and callers start new interpreters."""

    def __init__(self, environment: Mapping[str, str], cwd: Path | str | None, module: str = "") -> None:
        """Start it with its forks' variables, so that it imports what they would. Raises: OSError.

        With a `module`, it imports that instead of the worker, and its forks and their descendants end with it.
        """
        command: tuple[str, ...] = SERVER
        if module:
            command, environment = (*SERVER, module), self._add_mark(environment)
        self._environment = complete_environment(environment)
        self._is_ready = False
        with contextlib.ExitStack() as files:
            self._output = files.enter_context(tempfile.TemporaryFile())
            self._connection, theirs = map(files.enter_context, socket.socketpair(type=socket.SOCK_SEQPACKET))
            with theirs:
                super().__init__(
                    command, environment, stdin=theirs.fileno(), stdout=self._output, stderr=self._output, cwd=cwd
                )
            self._files = files.pop_all()

    def wait_until_ready(self, interrupts: Interrupts, seconds: float) -> None:
        """Wait for the imports. Give the server up after `seconds` or a stop signal, or if it refuses to fork."""
        deadline = time.monotonic() + seconds
        while not interrupts.received and time.monotonic() < deadline:
            try:
                self._is_ready = bool(self._connection.recv(1, socket.MSG_DONTWAIT))
                break
            except BlockingIOError:
                interrupts.wait(0.02)
        if not self._is_ready:
            self.close()

    def fork(
        self, command: Sequence[str], environment: Mapping[str, str], log: IO[bytes], cwd: Path | str | None
    ) -> Fork | None:
        """Run `command` in a fork, as `GuardedProcess` would start it. Return None if it needs a new interpreter."""
        wanted, own = complete_environment(environment), self._environment
        changes = {name: wanted.get(name) for name in {*wanted, *own} if wanted.get(name) != own.get(name)}
        if not (self._is_ready and tuple(command[:3]) == RUN_MODULE and all(map(_applies_late, changes))):
            return None
        request = {"launcher": os.getpid(), "arguments": command[3:], "variables": changes, "cwd": cwd and str(cwd)}
        try:
            reply, theirs = socket.socketpair()
            with reply, theirs, _adopt_orphans():
                socket.send_fds(self._connection, [json.dumps(request).encode()], [log.fileno(), theirs.fileno()])
                theirs.close()
                reply.settimeout(FORK_SECONDS)
                pid = int(reply.recv(32))
                with contextlib.suppress(OSError):  # a full disk
                    os.write(log.fileno(), self.log_tail().encode())  # the imports' warnings belong in every log
                reply.send(b".")
        except OSError, ValueError:
            self.close()
            return None
        return Fork(pid)

    def close(self) -> None:
        """End the server. The workers that it has forked continue."""
        self._is_ready = False
        self.kill()
        self.wait()
        self._files.close()

    def log_tail(self) -> str:
        self._output.seek(0)
        return self._output.read().decode(errors="replace")


def start_fork_server(environment: Mapping[str, str], cwd: Path | str | None, module: str = "") -> ForkServer | None:
    """Start a server, unless this is not Linux, the user has switched it off, or it cannot be started."""
    if sys.platform == "linux" and complete_environment(environment).get(names.ENV_FORK_SERVER) != "0":
        with contextlib.suppress(OSError):
            return ForkServer(environment, cwd, module)
    return None


def _applies_late(name: str) -> bool:
    """Return whether a change of this variable still has its effect after the imports."""
    return name.startswith("GALA_") or name == "CUDA_VISIBLE_DEVICES"


@contextlib.contextmanager
def _adopt_orphans() -> Iterator[None]:
    """Be a subreaper for a moment. A caller's program would not expect to inherit orphans at other times."""
    prctl, before = ctypes.CDLL(None).prctl, ctypes.c_int()
    with _adoption:
        prctl(_PR_GET_CHILD_SUBREAPER, ctypes.byref(before), 0, 0, 0)
        prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        try:
            yield
        finally:
            prctl(_PR_SET_CHILD_SUBREAPER, before.value, 0, 0, 0)
