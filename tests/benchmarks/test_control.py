"""Tests of how benchmarks/control scores, compares and tabulates. They need none of its simulators."""

import importlib
from pathlib import Path

import gymnasium as gym
import numpy as np
import pytest

MB = "GALA-MB on the controller"


@pytest.fixture
def load(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "benchmarks")
    return lambda name: importlib.import_module(f"control.{name}")


def make_run(seed=1, returns=(-100, -100), checks=(), **others):
    run = {"task": "grid", "contender": MB, "seed": seed, "steps": 4000, "settings": [], "failures": 0}
    return run | {"returns": returns, "checks": checks, "cpu_seconds": 10 * seed} | others


def test_the_results_page_has_the_tables_of_all_runs(load):
    table = load("table")
    page, rows = (table.ROWS.parents[1] / "control.md").read_text(), table.read_rows(table.ROWS)
    assert table.format_table(rows) in page, "paste the output of python -m control.table"
    assert table.format_scratch(rows) in page, "paste the output of python -m control.table"


def test_the_tables_average_the_seeds_and_keep_other_settings_and_tasks_apart(load):
    rows = [
        make_run(2, [-60, -80], [(1000, [-45])], failures=1200),
        make_run(1, [-100, -120], [(1000, [-99])], failures=3),  # a check is compared on its own episodes
        make_run(1, [-1490, -1510], settings=["spec.hyperparameters.x=1"]),
        make_run(1, [5, 5], task="lander", steps=100),
        make_run(2, [-104, -104], contender="SBX"),
        make_run(1, [-204, -204], contender="SBX"),
        make_run(1, [7, 9], task="hopper", contender="GALA-MB"),
        {"task": "grid", "contender": "controller", "returns": [-90, -110]},
        {"task": "lander", "contender": "controller", "returns": [4, 4]},
    ]
    assert load("table").format_table(rows).splitlines()[2:] == [
        "| **grid** | controller |  | -100 |  |  |  |  |  |  |  |  |",
        f"|  | {MB} | 4,000 | -90.0 | +10.0 ± 254.1 % | undecided | -10.0; +30.0 | +20.0 | 3; 1,200 |  |  | 15 |",
        f"|  | {MB}, x=1 | 4,000 | -1,500 | -1,400.0 ± 0.0 % | worse | -1,400.0 |  | 0 |  |  | 10 |",
        "| **lander**, held out | controller |  | 4.00 |  |  |  |  |  |  |  |  |",
        f"|  | {MB} | 100 | 5.00 | +25.0 ± 0.0 % | better | +25.0 |  | 0 |  |  | 10 |",
    ]
    assert load("table").format_scratch(rows).splitlines() == [
        "| task | steps | controller | GALA-MB | SBX |",
        "| --- | --- | --- | --- | --- |",
        "| grid | 4,000 | -100 |  | -204; -104 |",
        "| hopper | 4,000 |  | 8.00 |  |",
    ]


@pytest.mark.parametrize(
    ("terminated", "info", "failed"), [(True, {}, True), (True, {"is_success": True}, False), (False, {}, False)]
)
def test_a_termination_is_a_failure_unless_it_is_a_success(load, terminated, info, failed):
    assert load("scenarios").has_failed((None, 0.0, terminated, True, info)) is failed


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
    assert training.tally == {"episodes": 4, "failures": 2, "breaches": 0}
    assert seen[0] == seen[3]
    assert len(set(seen)) == 3
    assert min(seen) >= tasks.FIRST_TRAINING_SCENARIO
    assert load("scenarios").play(Trap(), lambda observation, state: ([0], None), 3) == [0, 1, 2]


def test_the_table_has_the_breaches_of_a_limit_beside_the_controllers(load):
    rows = [
        make_run(1, [-50, -50], task="slew", broken=0, breaches=3, episodes=80),
        {"task": "slew", "contender": "controller", "returns": [-90, -110], "broken": 1},
    ]
    own, trained = load("table").format_table(rows).splitlines()[2:]
    assert (own.endswith("|  | 1/2 |  |"), trained.endswith("| 3/80 | 0/2 | 10 |")) == (True, True)
    assert {name for name, task in load("tasks").TASKS.items() if task.limit} == {*load("table").LIMITED}


@pytest.mark.parametrize("task", ["slew", "flame"])
def test_the_better_controller_of_a_task_is_better_and_keeps_its_limit(load, task):
    tasks, play = load("tasks"), load("scenarios").play
    env = tasks.Counting(task)
    better = sum(play(env, tasks.make_controller(task, env, is_expert=True), 4))
    assert env.tally == {"episodes": 4, "failures": 0, "breaches": 0}
    assert 0.6 < better / sum(play(env, tasks.make_controller(task, env), 4)) < 0.85
