"""`gala run --debug`: a learner that runs in the launcher's own process, and so under its debugger or profiler.

The launcher supervises it like any other worker, but the two share one thread: the learner calls the launcher between
its updates. While it is paused, nothing is printed and nothing times out.
"""

from __future__ import annotations

import bdb
import contextlib
import os
import signal
import threading
import traceback
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from types import FrameType
from typing import Any

from gala.algorithms import ALGORITHMS
from gala.local.process import choose_directory
from gala.processes.guarded import GuardedProcess, set_variables
from gala.processes.signals import Interrupts
from gala.processes.supervisor import EXIT_COMPLETE
from gala.spec import GalaRun, RunSpec


def find_rank(spec: RunSpec) -> int:
    """Return the rank to debug: the first that has simulators. A server before it remains a subprocess."""
    return int(ALGORITHMS[spec.algorithm].server_role is not None)


def shrink(run: GalaRun) -> GalaRun:
    """Return the run with one learner that acts, and without a deadline."""
    policy = run.spec.run_policy.model_copy(update={"min_learners": 1, "active_deadline_seconds": None})
    spec = run.spec.model_copy(update={"learners": find_rank(run.spec) + 1, "run_policy": policy})
    if not all(rule.holds(spec) for rule in RunSpec.rules):  # the topology needs more learners
        spec = spec.model_copy(update={"topology": type(spec.topology)()})
    return run.model_copy(update={"spec": spec})


class InProcessWorker(GuardedProcess):
    """A worker that counts as running from its creation, and works during the call of `run`."""

    def __init__(self, environment: Mapping[str, str], log: Path, *, for_ring: bool = False) -> None:
        """`for_ring`: the document asks for several learners, whose kind of update this one makes."""
        self._for_ring = for_ring
        self._environment, self._directory = environment, choose_directory(environment, log.parent)
        self._code: int | None = None
        self._is_terminated = False
        self._stop: Callable[[], None] = lambda: None

    def run(self, on_tick: Callable[[], object], interrupts: Interrupts) -> None:
        """Train, unless it has ended, and call `on_tick` about once a second. Raises whatever the worker raises.

        A stop signal stops the worker after a checkpoint, as does quitting the debugger. A second signal raises
        KeyboardInterrupt, whose traceback shows where the worker hangs.
        """
        if self._code is not None:
            return
        from gala_worker.learner.debug import run_worker  # .importlinter allows this one

        code = 1
        try:
            with _enter(self._environment, self._directory), self._stop_on_signals(interrupts):
                is_done = run_worker(self._on_created, on_tick, for_ring=self._for_ring)
                code = EXIT_COMPLETE if is_done else 128 + signal.SIGTERM
        except (Exception, SystemExit) as error:
            if not _is_quit(error):
                raise
            interrupts.received.append(signal.SIGINT)
            code = 128 + signal.SIGINT
        finally:
            self._code = code

    @property
    def pid(self) -> int:
        return os.getpid()

    def exit_code(self) -> int | None:
        return self._code

    def terminate(self) -> None:
        self._is_terminated = True
        self._stop()

    def kill(self) -> None:
        """Do what `terminate` does: the process is the caller's."""
        self.terminate()

    def log_tail(self) -> str:
        return ""

    def _on_created(self, stop: Callable[[], None]) -> None:
        self._stop = stop
        if self._is_terminated:
            stop()

    @contextlib.contextmanager
    def _stop_on_signals(self, interrupts: Interrupts) -> Iterator[None]:
        """Stop the worker from the signal handler, since the launcher's next turn may be minutes away."""
        numbers = (signal.SIGINT, signal.SIGTERM) if threading.current_thread() is threading.main_thread() else ()

        def on_signal(number: int, frame: FrameType | None) -> None:
            before[number](number, frame)
            self.terminate()
            if interrupts.is_repeated:
                raise KeyboardInterrupt

        before: dict[int, Any] = {number: signal.signal(number, on_signal) for number in numbers}
        try:
            yield
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)


@contextlib.contextmanager
def _enter(environment: Mapping[str, str], directory: Path | str | None) -> Iterator[None]:
    """Give this process a worker's variables and working directory inside the context."""
    before = set_variables(environment)
    try:
        with contextlib.chdir(directory or os.curdir):
            yield
    finally:
        set_variables(before)


def _is_quit(error: BaseException) -> bool:
    """Return whether the debugger has raised this error or its cause. After `breakpoint()`, it quits by `sys.exit`."""
    frames = (frame for frame, _ in traceback.walk_tb(error.__traceback__))
    is_own = isinstance(error, bdb.BdbQuit) or any(frame.f_code.co_qualname == "Pdb.do_quit" for frame in frames)
    return is_own or (error.__cause__ is not None and _is_quit(error.__cause__))
