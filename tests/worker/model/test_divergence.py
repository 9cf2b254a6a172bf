"""A diverged episode stays out of the observations' statistics, and a range that recurs enters them."""

import gymnasium
import numpy as np
import pytest
import torch

from gala_worker.model.divergence import DivergenceFilter
from replay_runs import VirtualRun


def play(sizes, *, simulators=2, offset=0.0):
    """Return the rows [N, 2] that are kept. `sizes` [episodes, steps] scale the first simulator's first entry."""
    generator, divergence, kept = torch.Generator().manual_seed(0), DivergenceFilter(), []
    for episode, steps in enumerate(sizes):
        for size in steps:
            rows = 2 * torch.rand(simulators, 2, generator=generator) - 1
            rows[0, 0] *= size
            kept.append(rows[divergence.select(rows + offset, episode + np.arange(simulators))])
    return torch.cat(kept)


@pytest.mark.parametrize("offset", [0.0, 5000.0])
@pytest.mark.parametrize("episode", [0, 11])
@pytest.mark.parametrize("burst", [5.0 ** np.arange(1, 11), 1.1 ** np.arange(200), [1e4] * 200], ids=len)
def test_one_diverged_episode_barely_widens_an_entry(burst, episode, offset):
    sizes = [[1] * 10] * 30
    sizes[episode] = [1, *burst]
    assert play(sizes, offset=offset)[:, 0].std() < 1  # 0.58 without it


def test_rare_divergences_do_not_add_up():
    assert play([[1, 1e6 if episode % 23 == 22 else 1] for episode in range(300)])[:, 0].abs().max() < 11


@pytest.mark.parametrize("simulators", [1, 16])
def test_a_new_range_enters_after_a_few_episodes(simulators):
    kept = play([[1] * 5] * 20 + [[1000] * 5] * 10, simulators=simulators)
    assert 25 <= (kept[:, 0].abs() > 11).sum() < 35


def test_a_rare_load_enters_once_it_has_recurred():
    kept = play([[1, 200 if episode % 45 == 44 else 1] for episode in range(600)])
    assert (kept[:, 0].abs() > 11).sum() >= 6


@pytest.mark.parametrize(("sound_steps", "largest"), [(1, 125), (100, 25)])
def test_a_lone_first_episode_is_compared_with_its_beginning(sound_steps, largest):
    sizes = [[*[1] * sound_steps, *5.0 ** np.arange(1, 11)]]
    assert play(sizes, simulators=1)[:, 0].abs().max() <= largest


def test_a_lone_endless_episode_may_accelerate():
    divergence, times = DivergenceFilter(), torch.arange(300.0)
    kept = [divergence.select(each.square().reshape(1, 1), np.zeros(1, int)).item() for each in times]
    assert all(kept[16:])


def test_sound_rows_flags_and_missing_readings_are_all_kept():
    rows = torch.randn(50, 8, 4, generator=torch.Generator().manual_seed(0))
    rows[..., 1], rows[40, 3, 1], rows[20, 2, 2], rows[30, 1, 3], rows[0, :, 0] = 0, 1, np.inf, 1e20, np.nan
    divergence = DivergenceFilter()
    assert all(divergence.select(each, np.arange(8)).all() for each in rows)


class Rig(gymnasium.Env):
    """Its observations lie within 1 of 0, except in one episode of the first simulator."""

    observation_space = gymnasium.spaces.Box(-np.inf, np.inf, (1,))
    action_space = gymnasium.spaces.Box(-1, 1, (1,))
    largest = 0.0

    def __init__(self, dense_simulator_index, diverges):
        self.episodes_left = diverges if dense_simulator_index == 0 else 0

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.steps, self.episodes_left = 0, self.episodes_left - 1
        return np.float32(self.np_random.uniform(-1, 1, 1)), {}

    def step(self, action):
        self.steps += 1
        size = 5.0**self.steps if self.episodes_left == 0 else 1.0
        Rig.largest = max(Rig.largest, size)
        return np.float32(size * self.np_random.uniform(-1, 1, 1)), 0.0, False, self.steps == 10, {}


@pytest.mark.slow
@pytest.mark.parametrize("diverges", [2, 12])
@pytest.mark.parametrize("algorithm", ["GALA-SAC", "GALA-PPO", "GALA-A2C", "PPO"])
def test_the_statistics_of_a_ring_outlive_a_diverged_episode(algorithm, diverges):
    Rig.largest, hyper = 0.0, {"gradientStepsPerStep": 0.01} if algorithm == "GALA-SAC" else {"rolloutLength": 32}
    environment = {"id": f"{__name__}:Rig", "simulators": 2, "kwargs": {"diverges": diverges}}
    spec = {"algorithm": algorithm, "learners": 2, "totalSteps": 800, "environment": environment}
    with VirtualRun(spec | {"hyperparameters": hyper}) as run:
        run.train()
        assert Rig.largest > 1e6
        for learner in run.learners:
            assert 0.2 < learner.agent._acting.policy.normalisation.variance.item() < 0.8  # 0.33 without the episode


@pytest.mark.slow
def test_stored_statistics_outlive_a_resume_whose_only_simulator_diverges_at_once(tmp_path):
    Rig.largest = 0.0
    for diverges, steps in (0, 300), (1, 340):
        environment = {"id": f"{__name__}:Rig", "simulators": 1, "kwargs": {"diverges": diverges}}
        spec = {"algorithm": "GALA-SAC", "learners": 1, "totalSteps": steps, "seed": 1, "environment": environment}
        with VirtualRun(spec | {"hyperparameters": {"gradientStepsPerStep": 0.01}}, folder=tmp_path) as run:
            run.train()
            run.save()
            variance = run.learners[0].agent._acting.policy.normalisation.variance.item()
    assert Rig.largest > 1e6
    assert variance < 1.5  # 0.33 without the episode, whose first readings cannot be told from sound ones
