"""A task with two equally good policies, whose average is the worst one."""

import gymnasium
import numpy as np


class Forks(gymnasium.Env):
    """At each of 8 obstacles, steering hard to either side earns 1, and driving straight on 0. Best return: 16."""

    observation_space = gymnasium.spaces.Box(0, 1, (8,), np.float32)
    action_space = gymnasium.spaces.Box(-1, 1, (1,), np.float32)

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.steps = 0
        return np.eye(8, dtype=np.float32)[0], {}

    def step(self, action):
        self.steps += 1
        return np.eye(8, dtype=np.float32)[self.steps % 8], min(1.0, float(action[0]) ** 2), self.steps == 16, False, {}
