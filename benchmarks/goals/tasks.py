"""The goal tasks, and the checks of a policy during its training."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, Final, NamedTuple

import gymnasium as gym
import numpy as np
from control.scenarios import FIRST_TRAINING_SCENARIO

THRESHOLDS: Final = (0.5, 0.9)
"""The success rates whose steps are reported. A training ends at the last."""


class Task(NamedTuple):
    """An environment, and the sizes of a run."""

    id: str
    limit: int
    """The most steps of a training."""
    check_steps: int
    """The steps from one check to the next."""
    episodes: int
    """The episodes of a check."""


TASKS: Final = {
    "reach": Task("gymnasium_robotics:FetchReach-v4", 5000, 100, 20),
    "push": Task("panda_gym:PandaPush-v3", 50_000, 2000, 30),
}


class Training(gym.Wrapper[Any, Any, Any, Any]):
    """Seeds every episode, and never as a check does. After a reset without a seed, panda-gym forgets the last one."""

    def __init__(self, task: str) -> None:
        super().__init__(gym.make(TASKS[task].id))
        self._scenarios = np.random.default_rng()

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        if seed is not None:
            self._scenarios = np.random.default_rng(seed)
        return super().reset(seed=int(self._scenarios.integers(FIRST_TRAINING_SCENARIO, 2**31)))


class Checks:
    """Plays the episodes with the seeds 0, 1, ... in a simulator of its own. Create it just before the first step."""

    def __init__(self, task: str) -> None:
        self._task, self._env = TASKS[task], gym.make(TASKS[task].id)
        self._rates: list[tuple[int, float]] = []
        self._cpu_seconds, self._resumed = 0.0, time.process_time()

    @property
    def is_solved(self) -> bool:
        """Whether the last check reached the last threshold."""
        return bool(self._rates) and self._rates[-1][1] >= THRESHOLDS[-1]

    @property
    def result(self) -> dict[str, Any]:
        """The `checks` (steps, success rate), and this process's `cpu_seconds` until the last, without theirs."""
        return {"checks": self._rates, "cpu_seconds": round(self._cpu_seconds, 1)}

    def is_due(self, steps: int) -> bool:
        """Return whether `steps` has passed a multiple of the task's `check_steps` since the last check."""
        last = self._rates[-1][0] if self._rates else 0
        return not self.is_solved and steps // self._task.check_steps > last // self._task.check_steps

    def make(self, steps: int, predict: Callable[[Any], Any]) -> None:
        """Record the share of episodes whose last step is a success. `predict` returns an action and a state."""
        self._cpu_seconds += time.process_time() - self._resumed
        successes = 0
        for seed in range(self._task.episodes):
            (observation, info), is_over = self._env.reset(seed=seed), False
            while not is_over:
                observation, _, terminated, truncated, info = self._env.step(predict(observation)[0])
                is_over = terminated or truncated
            successes += bool(info["is_success"])
        self._rates.append((steps, round(successes / self._task.episodes, 3)))
        print(f"{steps:,} steps: {self._rates[-1][1]:.0%}", flush=True)
        self._resumed = time.process_time()
