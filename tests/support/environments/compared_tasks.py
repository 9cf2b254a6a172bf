"""Tasks in which the difference between two players is known for every episode, and their controllers."""

import os
import time
from pathlib import Path

import gymnasium
import numpy as np
from gymnasium.spaces import Box
from gymnasium.vector import AutoresetMode, SyncVectorEnv


class Shift(gymnasium.Env):
    """Pays the episode's random level, plus `bonus` for action 1, which also makes it last 3 steps instead of 1.

    Every step draws a number, so an episode that follows another without a seed depends on the player.
    """

    observation_space = gymnasium.spaces.Box(0, 1, (1,))
    action_space = gymnasium.spaces.Discrete(2)

    def __init__(self, bonus=1.0, fails_below=0.0, scale=100.0, pause=0.0):
        self.bonus, self.fails_below, self.scale, self.pause = bonus, fails_below, scale, pause

    def draw(self):
        return self.np_random.random()

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.level, self.steps = self.draw(), 0
        return np.array([self.level], np.float32), {}

    def step(self, action):
        self.steps += 1
        self.draw()
        time.sleep(self.pause)
        if action and self.level < self.fails_below:
            raise RuntimeError("the plant has tripped")
        is_over = not action or self.steps == 3
        reward = is_over * (self.scale * self.level + self.bonus * action)
        return np.array([self.level], np.float32), reward, is_over, False, {"wear": float(self.steps)}


class Engine(Shift):
    """Takes a seed only when it is created."""

    def __init__(self, simulator_seed, **options):
        super().__init__(**options)
        self.random = np.random.default_rng(simulator_seed)

    def draw(self):
        return self.random.random()


class Unseeded(Shift):
    def draw(self):
        return np.random.default_rng().random()


def drifting_scene(num_envs):
    """Its later episodes depend on the actions in the earlier ones."""
    return SyncVectorEnv([Shift] * num_envs)


def task(dense_simulator_index, **options):
    return Shift(scale=100.0 * (1 + dense_simulator_index), **options)


def engine_task(dense_simulator_index, simulator_seed):
    return Engine(simulator_seed)


class Fixed(Shift):
    """The first level follows from the seed, and every later one is the same."""

    def reset(self, *, seed=None, options=None):
        return super().reset(seed=seed) if seed is not None else self.repeat()

    def repeat(self):
        self.steps = 0
        return np.array([self.level], np.float32), {}


def scene(num_envs):
    return SyncVectorEnv([Fixed] * num_envs, autoreset_mode=AutoresetMode.SAME_STEP)


class Endless(Shift):
    """Ends after `length` steps, and declares no time limit."""

    def __init__(self, length=-1):
        super().__init__()
        self.length = length

    def step(self, action):
        self.steps += 1
        return np.zeros(1, np.float32), 1.0, self.steps == self.length, False, {}


def raises(observation, below=1.0):
    if observation[0] < below:
        raise ValueError("the solver has diverged")
    return 0


def exits(observation):
    os._exit(3)


DRAWN_AT_IMPORT = {}
"""By process, as if each had imported this module."""


class House(Shift):
    """Has a base load that no seed decides. It draws that when it is built, or once in its process."""

    def __init__(self, when="built", log=None, **options):
        super().__init__(**options)
        drawn = np.random.default_rng().uniform(0, 1000)
        self.load = drawn if when == "built" else DRAWN_AT_IMPORT.setdefault(os.getpid(), drawn)
        if log:
            with Path(log).open("a") as file:
                file.write("built\n")

    def step(self, action):
        observation, reward, is_over, *rest = super().step(action)
        return observation, reward - is_over * self.load, is_over, *rest


class UnseededHouse(House, Unseeded):
    pass


class OwnNumbers(House):
    """Ignores the seed of its reset, and goes through numbers of its own. With `hides`, all episodes begin alike."""

    def __init__(self, has_load=False, hides=False, **options):
        super().__init__(**options)
        self.random, self.load, self.hides = np.random.default_rng(42), has_load * self.load, hides

    def reset(self, *, seed=None, options=None):
        observation, info = super().reset(seed=seed)
        self.level = self.random.random()
        return np.full_like(observation, 0 if self.hides else self.level), info


class Alternating(Shift):
    """A server whose every second episode is hard, whoever connects. The file `counter` is its state."""

    def __init__(self, counter, **options):
        super().__init__(**options)
        self.counter = Path(counter)

    def reset(self, *, seed=None, options=None):
        with self.counter.open("a") as file:
            file.write(".")
        observation, info = super().reset(seed=seed)
        self.level = self.counter.stat().st_size % 2
        return observation, info


class Weather(SyncVectorEnv):
    """A scene whose reset draws one unseeded amount for all its simulators."""

    def reset(self, **options):
        self.amount = np.random.default_rng().uniform(0, 1000)
        return super().reset(**options)

    def step(self, actions):
        observations, rewards, terminated, *rest = super().step(actions)
        return observations, rewards + terminated * self.amount, terminated, *rest


def weather(num_envs, **options):
    return Weather([lambda: Fixed(**options)] * num_envs, autoreset_mode=AutoresetMode.SAME_STEP)


def hangs(observation):
    time.sleep(600)


class Tank(gymnasium.Env):
    """Its `peak` is the rain plus the action, and 100 more in step 777. It earns the action, and prints."""

    action_space = gymnasium.spaces.Discrete(2, start=3)

    def __init__(self, rain=1.0, length=5, sensors=2):
        self.observation_space = gymnasium.spaces.Dict(rain=Box(0, 9, (sensors,)), step=Box(0, 1e4))
        self.rain, self.length = rain, length
        print("a tank")  # noqa: T201

    def observe(self):
        return {
            "rain": np.full(self.observation_space["rain"].shape, self.inflow, np.float32),
            "step": np.float32([self.steps]),
        }

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.inflow, self.steps = self.np_random.uniform(0, self.rain), 0
        return self.observe(), {}

    def step(self, action):
        info = {"peak": self.inflow + action + 100 * (self.steps == 777), "wear": self.steps}
        self.steps += 1
        return self.observe(), action * self.inflow, self.steps == self.length, False, info


def tanks(num_envs, mode="SAME_STEP"):
    return SyncVectorEnv([Tank] * num_envs, autoreset_mode=AutoresetMode[mode])
