"""The supervision of simulator processes: their start, one loop for their answers and timeouts, and their end."""

from __future__ import annotations

import logging
import selectors
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from gala_worker.environments.creation.readiness import OnWait
from gala_worker.environments.creation.registry import prepare_start_method
from gala_worker.environments.pool import worker
from gala_worker.environments.pool.failures import ProcessFailure
from gala_worker.environments.pool.process import Limits, Maker, SimulatorProcess
from gala_worker.environments.pool.worker import LogLine
from gala_worker.system.processes.keeper import Keeper

CHECK_SECONDS: Final = 0.1
"""Interval at which the timeouts are checked."""
MAX_GAP_SECONDS: Final = 5.0
"""A longer gap between two checks may be a frozen pod, and counts only as this much."""
MAX_LOGGED: Final = 1000
"""The distinct log lines that are remembered, so as not to repeat them."""


class PoolSupervisor:
    """Owns some `SimulatorProcess`es. Not thread-safe."""

    def __init__(
        self,
        limits: Limits,
        *,
        threads: int | None = None,
        on_wait: OnWait = lambda awaited: None,
        on_restart: Callable[[SimulatorProcess, ProcessFailure], None] = lambda process, failure: None,
    ) -> None:
        """Call it after the user's module has been imported, since that decides how the processes can be started.

        Args:
            threads: `spec.environment.threadsPerProcess`.
            on_wait: its exception ends the wait, and leaves the processes as they are.
        """
        self.limits, self.on_wait, self._on_restart = limits, on_wait, on_restart
        self.selector: selectors.BaseSelector = selectors.DefaultSelector()
        self.processes: list[SimulatorProcess] = []
        self._target, self._start_method = partial(worker.serve, threads=threads), prepare_start_method()
        self._logged: set[str] = set()
        self._checked_at = time.monotonic()

    def add(self, simulators: range, make: Maker, seed: int) -> SimulatorProcess:
        """Add a process, which will create its `simulators` with `make`. The calling thread must outlive it."""
        self.processes.append(SimulatorProcess(self, Keeper(self._target, self._start_method), simulators, make, seed))
        return self.processes[-1]

    def poll(self, seconds: float, *, reports: bool = True) -> None:
        """Handle the answers and exits that arrive within `seconds`, or until the first does. It may return earlier.

        Args:
            reports: call `on_wait` if that is due.
        """
        for key, _ in self.selector.select(min(seconds, CHECK_SECONDS)):
            key.data()
        if (elapsed := (now := time.monotonic()) - self._checked_at) < CHECK_SECONDS:
            return
        self._checked_at = now
        for process in self.processes:
            process.check(now, min(elapsed, MAX_GAP_SECONDS))
        if reports:
            self.on_wait(next(filter(None, (process.describe_wait() for process in self.processes)), ""))

    def wait_until_idle(self, *, quiet_seconds: float = 0.0) -> None:
        """Wait for the answers to all requests, at first for `quiet_seconds` without `on_wait`.

        Raises: the first process's `error`, if any has one.
        """
        began = time.monotonic()
        while not all(process.is_idle for process in self.processes):
            self.poll(CHECK_SECONDS, reports=time.monotonic() - began >= quiet_seconds)
        errors = [process.error for process in self.processes if process.error is not None]
        for process in self.processes:
            process.error = None
        if errors:
            raise errors[0]

    def log(self, line: LogLine) -> None:
        """Log a line of a process, unless one has logged it before: all warn of the same things."""
        if line.text not in self._logged:
            if len(self._logged) < MAX_LOGGED:
                self._logged.add(line.text)
            logging.getLogger(line.logger).log(line.level, "%s", line.text)

    def report_restart(self, process: SimulatorProcess, failure: ProcessFailure) -> None:
        """Pass a restart on to `on_restart`."""
        self._on_restart(process, failure)

    def begin_close(self) -> None:
        """Let the simulators begin to close, so that those of several supervisors do so at once."""
        for process in self.processes:
            process.begin_stop()

    def close(self) -> None:
        """Close the simulators, and end the processes and their descendants. Idempotent."""
        self.begin_close()
        processes, self.processes, began = self.processes, [], time.monotonic()
        for process in processes:
            process.finish_stop(began)
            process.keeper.stop()
        for process in processes:
            process.keeper.join()
        self.selector.close()
