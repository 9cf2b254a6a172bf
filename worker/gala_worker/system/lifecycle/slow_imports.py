"""Start-up and exit of this package's entry points, whose imports (torch above all) take seconds."""

from __future__ import annotations

import atexit
import gc
import logging
import multiprocessing.util
import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final, NoReturn

from gala_worker.system.user_code import user_program

log = logging.getLogger(__name__)

EXIT_HANDLER_SECONDS: Final = 10.0
"""Time for all `atexit` handlers of a user's code."""
FLUSH_SECONDS: Final = 5.0
"""Further time for flushing its files, which blocks on a full pipe."""


@contextmanager
def without_garbage_collection() -> Iterator[None]:
    """Disable garbage collection during imports: they create no garbage, and collecting takes a tenth of their time.

    The objects that exist afterwards are frozen, so that later collections skip them too.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


@contextmanager
def exit_on_ctrl_c() -> Iterator[None]:
    """Make Ctrl-C exit silently with code 130, for a phase in which there is nothing to clean up.

    The handler does not raise KeyboardInterrupt, because an exception may be swallowed during an import.
    """
    before = signal.signal(signal.SIGINT, lambda number, frame: os._exit(128 + number))
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)


def exit_now(code: int, *, last_line: str = "") -> NoReturn:
    """Finish a user's code, kill child processes and exit. Everything else must be saved and closed already.

    A normal exit waits, possibly for ever, for threads and processes that an environment has left behind. It also
    destroys objects that threads still use: a thread waiting for gloo to shut down is killed inside a destructor, and
    the finished process aborts with SIGABRT.

    Args:
        last_line: printed to stderr after all other output.
    """
    if user_program.has_user_code():
        # The handlers run on this thread, because a database connection or a window belongs to it.
        with suppress(RuntimeError):  # no thread can be started
            threading.Timer(EXIT_HANDLER_SECONDS, _abandon_exit_handlers, (code, last_line)).start()
            threading.Timer(EXIT_HANDLER_SECONDS + FLUSH_SECONDS, _exit, (code, last_line)).start()
        atexit._run_exitfuncs()
        user_program.flush_files()
    logging.shutdown()
    _exit(code, last_line)


def _abandon_exit_handlers(code: int, last_line: str) -> NoReturn:
    log.warning("the atexit handlers have not finished within %g s, and are abandoned", EXIT_HANDLER_SECONDS)
    user_program.flush_files()
    _exit(code, last_line)


def _exit(code: int, last_line: str) -> NoReturn:
    try:
        for child in multiprocessing.active_children():
            child.kill()
        for finalizer in list(vars(multiprocessing.util)["_finalizer_registry"].values()):
            if getattr(finalizer._callback, "__qualname__", "") == "SemLock._cleanup":  # the others may wait for ever
                finalizer()  # or Python reports a lock, such as tqdm's, as leaked
        sys.stdout.flush()
        sys.stderr.write(last_line and f"{last_line}\n")
        sys.stderr.flush()
    finally:  # the log's disk may be full
        os._exit(code)
