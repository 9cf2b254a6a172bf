"""Independent simulators in virtual time, for tests and for studying the effects of timing."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from gala_worker.environments.base import Transition


class VirtualSimulators:
    """Stands for `PooledSimulators` in a collector. Observations must be float32 vectors.

    Each Gymnasium environment adds the time that its steps and resets should take to its attribute `owed_seconds`.
    """

    max_episode_steps = None

    def __init__(self, environments: Sequence[Any], now: Callable[[], float], sleep: Callable[[float], object]) -> None:
        """`now` and `sleep` are those of the virtual clock, in seconds."""
        self._environments, self._now, self._sleep = environments, now, sleep
        self.num_simulators = len(environments)
        self.observation_space, self.action_space = environments[0].observation_space, environments[0].action_space
        self._results: list[Any] = [None] * len(environments)
        self._ends, self._idle = np.zeros(len(environments)), np.arange(len(environments))

    def reset(self, seed: int) -> Any:
        """Start new episodes, and return their observations [B, D]."""
        return np.array([each.reset(seed=seed + index)[0] for index, each in enumerate(self._environments)])

    def send(self, actions: Any) -> None:
        """Start a step of the simulators that were last received or reset."""
        for index, action in zip(self._idle.tolist(), actions, strict=True):
            environment = self._environments[index]
            last, reward, terminated, truncated, _ = environment.step(action)
            observation = environment.reset()[0] if terminated or truncated else last
            self._results[index] = observation, np.float32(reward), terminated, truncated and not terminated, last
            self._ends[index], environment.owed_seconds = self._now() + environment.owed_seconds, 0.0

    def receive(self, seconds: float) -> tuple[Any, Transition]:
        """Wait for the next step to end. Return the simulators whose step has ended by then, and the results."""
        return self._wait(float(self._ends.min()))

    def step(self, actions: Any) -> Transition:
        """Step all simulators in lockstep."""
        self.send(actions)
        return self._wait(float(self._ends.max()))[1]

    def close(self) -> None:
        """Close the environments."""
        for environment in self._environments:
            environment.close()

    def _wait(self, until: float) -> tuple[Any, Transition]:
        self._sleep(max(0.0, until - self._now()))
        self._idle = np.flatnonzero(self._ends <= max(until, self._now()))
        results = map(np.array, zip(*(self._results[index] for index in self._idle), strict=True))
        observations, rewards, terminated, truncated, last = results
        flags = terminated, truncated, np.ones_like(terminated), terminated | truncated
        return self._idle, Transition(observations, rewards, *flags, True, last[truncated])
