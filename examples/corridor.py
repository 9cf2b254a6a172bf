"""A custom environment to copy and change: walk to the right end of a corridor.

Run it with `gala run examples/custom.yaml`. It needs no registration. See docs/reference/environments.md.
"""

import gymnasium as gym
import numpy as np


class Corridor(gym.Env):
    """Each step costs 0.1, and reaching the last cell pays 1 and ends the episode."""

    def __init__(self, length=8):
        self.length = length
        self.observation_space = gym.spaces.Box(0.0, 1.0, shape=(1,), dtype=np.float32)  # the position
        self.action_space = gym.spaces.Discrete(2)  # left, right

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)  # seeds self.np_random
        self.position = int(self.np_random.integers(2))
        return self.observe(), {}

    def step(self, action):
        self.position = max(0, self.position + (1 if action == 1 else -1))
        terminated = self.position == self.length - 1
        reward = 1.0 if terminated else -0.1
        truncated = False  # max_episode_steps in the run's kwargs sets a time limit
        return self.observe(), reward, terminated, truncated, {"is_success": terminated}

    def observe(self):
        return np.array([self.position / (self.length - 1)], dtype=np.float32)
