"""What a user's code expects of a Python program: its own arguments, logging, exit handlers and flushed files.

A process of this package has arguments and a log of its own, and skips the interpreter's shutdown (`exit_now`).
"""

import atexit
import contextlib
import gc
import io
import logging
import multiprocessing.util  # noqa: F401 its exit handler, which may wait for ever, must precede `on_import`
import os
import sys
import weakref
from typing import Any, Final

from gala_worker.system.user_code import debugging

LOG_FORMAT: Final = "%(asctime)s %(levelname)s %(name)s: %(message)s"
OWN_LOGGERS: Final = ("gala", "gala_worker", "grpc")
_COMPRESSORS: Final = ("gzip", "bz2", "lzma")

_host: int | None = None
"""The process that has called `host`. A fork does not inherit that role."""
_has_user_code = False
_inherited_files: list[Any] | None = None
"""In a fork of a hosting process, the files that the user's code had opened there. None before the first import."""


def configure_logging(level: int, layout: str = LOG_FORMAT) -> None:
    """Log to stderr, unless logging is configured. The root logger gets no handler, so `basicConfig` still works."""
    if logging.root.handlers:
        return
    handler = logging.lastResort = logging.StreamHandler()
    handler.setFormatter(logging.Formatter(layout))
    logging.root.setLevel(level)
    for logger in map(logging.getLogger, OWN_LOGGERS):
        logger.setLevel(level)
        logger.handlers, logger.propagate = [handler], False


def host(*, has_terminal: bool = False) -> None:
    """Declare that this process runs a user's code and ends with `exit_now`.

    Args:
        has_terminal: whether a debugger can use the standard input.
    """
    global _host, _has_user_code
    _host, _has_user_code = os.getpid(), False
    if not has_terminal:
        debugging.skip_breakpoints()


def on_import() -> None:
    """Prepare the import of a user's module. Only the first call in a hosting process has an effect."""
    global _has_user_code, _inherited_files
    if _host != os.getpid() or _has_user_code:
        return
    _has_user_code = True
    del sys.argv[1:]
    if _inherited_files is None:
        _inherited_files = []
        if sys.platform != "win32":  # a fork flushes them too, and would repeat what is in their buffers
            os.register_at_fork(before=lambda: flush_files(is_last=False))
    else:
        _inherited_files = _list_files()
    # The earlier handlers are those of a parent process, or of libraries that need no shutdown.
    atexit._clear()
    finalize: Any = weakref.finalize
    for finalizer in list(finalize._registry):
        finalizer.atexit = False
    finalize._registered_with_atexit = False
    gc.freeze()


def has_user_code() -> bool:
    """Return whether this process hosts a user's module."""
    return _has_user_code and _host == os.getpid()


def flush_files(*, is_last: bool = True) -> None:
    """Flush the files of the user's code. With `is_last`, close this process's compressed ones to complete them."""
    files = _list_files()
    # From the outermost layer to the innermost.
    files.sort(key=lambda file: (not isinstance(file, io.TextIOBase), type(file).__module__ not in _COMPRESSORS))
    for file in files:
        with contextlib.suppress(Exception):  # it may be closed, or a user's class
            if type(file).__module__ not in _COMPRESSORS:
                if file.writable():
                    file.flush()
            elif is_last and file not in (_inherited_files or ()):
                file.close()


def _list_files() -> list[Any]:
    """Return the files that were opened after `on_import`, which has hidden all older objects from the collector."""
    base: Any = io.IOBase.__base__  # the abstract class is much slower to test
    return [*(_inherited_files or ()), *(each for each in gc.get_objects() if issubclass(type(each), base))]
