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
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple, SupportsFloat

import gymnasium as gym
import numpy as np

LEARNERS: Final = 8
"""Those of a run in which the last is slow."""
SIMULATORS: Final = 8
"""Simulators per learner."""
STEP_SECONDS: Final = 0.15

Times = Literal["even", "uneven", "resets", "slow", "costly", "brief", "long", "none"]


class Timing(NamedTuple):
    """The times of steps and resets."""

    step_seconds: float = STEP_SECONDS
    reset_seconds: float = 0.0
    sigma: float = 0.0
    """Times are log-normal around their means. At 0.7, one in a hundred takes four times the mean."""
    slow_factor: float = 1.0
    """The factor on the last learner's times."""
    sample_seconds: float = 0.0
    """The time of an optimiser step for each of its samples; see `CostlyUpdates`."""

    def count_steps_per_second(self, learners: int, episode_steps: float) -> float:
        """Return the steps per second of a run whose simulators never wait."""
        speeds = sum(1 / self.slow_factor if learner == LEARNERS - 1 else 1.0 for learner in range(learners))
        return SIMULATORS * speeds / (self.step_seconds + self.reset_seconds / episode_steps)


TIMINGS: Final[dict[Times, Timing]] = {
    "even": Timing(),
    "uneven": Timing(reset_seconds=1.0, sigma=0.7, slow_factor=2.0),
    "resets": Timing(reset_seconds=5.0),
    "slow": Timing(slow_factor=10.0),
    "costly": Timing(reset_seconds=1.0, sigma=0.7, slow_factor=2.0, sample_seconds=5e-4),
    "brief": Timing(step_seconds=0.1, reset_seconds=0.1, sigma=0.7),
    "long": Timing(step_seconds=0.5, reset_seconds=0.5, sigma=0.7),
    "none": Timing(step_seconds=0.0),
}


class TimedSimulator(gym.Wrapper):
    """Records a task's episodes and adds up the time that it should have taken. Continuous actions are in [-1, 1]."""

    def __init__(self, task: str, learner: int, times: Times, record: Callable[[int, float], None]) -> None:
        """`record` takes each episode's steps and return, which is NaN if the episode was shortened."""
        simulator = gym.make(task).unwrapped
        if isinstance(simulator.action_space, gym.spaces.Box):
            simulator = gym.wrappers.RescaleAction(simulator, np.float32(-1), np.float32(1))
        super().__init__(simulator)
        own_limit = getattr(simulator, "max_episode_length", 0)  # POPGym's tasks end their episodes themselves
        self._episode_steps: int = own_limit or gym.spec(task).max_episode_steps or 0
        self.owed_seconds = 0.0
        self._record = record
        self._timing = TIMINGS[times]
        self._slowness = self._timing.slow_factor if learner == LEARNERS - 1 else 1.0
        self._has_started = False
        self._steps, self._limit, self._return = 0, 0, 0.0

    def reset(self, **arguments: Any) -> tuple[Any, dict[str, Any]]:
        result = super().reset(**arguments)
        # A shorter first episode spreads the episodes' ends, and with them the measurements, over time.
        self._limit = self._episode_steps if self._has_started else int(self.np_random.integers(1, self._episode_steps))
        self._steps, self._return = 0, 0.0
        if self._has_started and self._timing.reset_seconds:
            self._owe(self._timing.reset_seconds)
        return result

    def step(self, action: Any) -> tuple[Any, SupportsFloat, bool, bool, dict[str, Any]]:
        self._has_started = True
        observation, reward, terminated, _, info = super().step(action)
        self._steps += 1
        self._return += float(reward)
        self._owe(self._timing.step_seconds)
        if terminated or self._steps == self._limit:
            score = self._return if terminated or self._steps == self._episode_steps else math.nan
            self._record(self._steps, score)
        return observation, reward, terminated, self._steps == self._limit, info

    def _owe(self, mean_seconds: float) -> None:
        sigma = self._timing.sigma
        factor = math.exp(sigma * self.np_random.standard_normal() - sigma**2 / 2)
        self.owed_seconds += mean_seconds * self._slowness * factor


class SleepingSimulator(TimedSimulator):
    """One simulator for a process of its own."""

    def __init__(self, task: str, folder: str, learner: int, times: Times) -> None:
        self._folder = Path(folder)
        super().__init__(task, learner, times, partial(_record_episode, self._folder))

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
        _stay_absent(self._folder)
        make = partial(
            TimedSimulator, task, _find_learner(simulator_index), times, partial(_record_episode, self._folder)
        )
        super().__init__([make] * num_envs, autoreset_mode=gym.vector.AutoresetMode.SAME_STEP)

    def step(self, actions: Any) -> Any:
        if self._trains and not self._has_started:
            self._has_started = True
            _wait_for_start(self._folder, self.num_envs)
        result = super().step(actions)
        if self._trains:
            _sleep(self.envs)
        return result


class CostlyUpdates:
    """A callback that makes a learner's optimiser steps sleep, as if it had a large network and a core to itself."""

    def __init__(self, sample_seconds: float) -> None:
        from gala_worker.backends.cpu.numpy_gradient import NumpyPPOGradient  # Sample Factory has no GALA

        differentiate = NumpyPPOGradient.differentiate

        def differentiate_slowly(gradient: Any, chosen: Any, objective: Any) -> Any:
            time.sleep(sample_seconds * len(chosen.indices))  # stands for its computation
            return differentiate(gradient, chosen, objective)

        NumpyPPOGradient.differentiate = differentiate_slowly  # type: ignore[assignment,method-assign]

    def on_start(self, learner: Any) -> None:
        """Do nothing: a callback needs a hook."""


def make_independent(
    task: str, folder: str, times: Times, simulator_index: int, dense_simulator_index: int
) -> TimedSimulator:
    """Create one of GALA's independent simulators. That of the check before training neither waits nor sleeps."""
    _stay_absent(Path(folder))
    if _find_learner(simulator_index) < 0:
        return TimedSimulator(task, 0, times, lambda steps, score: None)
    return SleepingSimulator(task, folder, dense_simulator_index // SIMULATORS, times)


def _find_learner(simulator_index: int) -> int:
    return (simulator_index - 10) // (SIMULATORS + 10)  # docs/reference/environments.md gives the indices


def _stay_absent(folder: Path) -> None:
    if (absent := folder / "absent").exists():
        time.sleep(max(0.0, float(absent.read_text()) - time.time()))  # stands for a pod's start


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


def _record_episode(folder: Path, steps: int, score: float) -> None:
    _append(folder / "episodes", f"{time.time():.3f} {steps} {score:.3f}\n")


def _append(file: Path, text: str) -> None:
    with file.open("a") as stream:
        stream.write(text)
