"""`late_reward:LateReward-v0`, a task whose observations do not announce its large reward."""

from __future__ import annotations

from typing import Any, Final

import gymnasium
import numpy as np

LENGTH: Final = 40
EARLY, LATE = 0.02, 1.0


class LateReward(gymnasium.Env[Any, Any]):
    """The first action is paid `EARLY` at once if it is 0, and otherwise `LATE` at the episode's end."""

    def __init__(self) -> None:
        self.observation_space = gymnasium.spaces.Box(0, 1, (2,), np.float32)
        self.action_space = gymnasium.spaces.Discrete(2)
        self._steps, self._waits = 0, False

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        """Begin an episode."""
        super().reset(seed=seed)
        self._steps = 0
        return np.array([1, 0], np.float32), {}

    def step(self, action: Any) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        """Only the first action has an effect."""
        self._steps += 1
        if self._steps == 1:
            self._waits = bool(action)
        reward = LATE * (self._steps == LENGTH) if self._waits else EARLY * (self._steps == 1)
        return np.array([0, self._steps / LENGTH], np.float32), reward, self._steps == LENGTH, False, {}


gymnasium.register("LateReward-v0", LateReward)
