"""One simulator in a worker process, for an evaluation. Several of them play side by side, each on its own thread."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, Self

import gymnasium
import numpy.typing as npt

from gala.spec import RunSpec
from gala_worker.environments.base import Episode, Flags, Observations, Transition, WithoutAttributes
from gala_worker.environments.creation.registry import with_simulator_seed, with_task
from gala_worker.environments.pool.process import EncodedRequest, Limits
from gala_worker.environments.pool.supervisor import PoolSupervisor
from gala_worker.environments.pool.worker import create, encode
from gala_worker.environments.vector import VectorSimulators


class RemoteSimulator(WithoutAttributes):
    """Implements `Simulators`, once it is open. After an error of `SimulatorProcess`, `reset` makes a new simulator."""

    def __init__(self, spec: RunSpec, limits: Limits, *, seed: int, index: int, task_seed: int | None = None) -> None:
        """Prepare a process for the simulator with this `simulator_index`. The calling thread must outlive it.

        A task is created with `task_seed`, by default `spec.seed`, plus its dense index.
        """
        self._task_seed = spec.seed if task_seed is None else task_seed
        environment, raw = spec.evaluation_environment, spec.policy.needs_raw_rows
        self._spec, self._environment, self._raw = spec, environment, raw
        self._make = partial(create, import_seed=spec.seed, num=1, first_index=index, raw=raw)
        self.supervisor = PoolSupervisor(limits, threads=environment.threads_per_process)
        self._process = self.supervisor.add(range(index, index + 1), partial(self._make, environment), seed)
        self._episodes: list[Episode] = []
        self.waiting: Callable[[], AbstractContextManager[object]] = nullcontext
        """Returns the context in which it waits for its process."""

    def open(self, task: int | None, *, simulator_seed: int | None = None) -> Self:
        """Create the simulator, with the dense index `task` and this `simulator_seed`, unless it exists already."""
        spec = with_simulator_seed(self._spec if task is None else with_task(self._spec, task), simulator_seed)
        if (environment := spec.evaluation_environment) != self._environment:
            self.stop()
            self._environment = environment
            self._process.make = partial(self._make, environment)
        if task is not None:  # tasks of different pods have the same kwargs if they take only the local index
            self._process.first_seed = self._task_seed + task
            self._process.simulators = range(task, task + 1)  # its name in messages
        self._process.start()
        self._wait()
        description = self._process.description
        adapter = description.make_adapter(environment, raw=self._raw)
        self.observation_space: gymnasium.Space[Any] = adapter.observation_space
        self.action_space = adapter.action_space
        self.environment_action_space = description.environment_action_space
        self.num_simulators, self.num_agents = description.num_simulators, description.num_agents
        self.max_episode_steps = description.max_episode_steps
        return self

    def reset(self, seed: int) -> Observations:
        """See `Simulators.reset`."""
        self._process.reset(seed)
        self._wait()
        assert self._process.first is not None
        return self._process.first.observations

    def may_use_torch_seed(self, seed: int) -> bool:
        """See `VectorSimulators.may_use_torch_seed`."""
        return self.apply_to_one(VectorSimulators.may_use_torch_seed, seed)

    def apply_to_one[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Return `function(simulators, *arguments)`, which is called in the simulator's process."""
        self._process.submit(EncodedRequest("apply", encode("apply", function, *arguments)))
        self._wait()
        result: T = self._process.result
        return result

    def step(self, actions: npt.NDArray[Any] | None, controlled: Flags | None = None) -> Transition:
        """See `VectorSimulators.step`."""
        self._process.submit(EncodedRequest("play", encode("play", actions, controlled)))
        self._wait()
        result: tuple[Transition, list[Episode]] = self._process.result
        step, episodes = result
        self._episodes += episodes
        return step

    def dismiss(self, which: Flags) -> None:
        """Do nothing: its caller stops stepping it."""

    def pop_episodes(self) -> list[Episode]:
        """Return the episodes that ended since the last call."""
        episodes, self._episodes = self._episodes, []
        return episodes

    def stop(self) -> None:
        """Close the simulator. `open` makes a new one."""
        with self.waiting():
            self._process.begin_stop()
            self._process.finish_stop(time.monotonic())

    def skip_seeds(self, count: int) -> None:
        """See `SimulatorProcess.skip_seeds`."""
        self._process.skip_seeds(count)

    def close(self) -> None:
        """See `Simulators.close`."""
        self.supervisor.close()

    def _wait(self) -> None:
        with self.waiting():
            self.supervisor.wait_until_idle()
