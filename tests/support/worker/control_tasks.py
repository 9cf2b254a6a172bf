"""Small control tasks with the rewards and units of real simulators."""

import itertools

import gymnasium
import numpy as np
from gymnasium.spaces import Box


class Follow(gymnasium.Env):
    """The best action is 0.6 times the observation. The best return is 10, and random actions get about 3.5."""

    observation_space = action_space = Box(-1, 1, (1,))
    length = 10

    def draw(self):
        self.x = self.np_random.uniform(-1, 1)
        return np.float32([self.x])

    def reward(self, action):
        return 1 - abs(action - 0.6 * self.x)

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.age = 0
        return self.draw(), {}

    def step(self, action):
        self.age += 1
        reward = self.reward(float(action[0]))
        return self.draw(), reward, self.age == self.length == 1, self.age == self.length, {}


class Valve(Follow):
    """An opening above 0.9 trips the plant. The best return is 0, and the action 0 gets -0.25."""

    length = 1

    def __init__(self, penalty):
        self.penalty = penalty

    def reward(self, action):
        return -self.penalty if action > 0.9 else -abs(action - 0.5 * self.x)


class Limit(Follow):
    """More throughput is better up to 30, where the return is 10."""

    action_space = Box(0, 100, (1,))

    def reward(self, action):
        return action / 30 if action <= 30 else -1.0


class Cliff(Follow):
    """A load earns its size, and above 0.5 the solver diverges."""

    length = 1

    def reward(self, action):
        return action if action <= 0.5 else -1e40


class Heater(Follow):
    """The reward is the power in MW, of at most 20."""

    action_space, length = Box(0, 2e7, (1,)), 1

    def reward(self, action):
        return action / 1e6


class Plasma(Follow):
    """The best action follows from a density of 1e20 to 3e20. The best return is 0, and a blind policy gets -0.5."""

    observation_space, length = Box(0, np.inf, (2,), np.float64), 1

    def draw(self):
        return np.array([(2 + float(super().draw()[0])) * 1e20, self.np_random.uniform(5, 15)])

    def reward(self, action):
        return -abs(action - self.x)


class DivergedEpisode(Follow):
    """The first simulator's 20th episode has the rewards -5, -25, ... -1e7, whatever the actions."""

    def __init__(self, dense_simulator_index=0):
        self.steps = itertools.count(-190) if dense_simulator_index == 0 else itertools.repeat(-1)

    def reward(self, action):
        return -(5.0**self.age) if 0 <= next(self.steps) < 10 else super().reward(action)


class DivergedSteps(Follow):
    """From the 600th step of all simulators on, the rewards are the given ones, once. Reset `steps` before a run."""

    steps = itertools.count(-600)

    def __init__(self, rewards=(-1e4, -1e5, -1e6, -1e7, -1e8)):
        self.rewards = dict(enumerate(rewards))

    def reward(self, action):
        return self.rewards.get(next(DivergedSteps.steps), super().reward(action))


class Pipe(gymnasium.Env):
    """A dose is ordered in the first step, and is judged in the third. The best return is 1, and 0 gets about 0.2."""

    observation_space, action_space = Box(-1, 2, (2,)), Box(-1, 1, (1,))

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.need, self.doses = self.np_random.uniform(-0.8, 0.8), []
        return np.float32([self.need, 0]), {}

    def step(self, action):
        self.doses.append(float(action[0]))
        is_last = len(self.doses) == 3
        reward = 1 - 2 * abs(self.doses[0] - self.need) if is_last else 0.0
        return np.float32([self.need, min(len(self.doses), 2)]), reward, is_last, False, {}
