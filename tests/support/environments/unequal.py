"""Environments whose simulators differ in speed, in task, or in the time at which a reward arrives."""

import time
from pathlib import Path

import gymnasium
import numpy as np
import torch
from gymnasium import spaces
from gymnasium.vector import AutoresetMode, SyncVectorEnv
from torch import nn


class Clock(gymnasium.Env):
    """Shows its index, its steps so far and its last action, and pays 100 * index + steps + level.

    Episodes last 3 + index steps, and end by a time limit in odd simulators. While the file `gate`-INDEX exists, a step
    does not end. The steps of simulators in `slow` take 5 ms.
    """

    observation_space = spaces.Box(-np.inf, np.inf, (3,), np.float32)
    action_space = spaces.Discrete(3)
    level = 0

    def __init__(self, simulator_index=0, gate=None, slow=()):
        self.index, self.gate, self.is_slow = simulator_index, gate, simulator_index in slow
        self.steps = 0

    def action_masks(self):
        return np.arange(3) != self.steps % 3

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.age = 0
        return np.array([self.index, self.steps, -self.np_random.uniform(1, 2)], np.float32), {}

    def step(self, action):
        while self.gate and Path(f"{self.gate}-{self.index}").exists():
            time.sleep(0.005)  # the test removes the file
        if self.is_slow:
            time.sleep(0.005)  # stands for its computation
        assert self.action_masks()[action]
        self.steps, self.age = self.steps + 1, self.age + 1
        ends, is_odd = self.age == 3 + self.index, self.index % 2 == 1
        observation = np.array([self.index, self.steps, action], np.float32)
        return observation, 100.0 * self.index + self.steps + self.level, ends and not is_odd, ends and is_odd, {}


class Scenes(gymnasium.Env):
    """A camera shows one of two scenes, each of which pays for its own action in episodes of four steps.

    Odd simulators have the second scene, which is much slower and pays 3 times `level` instead of 1.
    """

    observation_space = spaces.Dict(camera=spaces.Box(0, 255, (8, 8, 3), np.uint8), state=spaces.Box(0, 1, (1,)))
    action_space = spaces.Discrete(3)
    level = 1

    def __init__(self, simulator_index=0):
        self.scene = simulator_index % 2

    def _observe(self):
        camera = np.zeros((8, 8, 3), np.uint8)
        camera[..., self.scene] = 255
        return {"camera": camera, "state": np.array([self.age / 4], np.float32)}

    def action_masks(self):
        return np.array([True, True, False])

    def reset(self, *, seed=None, options=None):
        self.age = 0
        return self._observe(), {}

    def step(self, action):
        time.sleep(0.06 * self.scene)  # stands for its computation
        self.age += 1
        reward = float(action == self.scene) * (3 * self.level if self.scene else 1)
        return self._observe(), reward, False, self.age == 4, {"is_success": bool(self.scene)}


class DoublesLevel:
    """A callback that sets the level at every update."""

    def on_update(self, learner):
        learner.set_attr("level", 2)


class Aim(gymnasium.Env):
    """Shows x and pays 1 - |action - x|, ten times."""

    observation_space = action_space = spaces.Box(-1, 1, (1,))

    def _observe(self):
        self.x = self.np_random.uniform(-1, 1, 1).astype(np.float32)
        return self.x

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.age = 0
        return self._observe(), {}

    def step(self, action):
        reward, self.age = 1 - abs(float(action[0] - self.x[0])), self.age + 1
        return self._observe(), reward, self.age == 10, False, {}


class Loan(gymnasium.Env):
    """Action 1 on the first of `days` pays 1 and costs 3 on the last. Only the day is observed."""

    observation_space = spaces.Box(0, 1, (2,))
    action_space = spaces.Discrete(2)

    def __init__(self, days=30):
        self.days = days

    def _observe(self):
        return np.array([self.day == 0, self.day / self.days], np.float32)

    def reset(self, *, seed=None, options=None):
        self.day = self.loan = 0
        return self._observe(), {}

    def step(self, action):
        paid = int(action) if self.day == 0 else 0
        self.day, self.loan = self.day + 1, self.loan + paid
        is_over = self.day == self.days
        return self._observe(), paid - 3.0 * is_over * self.loan, is_over, False, {}


def make_loans(num_envs, days=30):
    """Return a batched `Loan` whose resets take a step."""
    return SyncVectorEnv([lambda: Loan(days)] * num_envs, autoreset_mode=AutoresetMode.NEXT_STEP)


class Forecaster(nn.Module):
    """A network for `Clock`, whose auxiliary loss is the error of a forecast of the steps in the next observation."""

    def __init__(self, space, result=None):
        super().__init__()
        self.trunk, self.forecast, self.result = nn.Linear(3, 8), nn.Linear(1, 1), result
        self.batches = []

    def forward(self, observations):
        return self.trunk(observations).tanh()

    def auxiliary_loss(self, transitions):
        self.batches.append(transitions)
        before, after = transitions.observations[:, 1:2], transitions.next_observations[:, 1:2]
        errors = (before + self.forecast(torch.zeros_like(before)) - after)[~transitions.ended].square()
        return {"vector": errors, "number": 0.5, None: errors.mean()}[self.result]
