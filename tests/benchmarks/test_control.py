"""Tests of how benchmarks/control scores, compares and tabulates. They need none of its simulators."""

import importlib
from pathlib import Path

import gymnasium as gym
import numpy as np
import pytest


@pytest.fixture
def load(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "benchmarks")
    return lambda name: importlib.import_module(f"control.{name}")


def make_run(seed=1, returns=(-100, -100), checks=(), **others):
    run = {"task": "grid", "contender": "SBX", "seed": seed, "steps": 4000, "settings": [], "failures": 0}
    return run | {"returns": returns, "checks": checks, "cpu_seconds": 10 * seed} | others


@pytest.mark.parametrize(
    ("checks", "returns", "steps"),
    [
        ([(400, [-11]), (1000, [-10]), (2000, [-9])], [-50, -50], 1000),
        ([(400, [-10]), (1000, [-11]), (2000, [-9])], [-50, -50], 2000),
        ([(400, [-20])], [-20, -79], 4000),  # -20 is above the controller's mean, but below it in that episode
        ([(400, [-10])], [-9, -92], None),
    ],
)
def test_the_controller_is_reached_once_no_check_is_worse_on_its_own_episodes(load, checks, returns, steps):
    assert load("table").find_crossing(make_run(returns=returns, checks=checks), [-10, -90]) == steps


def test_the_results_page_has_the_table_of_all_runs(load):
    table = load("table")
    page = (table.ROWS.parents[1] / "control.md").read_text()
    assert table.format_table(table.read_rows(table.ROWS)) in page, "paste the output of python -m control.table"


def test_the_table_averages_the_seeds_and_keeps_other_settings_and_tasks_apart(load):
    rows = [
        make_run(2, [-60, -80], [(1000, [-50])], failures=1200),
        make_run(1, [-100, -120], failures=3),
        make_run(1, [-1500, -1500], contender="GALA-SAC", settings=["spec.x=1"]),
        make_run(1, [-104, -104], contender="GALA-SAC"),
        make_run(1, [3, 3], task="arm", steps=100),
        {"task": "grid", "contender": "controller", "returns": [-90, -110]},
        {"task": "arm", "contender": "controller", "returns": [4, 4]},
    ]
    assert load("table").format_table(rows).splitlines()[2:] == [
        "| **grid** | controller |  | -100 |  |  |  |  |  |  |",
        "|  | GALA-SAC | 4,000 | -104 | -104 | -4.0 ± 127.1 % | miss | 4,000 | 0 | 10 |",
        "|  | GALA-SAC, spec.x=1 | 4,000 | -1,500 | -1,500 | -1,400.0 ± 127.1 % | miss | miss | 0 | 10 |",
        "|  | SBX | 4,000 | -90.0 | -110; -70.0 | +10.0 ± 254.1 % | miss; 1,000 | miss; 1,000 | 3; 1,200 | 15 |",
        "| **arm** | controller |  | 4.00 |  |  |  |  |  |  |",
        "|  | SBX | 100 | 3.00 | 3.00 | -25.0 ± 0.0 % | miss | miss | 0 | 10 |",
    ]


def test_the_race_needs_a_whole_window_of_episodes_at_the_goal(load):
    race = load("race")
    episodes = [(float(end), 10, score) for end, score in enumerate([100, *[50] * 7, 60, 90, 90, 0], 1)]
    assert race.summarise(episodes[:7]) == {"seconds": None, "score": None, "steps": 70}
    assert race.summarise(episodes[:10]) == {"seconds": None, "score": 56.2, "steps": 100}
    assert race.summarise(episodes) == {"seconds": 11.0, "score": 55.0, "steps": 120}


class Trap(gym.Env):
    """Episodes of one step, whose reward is their seed. A positive action fails."""

    observation_space = action_space = gym.spaces.Box(-1, 1, (1,))

    def reset(self, *, seed=None, options=None):
        self.scenario = seed
        return np.zeros(1, np.float32), {}

    def step(self, action):
        return np.zeros(1, np.float32), self.scenario, action[0] > 0, action[0] <= 0, {}


def test_a_training_counts_its_failures_and_never_sees_a_scored_scenario(load, monkeypatch):
    tasks = load("tasks")
    monkeypatch.setitem(tasks.TASKS, "trap", tasks.Task(Trap, None, 0, 0, 0))
    training, seen = tasks.Training("trap"), []
    for seed, action in [(0, 1), (None, -1), (None, 1), (0, -1)]:
        training.reset(seed=seed)
        seen.append(training.step([action])[1])
    assert training.failures == 2
    assert seen[0] == seen[3]
    assert len(set(seen)) == 3
    assert min(seen) >= tasks.FIRST_TRAINING_SCENARIO
    assert load("scenarios").play(Trap(), lambda observation, state: ([0], None), 3) == [0, 1, 2]
