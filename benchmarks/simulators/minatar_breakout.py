"""MinAtar's Breakout (Young and Tian 2019, arXiv 1903.03176), a task with images of 10 x 10 x 4 that a CPU learns."""

from __future__ import annotations

from typing import Any

import gymnasium
import numpy as np
from gymnasium import wrappers
from gymnasium.envs.registration import EnvSpec


def make(game: str = "breakout") -> gymnasium.Env[Any, Any]:
    """Create Breakout or another game of MinAtar, with bytes in place of its Boolean planes."""
    kwargs = {"game": game, "use_minimal_action_set": True}
    made = gymnasium.make(EnvSpec("MinAtar", "minatar.gym:BaseEnv", max_episode_steps=1000, kwargs=kwargs))
    space = gymnasium.spaces.Box(0, 255, made.observation_space.shape, np.uint8)
    env: gymnasium.Env[Any, Any] = wrappers.TransformObservation(made, lambda planes: planes * np.uint8(255), space)
    return env


gymnasium.register("MinAtar-Breakout-v0", "minatar_breakout:make")
