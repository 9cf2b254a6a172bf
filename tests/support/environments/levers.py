"""A custom environment that is learned quickly: one of two levers pays.

Like `slow_pole` it mostly sleeps, so it uses little CPU.
"""

import os
import time
from typing import Any

import gymnasium
import numpy as np
from gymnasium import spaces

STEP_SECONDS = float(os.environ.get("STEP_SECONDS", "0.001"))
STEPS_PER_SLEEP = int(os.environ.get("STEPS_PER_SLEEP", "1"))
EPISODE = 16
"""The episode length, which is also the optimal return. A random policy gets half of it."""


class Levers(gymnasium.Env[Any, Any]):
    """A two-armed bandit with a constant observation."""

    observation_space = spaces.Box(0, 1, (1,), np.float32)
    action_space = spaces.Discrete(2)
    num_steps = 0

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        return np.ones(1, np.float32), {}

    def step(self, action: Any) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        self.num_steps += 1
        if self.num_steps % STEPS_PER_SLEEP == 0:
            time.sleep(STEPS_PER_SLEEP * STEP_SECONDS)
        return np.ones(1, np.float32), float(action), False, False, {}


gymnasium.register("Levers-v0", Levers, max_episode_steps=EPISODE)
