"""Tests of how benchmarks/goals checks a policy and tabulates. They need none of its simulators."""

import importlib
from pathlib import Path

import gymnasium as gym
import numpy as np
import pytest


@pytest.fixture
def load(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "benchmarks")
    return lambda name: importlib.import_module(f"goals.{name}")


def test_the_table_has_each_seeds_first_crossing_or_its_limit(load):
    runs = [
        ("reach", "A", 2, [(1000, 0.55), (2000, 0.45), (3000, 0.85)], 1200.4),
        ("reach", "B", 1, [(1000, 0.0), (3000, 0.1)], 7),
        ("reach", "A", 1, [(1000, 0.45), (2000, 0.5), (2504, 0.9)], 9.6),
        ("push", "A", 3, [(500, 1.0)], 2),
    ]
    rows = [dict(zip(("task", "contender", "seed", "checks", "cpu_seconds"), run, strict=True)) for run in runs]
    assert load("table").format_table(rows).splitlines()[2:] == [
        "| push | A | 3 | 500 | 500 | 100 | 2 |",
        "| reach | A | 1; 2 | 2,000; 1,000 | 2,504; > 3,000 | 90; 85 | 10; 1,200 |",
        "| reach | B | 1 | > 3,000 | > 3,000 | 10 | 7 |",
    ]


class Passing(gym.Env):
    """Episodes of two steps. The first is always a success, and the last if the action exceeds the episode's seed."""

    observation_space = action_space = gym.spaces.Box(0, 10, (1,))

    def reset(self, *, seed=None, options=None):
        self.scenario, self.steps = seed, 0
        return np.zeros(1, np.float32), {}

    def step(self, action):
        self.steps += 1
        is_last = self.steps == 2
        return np.zeros(1, np.float32), 0.0, False, is_last, {"is_success": not is_last or action > self.scenario}


def test_checks_count_the_last_steps_of_fixed_episodes_until_the_task_is_solved(load, monkeypatch):
    tasks = load("tasks")
    monkeypatch.setattr(gym, "make", lambda name: Passing())
    monkeypatch.setitem(tasks.TASKS, "passing", tasks.Task("", 1000, 100, 10))
    checks = tasks.Checks("passing")
    for steps in range(8, 1000, 8):
        if checks.is_due(steps):
            checks.make(steps, lambda observation, action=3 * (steps // 100): (action, None))
    assert checks.result["checks"] == [(104, 0.3), (200, 0.6), (304, 0.9)]
