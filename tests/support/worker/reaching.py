"""A task with ManiSkill's conventions: a positive reward at every step, and `info["success"]` at the goal."""

from __future__ import annotations

from typing import Any, ClassVar

import numpy as np
from gymnasium import spaces
from gymnasium.vector import AutoresetMode, VectorEnv


class Reach(VectorEnv):
    """Walk to cell 3 within 12 steps. A step pays 0.5 to 0.7 before the goal, and 1 at it."""

    metadata: ClassVar = {"autoreset_mode": AutoresetMode.SAME_STEP}
    single_observation_space = spaces.Box(0.0, 3.0, (1,))
    single_action_space = spaces.Discrete(2)

    def __init__(self, num_envs: int, ignore_terminations: bool = False) -> None:
        self.num_envs, self.ends = num_envs, not ignore_terminations

    def reset(self, *, seed: Any = None, options: Any = None) -> Any:
        self.cells, self.time = np.zeros(self.num_envs, np.float32), np.zeros(self.num_envs, int)
        return self.cells[:, None].copy(), {}

    def step(self, actions: np.ndarray) -> Any:
        last, time = np.clip(self.cells + 2 * actions - 1, 0, 3).astype(np.float32), self.time + 1
        success = last == 3
        terminated, truncated = success & self.ends, time == 12
        self.cells, self.time = (np.where(terminated | truncated, 0, each) for each in (last, time))
        infos = {"success": self.cells == 3, "final_info": {"success": success}, "final_observation": last[:, None]}
        return self.cells[:, None], np.where(success, 1.0, 0.5 + last / 10), terminated, truncated, infos
