"""A function call in a child process, for code that may hang, crash or leave process-wide state behind.

The child is a new interpreter or a fork. Its function may exchange further messages with the parent (`send_to_parent`,
`receive_from_parent`), and its result is the last one. The child leaves Ctrl-C to its parent, and on Linux it is killed
when the thread that started it ends.
"""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import pickle
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from multiprocessing.reduction import ForkingPickler
from pathlib import Path
from typing import Any, Final, NoReturn

from gala.errors import describe_exception
from gala.processes import descendants
from gala.processes.guard import PR_SET_PDEATHSIG

POLL_SECONDS: Final = 0.1
CLOSE_SECONDS: Final = 25.0
"""Time for a child to close its simulator and exit before it is killed."""

type _Pipe = Connection[Any, Any]

_parent: _Pipe
"""In a child, its end of the connection."""


class ChildDied(ChildProcessError):
    """The child has raised an exception, exited or been killed before it answered."""

    def __init__(self, code: int, last_line: str) -> None:
        how = f"exit code {code}" if code >= 0 else f"signal {-code} ({signal.strsignal(-code)})"
        super().__init__(f"its process ended with {how}" + (f": {last_line}" if last_line else ""))
        self.reason = last_line or how
        """The last line of a quiet child's stderr; otherwise its exit code or signal."""


class ChildTimedOut(ChildProcessError):
    """The child has sent nothing within the timeout, and was killed."""


class _ParentGone(BaseException):
    """The parent has closed the connection. It is no `Exception`, so nothing takes it for a fault of a user's code."""


class Child:
    """A child process that runs `function(*arguments)`. Close it after use. Only `kill` is thread-safe."""

    def __init__(
        self,
        function: Callable[..., object],
        *arguments: object,
        fork: bool = False,
        variables: Mapping[str, str] | None = None,
        directory: Path | str | None = None,
        import_path: Sequence[str] | None = None,
        is_quiet: bool = False,
    ) -> None:
        """Start the child. Raises OSError if that fails.

        Args:
            fork: fork this process. The other options apply only to a new interpreter, for which the function and the
                arguments must be picklable.
            variables: all its environment variables; by default this process's.
            import_path: its `sys.path` once the function's module has been imported; by default the interpreter's.
            is_quiet: discard its output, except for the last line of stderr.
        """
        self._process: subprocess.Popen[bytes] | BaseProcess
        request = None if fork else (function, import_path, pickle.dumps(arguments))
        self._connection, theirs = multiprocessing.Pipe()
        with ExitStack() as files, theirs:
            files.enter_context(self._connection)
            self._stderr = files.enter_context(tempfile.TemporaryFile()) if is_quiet else None
            if fork:
                start = theirs, os.getpid(), lambda: function(*arguments), self._connection
                self._process = multiprocessing.get_context("fork").Process(target=self._run, args=start)
                self._process.start()
            else:
                # Windows passes no descriptors, but any of its processes can unpickle a pipe.
                handle = theirs.fileno() if isinstance(theirs, Connection) else ForkingPickler.dumps(theirs).hex()
                module, name = type(self).__module__, type(self).__name__
                self._process = subprocess.Popen(
                    [
                        sys.executable,
                        "-P",
                        "-c",
                        f"from {module} import {name}; {name}.main({handle!r}, {os.getpid()})",
                    ],
                    pass_fds=[handle] if isinstance(handle, int) else [],
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL if is_quiet else None,
                    stderr=self._stderr,
                    env=variables,
                    cwd=directory,
                )
            self._files = files.pop_all()
        if request is not None:
            self.send(request)

    @classmethod
    def call[T](cls, function: Callable[..., T], *arguments: object, timeout_seconds: float, **options: Any) -> T:
        """Return the result of the function in a new child, which has then ended. See `__init__` and `receive`."""
        with closing(cls(function, *arguments, **options)) as child:
            result: T = child.receive(timeout_seconds)
            child.close(CLOSE_SECONDS)
        return result

    @property
    def exit_code(self) -> int | None:
        """None while it is running; negative after a signal."""
        return self._process.exitcode if isinstance(self._process, BaseProcess) else self._process.poll()

    def send(self, message: object) -> None:
        """Send a message to a child that is waiting for one. If it has died, `receive` reports that."""
        with suppress(ConnectionError):
            _send(self._connection, message)

    def receive(self, timeout_seconds: float, on_poll: Callable[[], None] = lambda: None) -> Any:
        """Return the child's next message. `on_poll` is called every `POLL_SECONDS`, and may raise to end the wait.

        Raises:
            ChildDied, ChildTimedOut: the child has then been closed.
        """
        polls = 0  # unlike a clock, this count does not advance while the machine or the pod is suspended
        while polls * POLL_SECONDS <= timeout_seconds:
            on_poll()
            code, polls = self.exit_code, polls + 1  # its descendants may keep the connection open after its death
            try:
                content = self._connection.recv_bytes() if self._connection.poll(POLL_SECONDS * (code is None)) else b""
            except EOFError, OSError:
                content = b""
                time.sleep(POLL_SECONDS * (code is None))
            if content:
                return pickle.loads(content)
            if code is not None:
                with closing(self):
                    raise ChildDied(code, self._read_last_line())
        self.close()
        raise ChildTimedOut(f"no response in {timeout_seconds:g} s")

    def kill(self) -> None:
        """Kill the child and its descendants, such as a simulator's server that holds a licence."""
        if self.exit_code is None and self._process.pid is not None:
            with suppress(ImportError):  # `gala.submit` works without psutil
                descendants.send_signal(descendants.list_tree(self._process.pid))
            self._process.kill()

    def close(self, grace_seconds: float = 0.0) -> None:
        """Close the connection, give the child this time to exit, and then kill it. Idempotent."""
        if not grace_seconds:
            self.kill()  # before it can exit, which would hide its descendants
        self._files.close()
        deadline = time.monotonic() + grace_seconds
        while self.exit_code is None and time.monotonic() < deadline:
            time.sleep(0.01)
        self.kill()
        self._process.join() if isinstance(self._process, BaseProcess) else self._process.wait()

    def _read_last_line(self) -> str:
        if self._stderr is None:
            return ""
        self._stderr.seek(0)
        return self._stderr.read().decode(errors="replace").strip().rpartition("\n")[2]

    @classmethod
    def main(cls, handle: int | str, parent: int) -> NoReturn:
        """Run the child in a new interpreter, on the connection that it has inherited."""

        def call_function() -> object:
            function, import_path, arguments = receive_from_parent()
            sys.path[:] = sys.path if import_path is None else import_path
            return function(*pickle.loads(arguments))

        if isinstance(handle, str):
            cls._run(pickle.loads(bytes.fromhex(handle)), parent, call_function)
        os.set_inheritable(handle, False)
        cls._run(Connection(handle), parent, call_function)

    @classmethod
    def _run(cls, connection: _Pipe, parent: int, function: Callable[[], object], *inherited: _Pipe) -> NoReturn:
        global _parent
        _parent = connection
        for parents_end in inherited:  # a fork's copy would hide that the parent has closed its own
            parents_end.close()
        signal.set_wakeup_fd(-1)  # a fork inherits the parent's handlers and event loop
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.signal(signal.SIGINT, lambda number, frame: None)
        if sys.platform == "linux":
            ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
            if os.getppid() != parent:  # it has died already
                os._exit(1)
        cls._prepare()
        try:
            send_to_parent(function())
        except _ParentGone:
            pass
        except BaseException as error:
            traceback.print_exc()
            cls._exit(1, describe_exception(error))
        cls._exit(0, "")

    @staticmethod
    def _prepare() -> None:
        """Prepare the child for its function. For subclasses."""

    @staticmethod
    def _exit(code: int, last_line: str) -> NoReturn:
        """End the child. A normal exit would wait for the threads that its function has left behind."""
        try:
            os.write(2, (last_line and f"{last_line}\n").encode(errors="replace"))
        finally:
            os._exit(code)


def send_to_parent(message: object) -> None:
    """In a child, send a message. If the parent has closed the connection, unwind the child's function."""
    try:
        _send(_parent, message)
    except ConnectionError:
        raise _ParentGone from None


def receive_from_parent() -> Any:
    """In a child, return the next message. If the parent has closed the connection, unwind the child's function."""
    try:
        content = _parent.recv_bytes()
    except EOFError, ConnectionError:
        raise _ParentGone from None
    return pickle.loads(content)


def _send(connection: _Pipe, message: object) -> None:
    # Not `Connection.send`, whose pickler moves tensors to shared memory, of which a pod has little.
    connection.send_bytes(pickle.dumps(message))
