"""Tasks and hooks of a new user."""

import gymnasium
import numpy as np
from gymnasium import spaces
from torch import nn


class Doors(gymnasium.Env):
    """Two doors end the episode, and the second leads to the goal. The reward is only the score."""

    observation_space = spaces.Box(0, 1, (2,))
    action_space = spaces.Discrete(2)

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        return np.array([0, self.np_random.random()], np.float32), {}

    def step(self, action):
        return np.array([action, 0.5], np.float32), float(action), True, False, {}


class Detector:
    """Pays for seeing the goal. The second door is heavy."""

    def training_rewards(self, learner, transitions, rewards):
        return (transitions.real_next_observations[:, 0] > 0.5).float() - 0.1 * transitions.actions


class BlindDetector:
    def training_rewards(self, learner, transitions, rewards):
        return (transitions.next_observations[:, 0] > 0.5).float() - 0.1 * transitions.actions


class WholeRollouts:
    """Assumes rollouts of 64 steps of 4 simulators."""

    def training_rewards(self, learner, transitions, rewards):
        return rewards.reshape(64, 4).reshape(-1)


class Walker(gymnasium.Env):
    """The actor sees two sensors. Only the critic sees their difference, whose sign is the right action."""

    observation_space = spaces.Dict(sensors=spaces.Box(-1, 1, (2,)), velocity=spaces.Box(-2, 2, (1,)))
    action_space = spaces.Discrete(2)

    def observe(self):
        sensors = self.np_random.uniform(-1, 1, 2).astype(np.float32)
        self.velocity = sensors[:1] - sensors[1:]
        return {"sensors": sensors, "velocity": self.velocity}

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.steps = 0
        return self.observe(), {}

    def step(self, action):
        reward, self.steps = float(action == (self.velocity[0] > 0)), self.steps + 1
        return self.observe(), reward, self.steps == 10, False, {}


class Estimating(nn.Module):
    def __init__(self, space):
        super().__init__()
        self.trunk, self.estimate = nn.Sequential(nn.LazyLinear(32), nn.Tanh()), nn.Linear(32, 1)

    def forward(self, observations):
        return self.trunk(observations["sensors"])

    def auxiliary_loss(self, transitions):
        seen = transitions.observations
        assert list(seen) == ["sensors"]
        return (self.estimate(self(seen)) - seen["velocity"]).square().mean()


class Counter(gymnasium.Env):
    """Shows and pays its steps, and shows ten times that to the critic. Episodes take 3 steps, and end in turns by
    termination, by a time limit, and by termination with NaN."""

    observation_space = spaces.Dict(count=spaces.Box(0, 9, (1,)), secret=spaces.Box(0, 99, (1,)))
    action_space = spaces.Discrete(2)
    episodes = 0

    def observe(self, value):
        return {"count": np.full(1, value, np.float32), "secret": np.full(1, 10 * value, np.float32)}

    def reset(self, *, seed=None, options=None):
        self.steps = 0
        return self.observe(0), {}

    def step(self, action):
        self.steps += 1
        self.episodes += (is_over := self.steps == 3)
        kind = self.episodes % 3 if is_over else -1
        return (
            self.observe(np.nan if kind == 2 else self.steps),
            self.steps + (kind == 2),
            kind in (1, 2),
            kind == 0,
            {},
        )


def make_counters(num_envs, mode):
    return gymnasium.vector.SyncVectorEnv([Counter] * num_envs, autoreset_mode=mode)
