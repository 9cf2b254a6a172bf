"""MinAtar's Breakout (Young and Tian 2019, arXiv 1903.03176), a task with images of 10 x 10 x 4 that a CPU learns."""

from __future__ import annotations

from typing import Any

import gymnasium
import numpy as np
from gymnasium import wrappers
from gymnasium.envs.registration import EnvSpec


def make() -> gymnasium.Env[Any, Any]:
    """Create the game, with bytes in place of its Boolean planes."""
    kwargs = {"game": "breakout", "use_minimal_action_set": True}
    game = gymnasium.make(EnvSpec("MinAtar", "minatar.gym:BaseEnv", max_episode_steps=1000, kwargs=kwargs))
    space = gymnasium.spaces.Box(0, 255, game.observation_space.shape, np.uint8)
    return wrappers.TransformObservation(game, lambda planes: planes * np.uint8(255), space)


gymnasium.register("MinAtar-Breakout-v0", "minatar_breakout:make")
