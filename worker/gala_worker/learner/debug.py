"""A worker in the process of `gala run --debug` or of the caller of `gala.train`; see `gala.local.debug`."""

from __future__ import annotations

import contextlib
import logging
import os
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from gala import names
from gala.errors import GalaError
from gala_worker.system.config import WorkerConfig
from gala_worker.system.lifecycle import stop_signals
from gala_worker.system.network import grpc_variables
from gala_worker.system.processes import open_files
from gala_worker.system.user_code import debugging
from gala_worker.system.user_code.user_program import LOG_FORMAT


def run_worker(
    on_created: Callable[[Callable[[], None]], None], on_tick: Callable[[], object], *, for_ring: bool = False
) -> bool:
    """Run the worker that the `GALA_*` variables describe on this thread, and return the result of `Worker.run`.

    Args:
        on_created: receives the function that stops the worker.
        on_tick: called between updates, about once a second.
        for_ring: see `debugging.stands_for_ring`.
    Raises:
        Exception: whatever the user's code raises, even where a learner would report it as a `GalaError`.
    """
    grpc_variables.set_defaults()
    open_files.raise_limit()
    from gala_worker.learner.worker import Worker

    config = WorkerConfig.from_environment(os.environ)
    try:
        with (
            debugging.activate(for_ring=for_ring),
            stop_signals.reset_in_forks(),
            _log_to(config.learner_dir / names.LOG_FILE),
            _borrow_process(),
        ):
            worker = Worker(config, on_tick=on_tick)
            on_created(worker.stop)
            return worker.run()
    except GalaError as error:
        original: BaseException = error
        while isinstance(original, GalaError) and isinstance(original.__cause__, Exception):
            original = original.__cause__
        if isinstance(original, GalaError):
            raise
        original.add_note(str(error))
    raise original  # outside the handler, so that a post-mortem debugger opens in the user's frame


@contextlib.contextmanager
def _log_to(file: Path) -> Iterator[None]:
    """Write the worker's log to `file`, and leave the terminal to the user's code."""
    file.parent.mkdir(parents=True, exist_ok=True)
    logger, handler = logging.getLogger("gala_worker"), logging.FileHandler(file, encoding="utf-8")
    handler.setFormatter(logging.Formatter(LOG_FORMAT))
    level, propagates = logger.level, logger.propagate
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
    logger.propagate = False
    try:
        yield
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)
        logger.propagate = propagates
        handler.close()


@contextlib.contextmanager
def _borrow_process() -> Iterator[None]:
    """Hide the caller's arguments from the user's code, and restore the settings that a worker changes."""
    import torch

    arguments, threads = sys.argv, torch.get_num_threads()
    thread: Any = threading.current_thread()
    was_daemon = thread.daemon
    sys.argv = arguments[:1]
    # New threads inherit this. A worker never waits for those that a simulator leaves behind, so neither may its host.
    thread._daemonic = True
    try:
        yield
    finally:
        sys.argv, thread._daemonic = arguments, was_daemon
        torch.set_num_threads(threads)
        torch.set_flush_denormal(False)
