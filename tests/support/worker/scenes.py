"""Batched environments whose simulators differ in their tasks or their clocks, as robots' scenes do."""

from __future__ import annotations

from typing import Any, ClassVar

import numpy as np
from gymnasium import spaces
from gymnasium.vector import AutoresetMode, VectorEnv


class Course(VectorEnv):
    """Every step pays 1, whatever the action, until a time limit of `length` steps.

    Args:
        staggers: start the clocks at random times whenever all simulators are reset together.
        terrain: the simulators that earn nothing and fail: the last quarter (`blocks`), or 4 of each 16 (`cycles`).
        fall_rate: the probability that a step terminates the episode.
        max_size: the largest scene that fits into memory.
        bad_seed: the seed after which the first step fails.
    """

    metadata: ClassVar = {"autoreset_mode": AutoresetMode.SAME_STEP}
    single_observation_space = spaces.Box(0.0, 1.0, (1,))
    single_action_space = spaces.Discrete(2)

    def __init__(
        self,
        num_envs: int,
        length: int = 20,
        staggers: bool = False,
        terrain: str = "",
        fall_rate: float = 0.0,
        max_size: int = 2**20,
        bad_seed: int = -1,
    ) -> None:
        if num_envs > max_size:
            raise MemoryError("out of memory")
        self.num_envs, self.length, self.staggers = num_envs, length, staggers
        self.fall_rate, self.bad_seed = fall_rate, bad_seed
        index = np.arange(num_envs)
        self.is_open = {"": index >= 0, "blocks": index < 0.75 * num_envs, "cycles": index % 16 < 12}[terrain]
        self.shown = np.zeros((num_envs, 1), np.float32)

    def restart(self, which: Any) -> None:
        self.time[which] = 0
        if self.staggers and which.all():
            self.time = self.np_random.integers(self.length, size=self.num_envs)

    def reset(self, *, seed: Any = None, options: Any = None) -> Any:
        super().reset(seed=seed)
        self.time = np.zeros(self.num_envs, int)
        self.restart(self.time == 0)
        return self.shown, {}

    def step(self, actions: Any) -> Any:
        if self.np_random_seed == self.bad_seed:
            raise RuntimeError("the physics diverged")
        self.time += 1
        fell, is_late = self.np_random.random(self.num_envs) < self.fall_rate, self.time >= self.length
        self.restart(fell | is_late)
        return self.shown, self.is_open * 1.0, fell, is_late, {"final_obs": self.shown, "is_success": self.is_open}
