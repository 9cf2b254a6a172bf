"""Crafter (Hafner 2021, arXiv 2109.06780) as a Gymnasium environment, for `real_simulator`."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import crafter
import gymnasium as gym
import numpy as np


class Crafter(gym.Env):
    """Appends the Unix time of each step to `folder`/steps, and each return to `folder`/episodes."""

    observation_space = gym.spaces.Box(0, 255, (64, 64, 3), np.uint8)
    action_space = gym.spaces.Discrete(17)

    def __init__(self, folder: str, simulator_seed: int = 0) -> None:
        self._game, self._folder = crafter.Env(seed=simulator_seed), Path(folder)
        self._return = 0.0

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        self._return = 0.0
        return self._game.reset(), {}

    def step(self, action: Any) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        observation, reward, is_over, info = self._game.step(int(action))
        self._return += reward
        self._append("steps", f"{time.time():.3f}")
        if is_over:
            self._append("episodes", f"{time.time():.3f} {self._return:.1f}")
        is_dead = is_over and info["discount"] == 0
        return observation, float(reward), is_dead, is_over and not is_dead, {}

    def _append(self, name: str, line: str) -> None:
        with (self._folder / name).open("a") as stream:
            print(line, file=stream)
