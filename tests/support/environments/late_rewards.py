"""Tasks for a batch that several learners, or several agents, share."""

import gymnasium
import numpy as np
from gymnasium import spaces
from pettingzoo import ParallelEnv


class Sow(gymnasium.Env):
    """The first action earns `early` at once, or `late` at the episode's last step. No later observation shows it."""

    observation_space = spaces.Box(0, 1, (2,))

    def __init__(self, length=32, continuous=False, cost=0.0, early=0.3, late=1.0):
        self.cost, self.early, self.late = cost, early, late
        self.length, self.action_space = length, spaces.Box(-1, 1, (1,)) if continuous else spaces.Discrete(2)

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.age = 0
        return np.float32([1, 0]), {}

    def step(self, action):
        self.age += 1
        if self.age == 1:
            self.waits = np.ravel(action)[0] > 0
        is_over = self.age == self.length
        reward = self.late * is_over if self.waits else self.early * (self.age == 1)
        return np.float32([0, self.age / self.length]), reward - self.cost, is_over, False, {}


class BusySow(Sow):
    """Other rewards, which no action changes, hide the late one: a ramp, and noise."""

    def __init__(self, ramp=0.0, noise=0.0, **options):
        super().__init__(**options)
        self.ramp, self.noise = ramp, noise

    def step(self, action):
        observation, reward, *rest = super().step(action)
        other = self.ramp * (2 * self.age / self.length - 1) + self.noise * self.np_random.normal()
        return observation, reward + other, *rest


class Crowd(ParallelEnv):
    """`alive` of the `possible` agents play for four moves."""

    metadata = {"name": "crowd"}  # noqa: RUF012

    def __init__(self, possible, alive):
        self.possible_agents, self.alive = [f"a{index}" for index in range(possible)], alive

    def observation_space(self, agent):
        return spaces.Box(0, 1, (1,))

    def action_space(self, agent):
        return spaces.Discrete(2)

    def reset(self, seed=None, options=None):
        self.agents, self.age = self.possible_agents[: self.alive], 0
        return self.give(np.float32([0])), self.give({})

    def step(self, actions):
        self.age += 1
        rewards = {agent: float(action) for agent, action in actions.items()}
        results = self.give(np.float32([0])), rewards, self.give(self.age == 4), self.give(False), self.give({})
        self.agents = self.agents if self.age < 4 else []
        return results

    def give(self, value):
        return dict.fromkeys(self.agents, value)
