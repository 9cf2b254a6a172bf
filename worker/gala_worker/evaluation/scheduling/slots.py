"""The places in which an evaluation has its simulators: its own process, or one worker process each."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import numpy as np

from gala.errors import SimulatorError
from gala.spec import RunSpec, Supervision
from gala_worker.environments import Simulators
from gala_worker.environments.creation.readiness import is_outage
from gala_worker.environments.creation.registry import find_evaluation_index, with_simulator_seed, with_task
from gala_worker.environments.pool.process import Limits
from gala_worker.environments.pool.remote import RemoteSimulator
from gala_worker.environments.vector import VectorSimulators
from gala_worker.evaluation.episodes import make_evaluation_simulators
from gala_worker.evaluation.results.outcomes import describe_error

TIMEOUT_SECONDS: Final = 300.0
"""The default of both timeouts of `spec.supervision` in evaluations."""


class LocalSlot:
    """Simulators in this process."""

    def __init__(self, spec: RunSpec, creation_seed: int | None = None) -> None:
        self._spec = spec if creation_seed is None else spec.model_copy(update={"seed": creation_seed})
        self._simulators: Simulators | None = None
        self._opened: tuple[int | None, int, int | None] | None = None
        self.scene_size, self.scene_problem = spec.environment.simulators, ""
        self._episodes = 0
        self._last_episodes: dict[int | None, int] = {}
        """For each task that has played in this evaluation, the number of its last episode among all of this slot."""

    def begin(self, played: Iterable[int | None]) -> None:
        """Begin an evaluation, of which another process has `played` one episode for each of these tasks."""
        self._last_episodes.clear()
        for task in played:
            self.count_episode(task)

    def count_episode(self, task: int | None) -> None:
        """Give the task's next simulator another seed. One that seeds itself would otherwise repeat the episode."""
        self._episodes = self._last_episodes[task] = self._episodes + 1

    def open(
        self, task: int | None, num: int = 1, *, batch_size: int | None = None, simulator_seed: int | None = None
    ) -> Simulators:
        """Return `num` simulators, with the dense index `task` and this `simulator_seed`. Others are closed first."""
        if self._simulators is None or self._opened != (task, num, simulator_seed):
            self.stop()
            spec, size = with_simulator_seed(self._spec, simulator_seed), batch_size or num
            if task is not None:
                spec = with_task(spec, task)
            if last := self._last_episodes.get(task):
                spec = spec.model_copy(update={"seed": derive_seed(spec.seed, last)})
            self._simulators = make_evaluation_simulators(spec, num, batch_size=size)
            self._opened = task, size if is_batched(self._simulators) else num, simulator_seed
        return self._simulators

    def open_scene(self, task: int | None, num: int) -> Simulators:
        """Return the whole scene; or `num` simulators if the environment is not batched, or that is too large."""
        try:
            return self.open(task, num, batch_size=self.scene_size)
        except SimulatorError as error:
            if self.scene_size <= num or is_outage(error):
                raise
            problem = (
                f"the score covers only {num} of the scene's {self.scene_size:,} simulators, and so perhaps only some "
                f"of its tasks, because the whole scene could not be created: {describe_error(error)}"
            )
        simulators = self.open(task, num)
        self.scene_size, self.scene_problem = num, problem
        return simulators

    def stop(self) -> None:
        """Close the simulators. `open` makes new ones."""
        simulators, self._simulators = self._simulators, None
        if simulators is not None:
            simulators.close()


Slot = LocalSlot | RemoteSimulator


def derive_seed(seed: int, number: int) -> int:
    """Return a seed that is unrelated to those of nearby arguments."""
    return int(np.random.SeedSequence(seed, spawn_key=(number,)).generate_state(1)[0] >> 2)


def is_batched(simulators: Simulators) -> bool:
    """Return whether one instance holds all the simulators."""
    return isinstance(simulators, VectorSimulators) and simulators.is_batched


def find_start_seconds(spec: RunSpec, default: float = TIMEOUT_SECONDS) -> float:
    """Return the time that an evaluation's simulator has to start."""
    return (spec.supervision or Supervision()).start_timeout_seconds or default


def make_remote_slots(spec: RunSpec, num: int, creation_seed: int | None = None) -> list[RemoteSimulator]:
    """Return `num` slots with a worker process each. The calling thread must outlive them."""
    if not num:
        return []
    environment = spec.evaluation_environment
    step_seconds = (spec.supervision or Supervision()).step_timeout_seconds or TIMEOUT_SECONDS
    limits = Limits(step_seconds=step_seconds, start_seconds=find_start_seconds(spec), max_restarts=0, waits=False)
    first = find_evaluation_index(environment)
    seed = spec.seed if creation_seed is None else creation_seed
    return [RemoteSimulator(spec, limits, seed=seed + n, index=first + n, task_seed=seed) for n in range(num)]
