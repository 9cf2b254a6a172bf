"""Spaces and networks of every kind for GALA-SAC, and a learner that makes a few gradient steps with them."""

import gymnasium
import numpy as np
from gymnasium import spaces
from torch import nn

import network_cases
from gala.spec.learning import FIRST_STEPS

VECTOR = spaces.Box(-1, 1, (3,))
LARGE, SMALL = (spaces.Box(0, 255, (size, size, 3), np.uint8) for size in (36, 8))
OBSERVATIONS = {
    "vector": VECTOR,
    "large": LARGE,
    "small": SMALL,
    "depth": spaces.Box(0, 50, (36, 36, 1)),
    "dict": spaces.Dict(speed=VECTOR, gear=spaces.Discrete(3)),
    "packed": spaces.Dict(speed=VECTOR, camera=LARGE),
}
ACTIONS = {
    "box": spaces.Box(np.float32([-2, 10]), np.float32([2, 11])),
    "wider": spaces.Box(np.float32([-4, 10]), np.float32([4, 11])),
    "scalar": spaces.Box(0, 5000, (), np.float64),
    "integer": spaces.Box(-3, 9, (2, 2), np.int32),
    "parts": spaces.Dict(
        arm=spaces.Tuple([VECTOR, spaces.Box(5, 6, (), np.float64)]), grip=spaces.Box(0, 4, (1,), int)
    ),
    "discrete": spaces.Discrete(2),
    "mixed": spaces.Dict(arm=VECTOR, gear=spaces.Discrete(2)),
    "unbounded": spaces.Box(np.float32([-1, -1]), np.float32([1, np.inf])),
}
STEPS = FIRST_STEPS + 32


class Task(gymnasium.Env):
    """Random observations and rewards. It refuses an action outside its space, and episodes end in both ways."""

    def __init__(self, observations="vector", actions="box"):
        self.observation_space, self.action_space = OBSERVATIONS[observations], ACTIONS[actions]

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.time = 0
        if seed is not None:
            self.observation_space.seed(seed)
        return self.observation_space.sample(), {}

    def step(self, action):
        assert action in self.action_space, action
        self.time += 1
        reward = self.np_random.random()
        return self.observation_space.sample(), reward, reward > 0.9, self.time == 6, {}


class Raw(nn.Linear):
    """Reads a raw Dict, and changes its input."""

    def __init__(self, space):
        super().__init__(3, 8)

    def forward(self, inputs):
        return super().forward(inputs["speed"].mul_(2)) + inputs["gear"].reshape(-1, 1)


def normalised(space):
    """Trains the scale and the shift of a BatchNorm layer."""
    return nn.Sequential(nn.Linear(space.shape[0], 8), nn.BatchNorm1d(8).eval(), nn.ReLU())


def noisy(space):
    return nn.Sequential(nn.Linear(space.shape[0], 8), nn.Dropout())


class Bonus:
    """Adds the first entry of the next observation to the rewards, and counts the calls of the other hooks."""

    def on_rollout(self, learner):
        calls.append("rollout")

    def on_update(self, learner):
        calls.append(learner.steps)

    def training_rewards(self, learner, transitions, rewards):
        return rewards + transitions.real_next_observations[:, 0]


calls = []


def make_fields(observations="vector", actions="box", **spec):
    """Return a spec with four gradient steps."""
    kwargs = {"observations": observations, "actions": actions}
    return {
        "algorithm": "GALA-SAC",
        "environment": {"id": f"{__name__}:Task", "simulators": 16, "kwargs": kwargs},
        "totalSteps": STEPS,
        "hyperparameters": {"gradientStepsPerStep": 0.125, "minibatchSteps": 8, "rolloutLength": 4},
        "evaluation": {"everySteps": None, "episodes": 2},
    } | spec


def train(folder, *names, **spec):
    """Run a real learner in this process on the spaces with these names; see `network_cases.train`."""
    return network_cases.train(folder, "", **make_fields(*names, **spec))
