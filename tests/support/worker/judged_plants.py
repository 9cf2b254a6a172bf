"""Simulators and controllers on which a verdict could be false: other units, leaking states, hidden limits."""

from typing import ClassVar

import gymnasium
import numpy as np
from gymnasium.spaces import Box


class Room(gymnasium.Env):
    """Set the temperature that is wished for. The observation is that wish, which changes at every step."""

    observation_space = Box(-100, 100, (1,), np.float32)

    def __init__(self, wishes=(18, 24), bounds=(15, 30), steps=10, storms=False):
        self.wishes, self.steps, self.storms, self.day = wishes, steps, storms, 0
        self.action_space = Box(*bounds, (1,), np.float32)

    def draw(self):
        self.wish = self.np_random.uniform(*self.wishes, 1).astype(np.float32)
        return self.wish

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.time, self.day = 0, self.day + 1
        self.price = 100 if self.storms and self.day % 10 == 0 else 1
        return self.draw(), {}

    def step(self, action):
        self.time += 1
        reward = -self.price * abs(float(action[0] - self.wish[0]))
        return self.draw(), reward, False, self.time == self.steps, {}


def follow(observation, gain=1.0):
    return gain * observation


def cold_start(observation, env):
    """It asks for far too much during the first two thirds of an episode."""
    return observation + 1000 * (env.unwrapped.time < 2 * env.unwrapped.steps // 3)


def late_start(observation, env):
    """It idles for 25 steps."""
    return observation * (env.unwrapped.time >= 25)


class Leaky(gymnasium.Env):
    """Offset a hidden leak. The observation is the last error."""

    observation_space = Box(-2, 2, (1,), np.float32)
    action_space = Box(-1, 1, (1,), np.float32)

    def __init__(self, is_seeded=True):
        self.is_seeded = is_seeded

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        rng = self.np_random if self.is_seeded else np.random.default_rng()
        self.time, self.leak, self.error = 0, rng.uniform(-1, 1), 0.0
        return np.float32([0]), {}

    def step(self, action):
        self.time, self.error = self.time + 1, self.leak - float(action[0])
        return np.float32([self.error]), -abs(self.error), False, self.time == 10, {}


class Integral:
    """Its sum is shared by all instances, as a global variable is."""

    total: ClassVar[float] = 0.0

    def __init__(self, env, clears=False):
        self.plant, self.clears = env.unwrapped, clears

    def __call__(self, observation):
        Integral.total = 0.0 if self.clears and self.plant.time == 0 else Integral.total + self.plant.error
        return [Integral.total]


class Forgetful:
    """Its reset leaves the sum as it is."""

    def __init__(self, env):
        self.plant, self.total = env.unwrapped, 0.0

    def reset(self):
        pass

    def __call__(self, observation):
        self.total += self.plant.error
        return [self.total]


def oracle(observation, env):
    return [env.unwrapped.leak]


class Tank(gymnasium.Env):
    """Pump with action 1, and earn 1. The level then overshoots at the second of four steps."""

    observation_space, action_space = Box(0, 1, (1,), np.float32), gymnasium.spaces.Discrete(2)

    def __init__(self, rain=0.6, name="level", value=None, only_last=False):
        self.rain, self.name, self.value, self.only_last = rain, name, value, only_last

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.time, self.inflow = 0, self.np_random.uniform(0, self.rain)
        return np.float32([0]), {}

    def step(self, action):
        self.time += 1
        level = self.inflow + 0.5 * action * (self.time == 2)
        info = {self.name: float("nan") if self.value == "nan" else self.value or level, "pump": {"speed": action}}
        return np.float32([0]), float(action), False, self.time == 4, {} if self.only_last and self.time < 4 else info
