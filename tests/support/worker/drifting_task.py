"""An environment whose task can change during training, by itself or through a callback."""

from __future__ import annotations

from typing import Any

import gymnasium
import numpy as np


class Wages(gymnasium.Env):
    """Each of two steps pays the `wage`, which rises to 3 after `raise_after` episodes without a seeded reset."""

    observation_space = gymnasium.spaces.Box(0.0, 1.0, (1,))
    action_space = gymnasium.spaces.Discrete(2)

    def __init__(self, wage: float = 1, raise_after: int = 10**9) -> None:
        self.wage, self.raise_after, self.episodes = wage, raise_after, 0

    def reset(self, *, seed: Any = None, options: Any = None) -> Any:
        self.time, self.episodes = 0, self.episodes + 1 if seed is None else 0
        return np.zeros(1, np.float32), {}

    def step(self, action: Any) -> Any:
        self.time += 1
        wage = 3 if self.episodes >= self.raise_after else self.wage
        return np.zeros(1, np.float32), wage, self.time == 2, False, {}


class Promoter:
    def on_start(self, learner: Any) -> None:
        learner.set_attr("wage", 3)


class Reader:
    def on_update(self, learner: Any) -> None:
        learner.log("episodes", max(learner.get_attr("episodes")))
