"""A goal task in the convention of Gymnasium-Robotics: a planar arm must bring its hand to a point.

    gala run examples/goals.yaml

The reward is 0 at the goal and -1 elsewhere, so a random policy hardly ever learns which way is better. Hindsight
replay treats the points that the hand did reach as goals too. It asks `compute_reward` for their rewards.
"""

from __future__ import annotations

from typing import Any

import gymnasium
import numpy as np
from gymnasium import spaces

JOINTS = 3
TURN = 0.2
"""The largest turn of a joint in one step, in radians."""


def find_hand(angles: Any) -> Any:
    """Return the position [2] of the hand of an arm of length 1, for the angles [JOINTS] between its links."""
    directions = np.cumsum(angles)
    return np.array([np.cos(directions).mean(), np.sin(directions).mean()], np.float32)


class Arm(gymnasium.Env[Any, Any]):
    """Each action turns the joints. Only `desired_goal` tells the goal, so that hindsight can replace it."""

    observation_space = spaces.Dict(
        observation=spaces.Box(-np.pi, np.pi, (JOINTS,)),
        achieved_goal=spaces.Box(-1, 1, (2,)),
        desired_goal=spaces.Box(-1, 1, (2,)),
    )
    action_space = spaces.Box(-1, 1, (JOINTS,))

    def __init__(self, tolerance: float = 0.04) -> None:
        self.tolerance = tolerance

    def compute_reward(self, achieved_goal: Any, desired_goal: Any, info: Any) -> Any:
        """Return the reward for one pair of goals, or for a batch. It depends on nothing else."""
        return (np.linalg.norm(achieved_goal - desired_goal, axis=-1) < self.tolerance) - 1.0

    def reset(self, *, seed: int | None = None, options: Any = None) -> Any:
        super().reset(seed=seed)
        self.angles, wanted = self.np_random.uniform(-1, 1, (2, JOINTS))
        self.goal = find_hand(wanted)
        return self.observe(), {}

    def step(self, action: Any) -> Any:
        self.angles = np.clip(self.angles + TURN * action, -1.5, 1.5)
        observation = self.observe()
        reward = float(self.compute_reward(observation["achieved_goal"], self.goal, {}))
        return observation, reward, False, False, {"is_success": reward == 0}

    def observe(self) -> dict[str, Any]:
        return {"observation": self.angles, "achieved_goal": find_hand(self.angles), "desired_goal": self.goal}
