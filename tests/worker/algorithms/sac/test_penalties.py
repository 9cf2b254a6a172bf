"""Rare penalties do not hide the other rewards from GALA-SAC, and all other rewards keep their scale."""

import numpy as np
import pytest

from gala import names
from gala_worker.algorithms.replay.rewards import sizes
from gala_worker.checkpointing import checkpoint
from replay_runs import list_learners, make_run

RNG = np.random.default_rng(1)
COSTS = -RNG.uniform(0, 1, 10_000)


def mix(rewards, share, rare):
    return np.where(np.arange(len(rewards)) < share * len(rewards), rare, rewards)


def find_scale(rewards):
    size = np.sqrt(np.square(rewards).mean())
    return size / sizes.compute_excess(size, sizes.measure_usual_size(rewards))


@pytest.mark.parametrize(
    "rewards",
    [
        pytest.param(RNG.normal(size=1000), id="normal"),
        pytest.param(np.zeros(10), id="zeros"),
        pytest.param(np.array([-3.0]), id="one"),
        pytest.param(mix(0 * COSTS, 0.001, 1), id="sparse-success"),
        pytest.param(mix(0 * COSTS, 0.001, -1), id="sparse-failure"),
        pytest.param(mix(0.01 * COSTS, 0.001, 100), id="small-costs-and-a-success"),
        pytest.param(mix(COSTS, 0.01, -20), id="a-mild-penalty"),
    ],
)
def test_other_rewards_are_divided_by_their_root_mean_square(rewards):
    assert find_scale(rewards) == np.sqrt(np.square(rewards).mean())


@pytest.mark.parametrize("share", [0.0002, 0.05, 0.1, 0.45])
def test_penalties_leave_the_scale_to_the_other_rewards(share):
    assert 0.2 < find_scale(mix(COSTS, share, -20_000)) < 0.26


@pytest.mark.slow
@pytest.mark.parametrize("is_old", [False, True])
def test_a_run_resumes_with_the_critics_that_it_began_with(is_old, tmp_path):
    kwargs = {"bad_rewards": {str(step): -20_000 for step in (3, 9)}}
    options = {"simulators": 16, "hyper": {"gradientStepsPerStep": 0.1}, "kwargs": kwargs, "folder": tmp_path}
    for steps in (320, 480, 640):
        with make_run("Aim", 10_000, **options) as run:
            if is_old and steps == 320:
                run.learners[0].algorithm.resume({})  # 0.7.0's checkpoints have no mark
            run.train(steps)
            run.save()
            (learner,), (agent, _, _) = list_learners(run), run.learners[0]
            assert learner.rule.sac.curve.is_bent != is_old
            assert (learner.rule.policy.critics.reward_scale > 1000) == is_old
        folder = tmp_path / names.learner_directory(0) / names.CHECKPOINTS_DIRECTORY
        assert (checkpoint.VALUE_CURVE in checkpoint.load_latest(folder, agent.flat.schema.hash).tensors) != is_old
