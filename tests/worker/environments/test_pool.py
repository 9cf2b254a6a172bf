"""Simulators in worker processes: their results, their independence and their attributes."""

import logging
import multiprocessing
from pathlib import Path

import numpy as np
import pytest

from gala.errors import SimulatorError
from gala.spec import Environment
from gala_worker.environments import make_simulators
from gala_worker.environments.pool.process import Limits
from gala_worker.environments.pool.simulators import PooledSimulators
from waiting import PATIENCE_SECONDS

pytestmark = pytest.mark.slow


def describe(num, processes=None, name="Clock", **kwargs):
    return Environment(id=f"unequal:{name}", simulators=num, processes=processes or num, kwargs=kwargs)


@pytest.fixture
def start(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "support/environments")
    made, before = [], set(multiprocessing.active_children())

    def start(environment, **options):
        limits = Limits(step_seconds=PATIENCE_SECONDS, start_seconds=PATIENCE_SECONDS, max_restarts=0)
        made.append(PooledSimulators(environment, limits, seed=5, first_index=0, **options))
        return made[-1]

    yield start
    for simulators in made:
        simulators.close()
    assert set(multiprocessing.active_children()) <= before


def choose_actions(observations):
    return observations[:, 3:].argmax(1)  # the first legal one


@pytest.mark.parametrize("at_once", [False, True])
@pytest.mark.parametrize("processes", [1, 2, 5])
def test_the_results_are_those_of_the_learners_own_process(start, processes, at_once):
    pooled = start(describe(5, processes), resets_at_once=at_once)
    own = make_simulators(describe(5), 5, seed=5, first_index=0, resets_at_once=at_once)
    assert (pooled.observation_space, pooled.action_space) == (own.observation_space, own.action_space)
    rows, limits = own.reset(7), 0
    np.testing.assert_array_equal(pooled.reset(7), rows)
    for _ in range(25):
        actions = choose_actions(rows)
        found, expected = pooled.step(actions), own.step(actions)
        for name in ("observations", "rewards", "terminated", "truncated", "valid", "starts", "final_observations"):
            np.testing.assert_array_equal(getattr(found, name), getattr(expected, name), err_msg=name)
        rows, limits = expected.observations, limits + (expected.final_observations is not None)
        assert expected.valid.all() or not at_once
    assert bool(limits) == at_once
    episodes = [sorted((each.simulator, each.return_) for each in side.pop_episodes()) for side in (pooled, own)]
    assert episodes[0] == episodes[1] != []
    own.close()


def test_the_others_step_on_while_one_is_held_up_and_its_attribute_is_set_without_a_wait(start, tmp_path):
    simulators, gate = start(describe(3, gate=str(tmp_path / "gate")), resets_at_once=True), tmp_path / "gate-1"
    simulators.set_attr("level", 0)
    actions, steps = choose_actions(simulators.reset(0)), np.zeros(3, int)
    gate.touch()
    while steps[[0, 2]].min() < 10:
        simulators.send(actions)
        rows, step = simulators.receive(PATIENCE_SECONDS)
        actions = choose_actions(step.observations)
        steps[rows] += 1
    assert steps[1] == 0
    simulators.set_attr("level", [0, 1000, 0])
    simulators.send(actions)
    gate.unlink()
    assert simulators.get_attr("level") == (0, 1000, 0)
    step = simulators.receive_all()
    assert step.rewards[1] == 101, "the step that was under way is kept, and has the old level"
    assert simulators.step(choose_actions(step.observations)).rewards[1] == 1102


def test_a_wrong_attribute_is_an_error_that_the_simulators_survive(start):
    simulators = start(describe(4, 2))
    rows = simulators.reset(0)
    with pytest.raises(SimulatorError, match="'levl'"):
        simulators.set_attr("levl", 1)
    with pytest.raises(SimulatorError, match=r"4 instances.*got 2.*\[value\] \* 4"):
        simulators.set_attr("level", [1, 2])
    simulators.set_attr("level", lambda: 3)  # a method is called
    assert simulators.call("level") == (3,) * 4
    simulators.set_attr("level", 0)
    assert simulators.step(choose_actions(rows)).rewards.tolist() == [1, 101, 201, 301]


def test_a_warning_of_all_processes_is_logged_once_by_the_learner(start, caplog):
    simulators = start(describe(2).model_copy(update={"info_keys": ("absent",)}))
    rows = simulators.reset(0)
    for _ in range(60):
        rows = simulators.step(choose_actions(rows)).observations
    [record] = [each for each in caplog.records if "absent" in each.getMessage()]
    assert (record.name, record.levelno) == ("gala_worker.environments.vector", logging.WARNING)


def test_a_batched_environment_gets_one_process_by_default(start):
    environment = Environment(id="unequal:make_loans", simulators=100, independent=True)
    assert start(environment).get_attr("num_envs") == (100,)
