"""Simulators that sleep, which stand for expensive ones with a core each. `ppo_contenders` train on them.

They coordinate with the benchmark through files in a contender's folder:

    ready       one line from each simulator that waits for its first step
    start       the Unix time of the first step, written by the benchmark when all contenders are ready
    absent      the Unix time until which a learner that starts again stays away
    episodes    one line for each episode: the Unix time of its end, its steps, and its return (nan if shortened)
"""

from __future__ import annotations

import math
import time
from functools import partial
from pathlib import Path
from typing import Any, Final, Literal, SupportsFloat

import gymnasium as gym
import numpy as np

LEARNERS: Final = 8
"""Those of a run with uneven times."""
SIMULATORS: Final = 8
"""Simulators per learner."""
STEP_SECONDS: Final = 0.15
RESET_SECONDS: Final = 1.0
"""Only if times are uneven. Otherwise a reset takes none, since it would hold up the other simulators."""
UNEVEN_SIGMA: Final = 0.7
"""Uneven times are log-normal around these means. One in a hundred then takes four times the mean."""
SLOW_FACTOR: Final = 2.0
"""The factor on the last learner's step and reset times, if times are uneven."""

Times = Literal["even", "uneven", "none"]
"""The distribution of step times. With `none` the simulators do not sleep."""


class TimedSimulator(gym.Wrapper):
    """Records a task's episodes and adds up the time that it should have taken. Continuous actions are in [-1, 1]."""

    def __init__(self, task: str, folder: str, learner: int, times: Times) -> None:
        simulator = gym.make(task).unwrapped
        if isinstance(simulator.action_space, gym.spaces.Box):
            simulator = gym.wrappers.RescaleAction(simulator, np.float32(-1), np.float32(1))
        super().__init__(simulator)
        uneven = times == "uneven"
        self._episode_steps = gym.spec(task).max_episode_steps or 0
        self.owed_seconds = 0.0
        self._folder = Path(folder)
        self._sigma = UNEVEN_SIGMA if uneven else 0.0
        self._slowness = SLOW_FACTOR if uneven and learner == LEARNERS - 1 else float(times != "none")
        self._has_started = False
        self._steps, self._limit, self._return = 0, 0, 0.0

    def reset(self, **arguments: Any) -> tuple[Any, dict[str, Any]]:
        result = super().reset(**arguments)
        # A shorter first episode spreads the episodes' ends, and with them the measurements, over time.
        self._limit = self._episode_steps if self._has_started else int(self.np_random.integers(1, self._episode_steps))
        self._steps, self._return = 0, 0.0
        if self._has_started and self._sigma:
            self._owe(RESET_SECONDS)
        return result

    def step(self, action: Any) -> tuple[Any, SupportsFloat, bool, bool, dict[str, Any]]:
        self._has_started = True
        observation, reward, terminated, _, info = super().step(action)
        self._steps += 1
        self._return += float(reward)
        self._owe(STEP_SECONDS)
        if terminated or self._steps == self._limit:
            score = self._return if terminated or self._steps == self._episode_steps else math.nan
            _append(self._folder / "episodes", f"{time.time():.3f} {self._steps} {score:.1f}\n")
        return observation, reward, terminated, self._steps == self._limit, info

    def _owe(self, mean_seconds: float) -> None:
        factor = math.exp(self._sigma * self.np_random.standard_normal() - self._sigma**2 / 2)
        self.owed_seconds += mean_seconds * self._slowness * factor


class SleepingSimulator(TimedSimulator):
    """One simulator for a process of its own."""

    def reset(self, **arguments: Any) -> tuple[Any, dict[str, Any]]:
        result = super().reset(**arguments)
        _sleep([self])
        return result

    def step(self, action: Any) -> tuple[Any, SupportsFloat, bool, bool, dict[str, Any]]:
        if not self._has_started:
            _wait_for_start(self._folder, 1)
        result = super().step(action)
        _sleep([self])
        return result


class SleepingBatch(gym.vector.SyncVectorEnv):
    """A learner's simulators. A step takes as long as the slowest of them, as if each had a process."""

    def __init__(self, num_envs: int, task: str, folder: str, times: Times, simulator_index: int) -> None:
        self._folder = Path(folder)
        self._trains = num_envs == SIMULATORS  # the check before training makes one
        self._has_started = False
        if (absent := self._folder / "absent").exists():
            time.sleep(max(0.0, float(absent.read_text()) - time.time()))  # stands for a pod's start
        learner = (simulator_index - 10) // (SIMULATORS + 10)  # docs/environments.md gives the indices
        make = partial(TimedSimulator, task, folder, learner, times)
        super().__init__([make] * num_envs, autoreset_mode=gym.vector.AutoresetMode.SAME_STEP)

    def step(self, actions: Any) -> Any:
        if self._trains and not self._has_started:
            self._has_started = True
            _wait_for_start(self._folder, self.num_envs)
        result = super().step(actions)
        if self._trains:
            _sleep(self.envs)
        return result


def _sleep(simulators: list[Any]) -> None:
    if seconds := max(simulator.owed_seconds for simulator in simulators):
        time.sleep(seconds)  # stands for their computation
    for simulator in simulators:
        simulator.owed_seconds = 0.0


def _wait_for_start(folder: Path, simulators: int) -> None:
    _append(folder / "ready", "\n" * simulators)
    while not (folder / "start").exists():
        time.sleep(STEP_SECONDS)  # another process creates the file
    time.sleep(max(0.0, float((folder / "start").read_text()) - time.time()))  # nobody gets a head start


def _append(file: Path, text: str) -> None:
    with file.open("a") as stream:
        stream.write(text)
