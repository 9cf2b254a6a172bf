"""Runs `gala run` and `gala experiment` in the test's process, with a simulated clock and simulated processes.

Each command is the real one, on a thread of its own. Only one thread runs at a time: a command until it calls
`Interrupts.wait`, and the test until it waits for something. Time passes only then, so a test is deterministic.
Signals, terminals and orphans need real processes, which the marker `processes` selects.
"""

from __future__ import annotations

import contextlib
import itertools
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import IO, Any
from unittest import mock

import pytest

import fake_gala
from fake_worker import STEP_SECONDS, FakeFinalizer, FakeWorker
from gala import cli
from gala.experiment import machine, runner
from gala.local import completion, session_state, status, watch
from gala.local.process import WorkerProcess
from gala.plan import LearnerPlan
from gala.processes import gpus
from gala.processes.signals import Interrupts

PATIENCE_SECONDS = 120.0
"""The longest that a test waits, in simulated time."""
_pids = itertools.count(2**22 + 1)  # no real process has these


class Simulation:
    """The clock and the processes. It replaces the real ones in the launcher for as long as `patch` lasts."""

    def __init__(self, folder: Path, patch: pytest.MonkeyPatch) -> None:
        self.now = 0.0
        self._folder = folder
        self._processes: list[SimulatedProcess] = []
        fake_gala.install(patch.setattr)
        clock = SimpleNamespace(**vars(time) | {"monotonic": lambda: self.now})
        for module in (completion, runner, session_state, status, watch):
            patch.setattr(module, "time", clock)
        for module in (completion, machine, session_state):
            patch.setattr(module, "WorkerProcess", self._spawn)
        patch.setattr(gpus, "_count_gpus", lambda environment: 0)
        patch.setattr(status.StatusPoller, "poll", lambda poller, learners: self._poll(poller, learners))
        patch.setattr(Interrupts, "wait", lambda interrupts, seconds: Command.current.wait(interrupts, seconds))

    def gala(self, arguments: Sequence[str], stdout: IO[str] | None = None) -> SimulatedPopen:
        """Start `gala ARGUMENTS`. It runs while the test waits."""
        out, err = (self._folder / f".{name}-{len(self._processes)}" for name in ("stdout", "stderr"))
        out = out if stdout is None else Path(stdout.name)
        self._processes.append(process := SimulatedPopen(self, Command(self, arguments, out, err), out, err))
        return process

    def eventually(self, condition: Callable[[], object]) -> None:
        """Let time pass until the condition is true."""
        deadline = self.now + PATIENCE_SECONDS
        while not condition():
            assert self.now < deadline, f"not within {PATIENCE_SECONDS:g} simulated seconds"
            self.now += STEP_SECONDS
            for process in list(self._processes):
                process.step()

    def close(self) -> None:
        for process in self._processes:
            process.kill()

    def _spawn(self, command: Sequence[str], environment: Mapping[str, str], log: Path, **_: Any) -> SimulatedProcess:
        process = SimulatedProcess(log)
        if tuple(command[:2]) == machine.GALA:
            process.program = Command(self, command[2:], log, log)
        else:
            assert tuple(command[:2]) == fake_gala.FAKE_WORKER, f"{command} needs the marker `processes`"
            if command[2:]:
                process.program = FakeFinalizer(Path(command[2]), process.write)
            else:
                process.program = FakeWorker(environment, process.pid, process.write)
            process.program.start()
        self._processes.append(process)
        return process

    def _poll(self, poller: status.StatusPoller, learners: Iterable[LearnerPlan]) -> None:
        running = [each.program for each in self._processes if each.returncode is None]
        workers = {each.address: each for each in running if isinstance(each, FakeWorker)}
        for learner in learners:
            if worker := workers.get(learner.address.http):
                poller.statuses[learner.rank] = status.PolledStatus(worker.status(), self.now)


class _Killed(BaseException):
    """Unwinds a command's thread."""


class Command:
    """One call of `gala`, which runs from one `Interrupts.wait` to the next when it is stepped."""

    current: Command

    def __init__(self, simulation: Simulation, arguments: Sequence[str], out: Path, err: Path) -> None:
        self.signals: list[signal.Signals] = []
        self._simulation, self._argv = simulation, ["gala", *arguments]
        self._out, self._err = (path.open("a", buffering=1) for path in (out, err))
        self._turn, self._paused = threading.Semaphore(0), threading.Semaphore(0)
        self._end: BaseException | None = None
        self._wakes_at, self._is_killed = 0.0, False
        threading.Thread(target=self._main, daemon=True).start()

    def step(self) -> int | None:
        if self.signals or self._simulation.now >= self._wakes_at:
            self._resume()
        if self._end is None:
            return None
        if not isinstance(self._end, SystemExit):
            raise self._end
        return int(self._end.code or 0)

    def kill(self) -> None:
        self._is_killed = True
        self._resume()

    def wait(self, interrupts: Interrupts, seconds: float) -> None:
        """Stand in for `Interrupts.wait`, on the command's thread."""
        if not self._is_killed:
            self._wakes_at = self._simulation.now + seconds - STEP_SECONDS / 2
            self._paused.release()
            self._turn.acquire()
        if self._is_killed:
            raise _Killed
        interrupts.received += self.signals
        self.signals.clear()

    def _resume(self) -> None:
        if self._end is None:
            Command.current = self
            with mock.patch.multiple(sys, argv=self._argv, stdout=self._out, stderr=self._err):
                self._turn.release()
                self._paused.acquire()

    def _main(self) -> None:
        self._turn.acquire()
        try:
            with self._out, self._err:
                if self._is_killed:
                    raise _Killed
                cli.main()
        except BaseException as end:  # also on success, which is a SystemExit
            self._end = end
        finally:
            self._paused.release()


class SimulatedProcess(WorkerProcess):
    """A `WorkerProcess` with a real log and no process."""

    program: Any
    pid = 0

    def __init__(self, log: Path) -> None:
        log.parent.mkdir(parents=True, exist_ok=True)
        log.touch()
        self._log, self._log_start = log, log.stat().st_size
        self.pid = next(_pids)
        self.returncode: int | None = None

    def write(self, text: str) -> None:
        with self._log.open("a") as log:
            log.write(text)

    def step(self) -> None:
        if self.returncode is None:
            self.returncode = self.program.step()

    def exit_code(self) -> int | None:
        return self.returncode

    def terminate(self) -> None:
        if isinstance(self.program, Command):
            self.program.signals.append(signal.SIGTERM)
        else:
            self.program.is_terminated = True

    def kill(self) -> None:
        if self.returncode is None:
            self.returncode = -signal.SIGKILL
            if isinstance(self.program, Command):
                self.program.kill()

    def wait(self) -> int:
        assert self.returncode is not None
        return self.returncode


class SimulatedPopen(SimulatedProcess):
    """A command that the test has started, with the part of `subprocess.Popen` that tests use."""

    def __init__(self, simulation: Simulation, command: Command, out: Path, err: Path) -> None:
        super().__init__(err)
        self.program, self._simulation, self._out = command, simulation, out
        self._lines_read = 0
        self.stdout = self._read_lines()

    def poll(self) -> int | None:
        return self.returncode

    def send_signal(self, number: signal.Signals) -> None:
        self.program.signals.append(number)

    def wait(self, timeout: float | None = None) -> int:
        self._simulation.eventually(lambda: self.returncode is not None)
        return super().wait()

    def communicate(self, timeout: float | None = None) -> tuple[str, str]:
        self.wait()
        return "".join(self._unread_lines()), self._log.read_text()

    def _unread_lines(self) -> list[str]:
        return self._out.read_text().splitlines(keepends=True)[self._lines_read :]

    def _read_lines(self) -> Iterator[str]:
        deadline = self._simulation.now + PATIENCE_SECONDS
        with contextlib.suppress(IndexError):
            while self._simulation.now < deadline:
                self._simulation.eventually(lambda: self._unread_lines() or self.returncode is not None)
                line = self._unread_lines()[0]
                self._lines_read += 1
                yield line
