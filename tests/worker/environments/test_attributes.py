"""Calls of an environment's methods, and access to its attributes, through the simulators."""

from __future__ import annotations

from contextlib import closing

import pytest
from gymnasium.vector import SyncVectorEnv

from gala.errors import SimulatorError
from gala.spec import Environment
from gala_worker.environments import make_simulators
from toy_environments import Count


class Levels(Count):
    level = 1

    def add(self, amount, *, times=1):
        return self.level + amount * times


class Batch(SyncVectorEnv):
    gravity = (0, -10)

    def __init__(self, num_envs):
        super().__init__([Levels] * num_envs)


@pytest.fixture(autouse=True)
def environment_classes(mine) -> None:
    vars(mine).update(Levels=Levels, Batch=Batch)


@pytest.mark.parametrize(
    "environment",
    [
        {"id": "mine:Levels", "wrappers": [{"id": "ClipReward", "kwargs": {"max_reward": 2}}]},
        {"id": "mine:Levels", "kwargs": {"vectorization_mode": "async", "max_episode_steps": 5}},
        {"id": "mine:Batch"},
    ],
)
def test_attributes_are_reached_through_wrappers_and_processes(environment) -> None:
    with closing(make_simulators(Environment.model_validate(environment), 2)) as simulators:
        with pytest.raises(SimulatorError, match="no attribute 'levle'"):
            simulators.set_attr("levle", 2)
        with pytest.raises(SimulatorError, match="each of the 2 instances"):
            simulators.set_attr("level", [1, 2, 3])
        simulators.set_attr("level", 5)
        assert simulators.get_attr("level") == (5, 5)
        simulators.set_attr("level", [2, 3])
        assert simulators.call("add", 10, times=2) == (22, 23)


def test_an_attribute_that_is_set_before_the_first_reset_applies_to_it() -> None:
    with closing(make_simulators(Environment(id="mine:Levels"), 1, seed=1)) as simulators:
        simulators.set_attr("episode", 40)
        assert simulators.reset(1).tolist() == [[41, 0]]


def test_a_batched_environment_is_one_instance() -> None:
    with closing(make_simulators(Environment(id="mine:Batch"), 3)) as simulators:
        simulators.set_attr("gravity", (0, -1))
        assert simulators.get_attr("gravity") == ((0, -1),)


def test_native_atari_has_no_attributes() -> None:
    simulators = make_simulators(Environment(id="ALE/Pong-v5"), 1)
    with closing(simulators), pytest.raises(SimulatorError, match="'lives' cannot be reached"):
        simulators.get_attr("lives")
