"""Numbers from `info`: nested ones, and their sums and means over an episode."""

from __future__ import annotations

import math
from contextlib import closing

import pytest
from gymnasium.vector import AutoresetMode, SyncVectorEnv

from batched_environments import describe
from gala_worker.environments import make_simulators
from gala_worker.environments.vector import EPISODES_BEFORE_WARNING
from toy_environments import LENGTH, Count, step


class Terms(Count):
    """`Count` with reward terms. `rare` is missing from the second step, and is not finite in the third."""

    def reset(self, **options):
        return super().reset(**options)[0], {"terms": {"speed": 100.0}}

    def step(self, action):
        *result, _ = super().step(action)
        terms = {"speed": float(self.steps), "legs": {"left": 2}, "name": "text"}
        rare = {1: {"rare": 5.0}, 2: {}, 3: {"rare": math.nan}}[self.steps]
        return *result, {"terms": terms, "a/b": self.episode, **rare}


@pytest.fixture(autouse=True)
def environment_classes(mine) -> None:
    vars(mine).update(
        Terms=Terms, batch=lambda num_envs, mode: SyncVectorEnv([Terms] * num_envs, autoreset_mode=AutoresetMode(mode))
    )


@pytest.mark.parametrize(
    ("name", "kwargs"),
    [
        ("Terms", {}),
        ("Terms", {"vectorization_mode": "async"}),
        *(("batch", {"mode": mode.value}) for mode in AutoresetMode),
    ],
)
def test_numbers_are_summed_and_averaged_over_each_episode(name, kwargs) -> None:
    fields = {"infoKeys": ["terms.speed", "a/b"], "infoSums": ["terms"], "infoMeans": ["terms/speed", "rare"]}
    with closing(make_simulators(describe(f"mine:{name}", fields, **kwargs), 2)) as simulators:
        simulators.reset(0)
        step(simulators)
        simulators.reset(0)  # discards that step
        step(simulators, 2 * LENGTH + 1)
        episodes = simulators.pop_episodes()
    expected = {"terms.speed": 3, "terms/speed/sum": 6, "terms/legs/left/sum": 6, "terms/speed/mean": 2, "rare/mean": 5}
    assert [episode.info for episode in episodes] == [expected | {"a/b": number} for number in (1, 1, 2, 2)]


def test_a_key_that_never_appears_is_reported_with_its_field(caplog) -> None:
    with closing(make_simulators(describe("mine:Terms", {"infoSums": ["terms", "terms/sped"]}), 1)) as simulators:
        simulators.reset(0)
        step(simulators, 2 * EPISODES_BEFORE_WARNING * LENGTH)
    assert caplog.text.count("infoSums: none of 10 episodes of mine:Terms had a number for terms/sped in its") == 1
