"""Simulators that seed a generator of their own from a global one when they are created, and ignore `reset`'s seed."""

import os
import random

import gymnasium
import numpy as np
import torch
from gymnasium.vector import AutoresetMode, SyncVectorEnv

DRAWS = {
    "python": lambda: random.getrandbits(31),
    "numpy": lambda: int(np.random.randint(2**31)),
    "torch": lambda: int(torch.randint(2**31, ())),
}


class Lottery(gymnasium.Env):
    """Pays a random number in its one step. After `lasts` episodes it raises an error, or kills its process."""

    observation_space = gymnasium.spaces.Box(0, 1, (1,))
    action_space = gymnasium.spaces.Discrete(2)

    def __init__(self, source="python", lasts=-1, dies=False):
        self.server, self.lasts, self.dies = random.Random(DRAWS[source]()), lasts, dies

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        return np.zeros(1, np.float32), {}

    def step(self, action):
        if self.lasts == 0:
            if self.dies:
                os._exit(1)
            raise RuntimeError("the server has died")
        self.lasts -= 1
        return np.zeros(1, np.float32), self.draw(), True, False, {}

    def draw(self):
        return self.server.random()


class Unlucky(Lottery):
    """Fails in place of paying less than 0.3, so one seed in three fails in its first episode."""

    def step(self, action):
        step = super().step(action)
        if step[1] < 0.3:
            raise RuntimeError("the server has died")
        return step


class Repeatable(Lottery):
    """Takes its numbers from the seed of `reset`, as it should."""

    def __init__(self, dense_simulator_index):
        super().__init__()

    def draw(self):
        return self.np_random.random() + random.random()


def client(dense_simulator_index, **options):
    return Lottery(**options)


def local_client(local_simulator_index):
    return Lottery()


def scene(num_envs, dense_simulator_index):
    return SyncVectorEnv([Lottery] * num_envs, autoreset_mode=AutoresetMode.SAME_STEP)
