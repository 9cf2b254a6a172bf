"""The simulators of `sac_race`: `sleeping_simulators` whose server may crash. Each crash adds a line to `crashes`."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Any, Final, SupportsFloat

import gymnasium as gym
from sleeping_simulators import SleepingSimulator, TimedSimulator

RESTART_SECONDS: Final = 5.0
EPISODE_STEPS: Final = 200
"""A score counts when its episode ends, so longer ones would hide a good policy for minutes."""


class CrashingSimulator(SleepingSimulator):
    """Raises `ConnectionError` in a step with the probability `crash_chance`, as the client of a lost server does."""

    def __init__(self, task: str, folder: str, crash_chance: float) -> None:
        super().__init__(task, folder, 0, "brief")
        self._crash_chance, self._episode_steps = crash_chance, EPISODE_STEPS
        if (self._folder / "start").exists():
            time.sleep(RESTART_SECONDS)  # stands for the server's start

    def step(self, action: Any) -> tuple[Any, SupportsFloat, bool, bool, dict[str, Any]]:
        if self._has_started and self.np_random.random() < self._crash_chance:
            self._record(self._steps, math.nan)
            with (self._folder / "crashes").open("a") as stream:
                print(time.time(), file=stream)
            raise ConnectionError("the server has crashed")
        return super().step(action)


class Restarting(gym.Wrapper[Any, Any, Any, Any]):
    """The rivals' restart wrapper: a crash makes a new simulator, and truncates the episode."""

    def __init__(self, make: Callable[[], gym.Env[Any, Any]]) -> None:
        super().__init__(make())
        self._make = make
        self._last: tuple[Any, SupportsFloat] = None, 0.0

    def reset(self, **arguments: Any) -> tuple[Any, dict[str, Any]]:
        observation, info = super().reset(**arguments)
        self._last = observation, 0.0
        return observation, info

    def step(self, action: Any) -> tuple[Any, SupportsFloat, bool, bool, dict[str, Any]]:
        try:
            result = super().step(action)
        except ConnectionError:
            self.env = self._make()
            return *self._last, False, True, {}  # the step before is the best guess at the lost one
        self._last = result[:2]
        return result


def make_independent(task: str, folder: str, crash_chance: float, simulator_index: int) -> TimedSimulator:
    """Create one of GALA's simulators. That of the check before training neither waits nor sleeps."""
    if simulator_index < 10:  # docs/reference/environments.md gives the indices
        return TimedSimulator(task, 0, "brief", lambda steps, score: None)
    return CrashingSimulator(task, folder, crash_chance)
