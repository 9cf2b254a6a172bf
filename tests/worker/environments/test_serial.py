"""`SerialVectorEnv` against Gymnasium's `SyncVectorEnv`."""

from __future__ import annotations

from typing import Any

import gymnasium
import numpy as np
import pytest
from gymnasium.utils.env_checker import data_equivalence
from gymnasium.vector import SyncVectorEnv

from gala.spec import Environment
from gala_worker.environments.creation.serial import SerialVectorEnv
from gala_worker.environments.creation.single import SafeEnvWrapper
from gala_worker.environments.infos import InfoTally


def makers(name: str) -> list[Any]:
    environment = Environment(id=name, info_keys=("prob",))
    return [
        lambda: SafeEnvWrapper(gymnasium.make(name, max_episode_steps=15), name, tally=InfoTally(1, environment))
    ] * 3


@pytest.mark.parametrize("name", ["CartPole-v1", "Pendulum-v1", "Blackjack-v1", "FrozenLake-v1"])
def test_steps_resets_and_infos_equal_gymnasiums(name: str) -> None:
    ours, theirs = SerialVectorEnv(makers(name)), SyncVectorEnv(makers(name))
    theirs.action_space.seed(0)
    for seed in (1, 2):  # the second reset comes right after the end of an episode
        assert data_equivalence(ours.reset(seed=seed), theirs.reset(seed=seed), exact=True)
        ends = 0
        while ends < 8:
            actions = theirs.action_space.sample()
            expected = theirs.step(actions)
            assert data_equivalence(ours.step(actions), expected, exact=True)
            ends += np.count_nonzero(expected[2] | expected[3])


def test_a_wrong_number_of_actions_is_refused() -> None:
    with pytest.raises(ValueError, match="3 simulators, got 4"):
        SerialVectorEnv(makers("CartPole-v1")).step(np.zeros(4, np.int64))
