"""A copy of the process's output in log.txt. In a cluster the output goes to the kubelet, and ends with the pod.

The copy is made in Python, so it lacks what native libraries print. Redirecting the file descriptors through a pipe
would catch that too, but lose the last lines of a process that dies, which are the ones that explain a failure.
"""

from __future__ import annotations

import contextlib
import logging
import os
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final, TextIO, cast

from gala_worker.system.user_code.user_program import OWN_LOGGERS

MAX_BYTES: Final = 64 << 20
"""The most that one process adds. An environment that prints at every step must not fill the pod's disk."""


class LogFile:
    """Appends to a file from any thread or forked process. Text that cannot be written is dropped."""

    def __init__(self, path: Path) -> None:
        self._bytes_left = MAX_BYTES
        self._descriptor: int | None = None
        with contextlib.suppress(OSError):
            self._descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o666)

    def append(self, text: str) -> None:
        if (descriptor := self._descriptor) is None or self._bytes_left <= 0:
            return
        content = text.encode(errors="replace")
        self._bytes_left -= len(content)
        if self._bytes_left <= 0:
            content = f"\nthis copy of the log ends at {MAX_BYTES:,} bytes; see kubectl logs\n".encode()
        with contextlib.suppress(OSError):
            os.write(descriptor, content)

    def close(self) -> None:
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            os.close(descriptor)


class _CopiedStream:
    """A text stream that also writes to a `LogFile`."""

    def __init__(self, stream: TextIO, file: LogFile) -> None:
        self._stream = stream
        self._file = file

    def write(self, text: str) -> int:
        written = self._stream.write(text)
        self._file.append(text)
        return written

    def writelines(self, lines: Iterable[str]) -> None:
        for line in lines:
            self.write(line)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


@contextlib.contextmanager
def copy_output(path: Path) -> Iterator[LogFile]:
    """Append `sys.stdout`, `sys.stderr` and the log to `path` inside the context."""
    with contextlib.ExitStack() as stack:
        file = stack.enter_context(contextlib.closing(LogFile(path)))
        stdout, stderr = (cast(TextIO, _CopiedStream(stream, file)) for stream in (sys.stdout, sys.stderr))
        for handler in (each for name in (None, *OWN_LOGGERS) for each in logging.getLogger(name).handlers):
            if isinstance(handler, logging.StreamHandler) and handler.stream is sys.stderr:
                stack.callback(handler.setStream, handler.setStream(stderr))
        stack.enter_context(contextlib.redirect_stdout(stdout))
        stack.enter_context(contextlib.redirect_stderr(stderr))
        yield file
