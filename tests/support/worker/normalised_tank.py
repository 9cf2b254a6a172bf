"""An environment whose observations mean nothing to a new `NormalizeObservation`, in chains of such wrappers."""

from __future__ import annotations

from functools import partial
from typing import Any

import gymnasium
import numpy as np
from gymnasium import wrappers
from gymnasium.spaces import Box
from gymnasium.vector import AsyncVectorEnv, SyncVectorEnv
from gymnasium.wrappers import vector


class Tank(gymnasium.Env):
    """The level is 100 or 200 for a whole episode. Each of five steps pays 20 for naming it, and else -20."""

    observation_space = Box(0.0, 300.0, (1,))
    action_space = gymnasium.spaces.Discrete(2)

    def reset(self, *, seed: Any = None, options: Any = None) -> Any:
        super().reset(seed=seed)
        self.is_full, self.time = int(self.np_random.integers(2)), 0
        return np.array([100.0 + 100 * self.is_full], np.float32), {}

    def step(self, action: Any) -> Any:
        self.time += 1
        level = np.array([100.0 + 100 * self.is_full], np.float32)
        return level, 20.0 if action == self.is_full else -20.0, self.time == 5, False, {}


class Counting(gymnasium.Wrapper):
    def __init__(self, env: Any) -> None:
        super().__init__(env)
        self.rewards: list[float] = []

    def step(self, action: Any) -> Any:
        result = self.env.step(action)
        self.rewards.append(result[1])
        return result


class Clipping(gymnasium.ObservationWrapper):
    def __init__(self, env: Any) -> None:
        super().__init__(env)
        self.observation_space = Box(-5.0, 5.0, (1,))

    def observation(self, observation: Any) -> Any:
        return observation.clip(-5, 5)


def clip(value: Any) -> Any:
    return np.clip(value, -10, 10)


def make_clipped() -> Any:
    """Return the chain of CleanRL's scripts."""
    env: Any = wrappers.NormalizeObservation(wrappers.RecordEpisodeStatistics(Tank()))
    env = wrappers.TransformObservation(env, clip, env.observation_space)
    return wrappers.TransformReward(wrappers.NormalizeReward(env), clip)


def make_custom() -> Any:
    env = Counting(Clipping(wrappers.NormalizeObservation(wrappers.NormalizeReward(Tank()))))
    return wrappers.FrameStackObservation(wrappers.ClipReward(env, -1, 1), 1)


def make_squashed() -> Any:
    env: Any = wrappers.NormalizeObservation(Tank())
    return wrappers.TransformObservation(env, np.tanh, env.observation_space)


def make_frozen() -> Any:
    env = wrappers.NormalizeObservation(Tank())
    env.obs_rms.mean[:], env.update_running_mean = 150, False
    return env


def make_vector(num_envs: int) -> Any:
    env: Any = vector.NormalizeObservation(SyncVectorEnv([Tank] * num_envs))
    return vector.ClipReward(vector.NormalizeReward(vector.TransformObservation(env, clip)), -10, 10)


def make_nested(num_envs: int, is_async: bool = False) -> Any:
    make = partial(AsyncVectorEnv, context="fork") if is_async else SyncVectorEnv
    return make([make_clipped] * num_envs)
