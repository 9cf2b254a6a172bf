"""The processes of a shared pod: learners that log through the supervisor, and orphans that it must reap."""

from __future__ import annotations

import contextlib
import os
import subprocess
import threading
from collections.abc import Collection, Mapping, Sequence
from typing import BinaryIO, Final

from gala.processes.guarded import LOG_TAIL, GuardedProcess

MAX_LINE: Final = 8192
"""Bytes after which a line without an end is broken, so that a progress bar cannot fill the memory."""
DRAIN_SECONDS: Final = 2.0
"""Timeout for the end of an exited learner's output. A daemon that it started may keep the pipe open for ever."""


class PodLog:
    """The container's log, written in whole lines by several threads."""

    def __init__(self, stream: BinaryIO) -> None:
        self._stream = stream
        self._lock = threading.Lock()

    def write(self, line: bytes) -> None:
        """Write one line. Errors are ignored, because a learner would block if its pipe were no longer read."""
        with self._lock, contextlib.suppress(OSError):
            self._stream.write(line.removesuffix(b"\n") + b"\n")
            self._stream.flush()


class PipedProcess(GuardedProcess):
    """A subprocess whose output goes to the pod's log, with a prefix on every line."""

    def __init__(self, command: Sequence[str], environment: Mapping[str, str], log: PodLog, prefix: str) -> None:
        """Start `command`.

        Raises:
            OSError: a limit on processes, threads or open files is reached.
        """
        super().__init__(
            command,
            self._add_mark(environment),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        self._output = b""
        self._reader = threading.Thread(target=self._forward, args=(log, prefix.encode()), name="log", daemon=True)
        try:
            self._reader.start()
        except RuntimeError as error:
            self.kill()
            self._process.communicate()
            raise OSError(0, str(error)) from error

    def _forward(self, log: PodLog, prefix: bytes) -> None:
        assert self._process.stdout is not None
        with self._process.stdout as pipe:
            while line := pipe.readline(MAX_LINE):
                self._output = (self._output + line)[-LOG_TAIL:]
                log.write(prefix + line)

    def _on_exit(self, code: int) -> int:
        super()._on_exit(code)
        self._reader.join(DRAIN_SECONDS)
        return code

    def log_tail(self) -> str:
        return self._output.decode(errors="replace")


def reap_orphans(learners: Collection[int]) -> None:
    """Reap exited children, such as a killed learner's simulators. The pids in `learners` are left to their `Popen`."""
    with contextlib.suppress(ChildProcessError):
        while (child := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)) and child.si_pid not in learners:
            os.waitpid(child.si_pid, 0)
