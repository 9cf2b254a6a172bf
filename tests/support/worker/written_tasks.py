"""Tasks on which 0.9.0 learned another task than the written one, or reported a false score."""

import gymnasium
import numpy as np
from gymnasium import spaces


class Task(gymnasium.Env):
    """Subclasses write `observe` and `play`."""

    observation_space, action_space = spaces.Box(0, 1, (1,)), spaces.Discrete(2)
    length = 10

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.age = 0
        return self.observe(), {}

    def observe(self):
        return np.float32([self.age / self.length])

    def step(self, action):
        reward = float(self.play(action))
        self.age += 1
        return self.observe(), reward, self.age == self.length, False, {}


class Orchard(Task):
    """Each day pays a random price. Pruning on the first costs 0.2, and adds 0.8 on each of the last 8 of 42."""

    observation_space, length = spaces.Box(0, 2, (11,)), 42

    def observe(self):
        self.price = self.np_random.uniform(0.5, 1.5)
        return np.float32([self.age == 0, self.age / self.length, self.price, *self.np_random.random(8)])

    def play(self, action):
        if self.age == 0:
            self.is_pruned = action == 1
        gain = -0.2 if self.age == 0 else 0.8 * (self.age >= 34)
        return self.price + self.np_random.uniform(-0.4, 0.4) + gain * self.is_pruned


class Patience(Task):
    """The first action earns 0.1 at once, or 1 after 60 steps."""

    observation_space, length = spaces.Box(0, 1, (2,)), 60

    def observe(self):
        return np.float32([self.age == 0, self.age / self.length])

    def play(self, action):
        if self.age == 0:
            self.waits = action == 1
        return self.age == self.length - 1 if self.waits else 0.1 * (self.age == 0)


class Inspection(Task):
    """Skipping it saves 1, and costs 3,000 once in 1,000 times. So each skip is worth -2."""

    length = 20

    def play(self, action):
        return action * (1 - 3000 * (self.np_random.random() < 0.001))


class Mixer(Task):
    """The dose should be 0.2 + 0.6 x the inflow. A constant one earns about -1.5."""

    action_space = spaces.Box(0, 2, (1,))

    def observe(self):
        self.inflow = self.np_random.random()
        return np.float32([self.inflow])

    def play(self, action):
        return -abs(action[0] - 0.2 - 0.6 * self.inflow)


class UnboundedMixer(Mixer):
    action_space = spaces.Box(-np.inf, np.inf, (1,))


class Gauge(Task):
    """Its space has whole numbers, and its level is a fraction."""

    observation_space = spaces.Box(0, 1, (1,), int)

    def observe(self):
        return self.np_random.random(1)

    def play(self, action):
        return action
