"""The units of observations, actions and rewards do not change what GALA-SAC learns, and nor do a few wild rewards."""

import functools
import shutil

import numpy as np
import pytest

from gala import names
from gala.errors import SimulatorError
from gala.formats.notices import Kind
from gala.spec.learning import FIRST_STEPS
from gala_worker.system.notices import Channel
from replay_runs import Aim, act_greedily, list_learners, make_run, take_minibatch

pytestmark = pytest.mark.slow

PROBES = np.linspace(-1, 1, 9)[:, None]


@functools.cache
def train(units, *, normalises=True):
    """Return the greedy actions in [-1, 1] and the logarithm of the temperature, after 64 gradient steps."""
    hyper = {"learningRate": 0.005, "minibatchSteps": 32, "normalizeRewards": normalises}
    with make_run("Aim", FIRST_STEPS + 64, simulators=16, hyper=hyper, kwargs={"units": list(units)}) as run:
        run.train()
        temperature = run.learners[0].agent._acting.policy.critics.log_temperature.item()
        return np.append(act_greedily(run, units[0] * PROBES), [temperature])


@pytest.mark.parametrize(
    "units",
    [
        pytest.param((2.0**20, 1, 1), id="large-observations"),
        pytest.param((2.0**-24, 1, 1), id="small-observations"),
        pytest.param((1, 2.0**-14, 1), id="narrow-bounds"),
        pytest.param((1, 2.0**10, 1), id="wide-bounds"),
        pytest.param((1, 1, 2.0**30), id="large-rewards"),
        pytest.param((1, 1, 2.0**-30), id="small-rewards"),
    ],
)
def test_other_units_give_the_same_policy_and_temperature(units):
    np.testing.assert_allclose(train(units), train((1, 1, 1)), atol=0.005)


def test_the_units_of_rewards_would_matter_without_their_normalisation():
    assert np.abs(train((1, 1, 2.0**-30), normalises=False) - train((1, 1, 1))).max() > 0.03


@pytest.mark.parametrize("bound", ["inf", str(float(np.finfo(np.float32).max))])
def test_actions_without_bounds_are_refused_with_the_remedy(bound):
    with (
        pytest.raises(SimulatorError, match=r"needs bounded actions.*give its action_space the bounds"),
        make_run("Aim", 1000, kwargs={"units": [1, bound, 1]}),
    ):
        pass


@pytest.mark.learning
@pytest.mark.parametrize(("step", "reward"), [(50, -1e12), (200, 1e30)], ids=["early", "late"])
def test_the_best_policy_is_learned_despite_a_wild_reward(step, reward):
    policy = {"hiddenSizes": [16], "critic": {"hiddenSizes": [32, 32]}}
    options = {"hyper": {"learningRate": 0.005, "minibatchSteps": 64}, "spec": {"policy": policy}}
    kwargs = {"bad_rewards": {str(step): reward}}
    with Channel() as channel, make_run("Aim", 656, simulators=2, kwargs=kwargs, **options) as run:
        run.train()
        error = np.abs(act_greedily(run, PROBES) - Aim.find_best(PROBES)).mean()
    assert Kind.REWARD_OUTLIER in [each.kind for each in channel.pending]
    assert error < 0.15  # an untrained policy's is 0.39


def test_the_first_success_of_a_task_with_small_costs_keeps_most_of_its_weight():
    kwargs = {"units": [1, 1, 0.05], "bad_rewards": {"20": 200.0}}
    with make_run("Aim", 100, simulators=1, hyper={"minibatchSteps": 2048}, kwargs=kwargs) as run:
        run.train()
        rewards = take_minibatch(*list_learners(run)).rewards
    assert rewards.max() > -500 * rewards.min()


def test_a_learner_that_has_lost_its_buffer_counts_the_lost_steps_in_the_reward_scale(tmp_path):
    with make_run("Aim", 10_000, simulators=16, hyper={"gradientStepsPerStep": 0.1}, folder=tmp_path) as run:
        run.train(320)
        run.save()
        before = run.learners[0].agent._acting.policy.critics.reward_scale.item()
    shutil.rmtree(tmp_path / names.learner_directory(0) / names.REPLAY_DIRECTORY)
    with make_run("Aim", 10_000, simulators=16, kwargs={"units": [1, 1, 0.001]}, folder=tmp_path) as run:
        run.train(320 + 160)
        for _ in range(1000):
            take_minibatch(*list_learners(run))
        scale = run.learners[0].agent._acting.policy.critics.reward_scale.item()
    assert scale == pytest.approx(before * (320 / 480) ** 0.5, rel=0.01)
