"""The notice that a learner waits for its simulators, and would be faster if they were independent."""

from __future__ import annotations

import time
from typing import Final, NamedTuple

from gala.formats.notices import Kind
from gala.spec import RunSpec
from gala_worker.environments import Simulators
from gala_worker.environments.pool.simulators import PooledSimulators
from gala_worker.gossip.pacing import read_own_seconds
from gala_worker.system import time_shares
from gala_worker.system.notices import notify
from gala_worker.training.checks.base import Check, Training

LEAST_GAIN: Final = 4 / 3
MEASURED_SECONDS: Final = 30.0
WARM_UP_SECONDS: Final = 5.0
"""A first report within this time restarts the measurement, which then leaves out the slow first calls."""
MESSAGE_SECONDS: Final = 1e-4
"""The CPU time that each side needs to exchange one step with one process, on the slowest machine measured."""


class StepTimes(NamedTuple):
    """The seconds of one step of all of a learner's simulators in lockstep."""

    learner: float
    """Everything but the simulators."""
    simulators: float
    """Their steps one after another. If they have processes already, the mean step of a process."""
    computing: float
    """The part of `simulators` that needs one of the learner's cores, and is no wait."""


def estimate_gain(times: StepTimes, *, simulators: int, cores: int) -> tuple[float, int]:
    """Return the highest ratio of steps per second that processes can give, and the fewest that nearly give it."""

    def predict(processes: int) -> float:
        learner, others = times.learner + processes * MESSAGE_SECONDS, times.computing + processes * MESSAGE_SECONDS
        seconds = max(learner, times.simulators / processes + MESSAGE_SECONDS, (learner + others) / cores)
        return (times.learner + times.simulators) / seconds

    gains = {processes: predict(processes) for processes in range(1, simulators + 1)}
    processes = min(count for count, gain in gains.items() if gain >= 0.95 * max(gains.values()))
    return gains[processes], processes


class WaitingCheck(Check):
    """Measures a learner's time shares once, at the start of its training."""

    def __init__(self, spec: RunSpec, simulators: Simulators, cores: int, steps: int) -> None:
        """`cores` is the learner's share of its machine or pod, and `steps` are those that it has made so far."""
        self._spec, self._cores = spec, cores
        self._pool = simulators if isinstance(simulators, PooledSimulators) else None
        self._num_rows = simulators.num_simulators
        self._first, self._is_warm, self._is_done = self._read(steps), False, False

    def _read(self, steps: int) -> tuple[float, ...]:
        shares = time_shares.total_seconds()
        # Time spent queueing for a core is no wait for a simulator, and processes would not shorten it.
        asleep = read_own_seconds() - time.thread_time()
        uneven = 0.0 if self._pool is None else self._pool.uneven_seconds
        return sum(shares.values()), shares[time_shares.SIMULATORS], asleep, uneven, steps / self._num_rows

    def on_tick(self, training: Training, now: float) -> None:
        """Publish the notice if the measurement is complete and promises `LEAST_GAIN`."""
        if self._is_done or (training.collector and training.collector.pending_steps):  # they are not counted yet
            return
        reading = self._read(training.counters.steps)
        total, simulating, asleep, uneven, rounds = (new - old for new, old in zip(reading, self._first, strict=True))
        if not self._is_warm and total < WARM_UP_SECONDS:
            self._first = reading
        self._is_warm = True
        if total < MEASURED_SECONDS or not rounds:
            return
        self._is_done, fields = True, "spec.environment.independent to true"
        if self._pool is None:
            times = StepTimes(
                *(max(0.0, each) / rounds for each in (total - simulating, simulating, simulating - asleep))
            )
            gain, processes = estimate_gain(times, simulators=self._spec.environment.simulators, cores=self._cores)
            fields += f" and spec.environment.processes to {processes}"
        else:  # with a single core, only the wait for the slowest is certain to go
            busy = simulating - uneven
            gain = total / (max(total - simulating, busy) if self._cores > 1 else total - uneven)
        if gain >= LEAST_GAIN:
            notify(
                f"the learner waits for its simulators for {simulating / total:.0%} of the time; set {fields} for "
                f"about {gain:.1f} times the steps per second, in a new run",
                Kind.WAITS_FOR_SIMULATORS,
            )
