"""A simulator of which a process can have only one open, as EPA SWMM."""

import gymnasium
import numpy as np


class Plant(gymnasium.Env):
    observation_space = action_space = gymnasium.spaces.Box(0, 1, (1,), np.float32)
    owner = None

    def __init__(self, opens_at_once=False):
        if opens_at_once:
            self.open()

    def open(self):
        if Plant.owner not in (None, self):
            raise RuntimeError("a simulation is already open in this process")
        Plant.owner = self

    def reset(self, *, seed=None, options=None):
        self.open()
        return np.float32([0]), {}

    def step(self, action):
        return np.float32([0]), 1.0, True, False, {}

    def close(self):
        Plant.owner = None
