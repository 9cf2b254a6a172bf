"""The few steps that outweigh all others are named, and `rewardRange` bounds the rewards that are trained on."""

import numpy as np
import pytest

from gala.errors import SpecError
from gala_worker.algorithms.replay.rewards.outliers import describe_outliers, find_divergence
from gala_worker.algorithms.replay.steps.buffer import Steps
from gala_worker.rollout.rewards import ReturnStatistics, configure_rewards
from replay_runs import list_learners, make_run, take_minibatch

SIZE = 3000
RANGE = {"rewardRange": {"min": -2, "max": 12}}


def make_steps(changes, length=10):
    """Return steps and their rewards of -0.5 to -1 in episodes of this length, with `changes` from some steps on."""
    rewards, (episodes, positions) = -np.linspace(0.5, 1, SIZE), np.divmod(np.arange(SIZE), length)
    for start, values in changes.items():
        rewards[start : start + np.size(values)] = values
    steps = Steps(*[None] * len(Steps._fields))._replace(
        episodes=episodes, positions=positions, simulators=episodes % 4, terminated=positions == length - 1
    )
    return steps, rewards


def describe(changes, length=10):
    return describe_outliers(*make_steps(changes, length))


RAMP = -(5.0 ** np.arange(1, 11))
PENALTIES = dict.fromkeys(range(9, SIZE, 100), -20_000)


@pytest.mark.parametrize(
    ("changes", "length", "place"),
    [
        ({25: 1e12}, 10, "step 6 of episode 3 (simulator 2)"),
        ({190: RAMP}, 10, "steps 3 to 10 of episode 20 (simulator 3)"),
        ({1000: -(1.02 ** np.arange(1000))}, 1000, "steps 232 to 1,000 of episode 2 (simulator 1)"),
        ({500: RAMP}, SIZE, "steps 503 to 510 of episode 1 (simulator 0)"),
        (dict.fromkeys(range(0, 500, 100), RAMP), 10, "and 3 more of the episodes"),
        (PENALTIES | {190: 1000 * RAMP}, 10, "steps 1 to 10 of episode 20 (simulator 3)"),
    ],
    ids=["single", "fast", "slow", "endless", "repeated", "among-penalties"],
)
def test_a_divergence_is_named_with_its_episode(changes, length, place):
    assert describe(changes, length).endswith(place)


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {0: np.zeros(SIZE), 5: 1},
        {5: -50},
        PENALTIES,
        dict.fromkeys((9, 909, 1909), -20_000),
        {step: -20.0 * step - 5000 for step in PENALTIES},
    ],
    ids=["none", "first-success", "mild", "penalties", "three-penalties", "uneven-penalties"],
)
def test_ordinary_rewards_and_recurring_penalties_are_not(changes):
    assert not describe(changes)


@pytest.mark.parametrize(
    ("changes", "length", "rows"),
    [
        pytest.param({190: RAMP}, 10, range(190, 200), id="fast"),
        pytest.param({1000: -(1.02 ** np.arange(1000))}, 1000, range(1000, 2000), id="slow"),
        pytest.param({190: [-6, -36, -216]}, 10, range(190, 200), id="under-way"),
        pytest.param({192: -20_000}, 10, [], id="a-single-step"),
        pytest.param({192: [-1e6] * 5}, 10, range(190, 200), id="stuck"),
        pytest.param({198: [-1e8, -1e7, -1e6]}, 10, range(190, 201), id="into-the-next-episode"),
        pytest.param({199: -20_000}, 10, [], id="a-first-penalty"),
        pytest.param({196: [-100, -100, -100, -20_000]}, 10, [], id="a-penalty-after-costs"),
        pytest.param({198: [-1000, -1000], 298: [-1000, -1000]}, 10, [], id="a-recurring-penalty-of-two-steps"),
        pytest.param({198: [-5000, -20_000]}, 1, [], id="two-failures-at-once"),
        pytest.param(PENALTIES, SIZE, [], id="penalties-in-an-endless-episode"),
    ],
)
def test_a_divergence_is_told_from_a_penalty(changes, length, rows):
    assert np.flatnonzero(find_divergence(*make_steps(changes, length))).tolist() == list(rows)


@pytest.mark.parametrize(
    ("changes", "has_excess"),
    [({190: RAMP}, False), (PENALTIES | {190: 1000 * RAMP}, True), ({199: -20_000, 999: -5000}, True)],
    ids=["divergence", "among-penalties", "uneven-penalties"],
)
def test_a_divergence_alone_leaves_the_critics_linear(changes, has_excess):
    steps, rewards = make_steps(changes)
    with make_run("Aim", 64, hyper={"gradientStepsPerStep": 0.01}) as run:
        run.train()
        (learner,) = list_learners(run)
        others = learner.experience.buffer.sample(SIZE, np.random.default_rng(1))
        learner.experience.recorded = others._replace(
            rewards=np.float32(rewards), episodes=steps.episodes, positions=steps.positions, terminated=steps.terminated
        )
        learner.rule.note_refill(0)  # measures the rewards again
        assert (take_minibatch(learner).excess > 1) == has_excess


def test_the_range_applies_to_drawn_steps_of_both_sources_and_the_buffer_keeps_the_whole_rewards():
    hyper = RANGE | {"normalizeRewards": False, "minibatchSteps": 512, "gradientStepsPerStep": 0.01}
    with make_run("Tape", 64, hyper=hyper) as run:
        run.train()
        (learner,) = list_learners(run)
        steps = learner.experience.buffer.steps
        learner.experience.recorded = steps._replace(rewards=np.full_like(steps.rewards, -1e9))
        assert set(take_minibatch(learner).rewards.tolist()) == {-2, 10, 11, 12}
        assert steps.rewards.max() == 16


@pytest.mark.parametrize("algorithm", ["GALA-PPO", "A2C"])
def test_the_range_applies_to_the_rollouts_of_other_algorithms(algorithm):
    spec = {"algorithm": algorithm, "hyperparameters": RANGE | {"normalizeRewards": False, "rolloutLength": 16}}
    with make_run("Aim", 1000, kwargs={"bad_rewards": {"2": -1e9, "3": 1e9}}, spec=spec) as run:
        rewards = run.learners[0].algorithm.consumer.collect().rewards
    assert (rewards.min(), rewards.max()) == (-2, 12)


@pytest.mark.parametrize(("variance", "count"), [(1e12, 0), (1e4, 500)])
def test_return_statistics_from_beyond_the_range_are_reset(variance, count):
    configure_rewards(make_run("Aim", 64, hyper=RANGE).plan.spec, statistics := ReturnStatistics(500, 3.0, variance))
    assert statistics.count == count


def test_an_empty_range_is_refused():
    with pytest.raises(SpecError, match=r"rewardRange\.min.*must be less than max"):
        make_run("Aim", 64, hyper={"rewardRange": {"min": 1, "max": 1}})


@pytest.mark.slow
@pytest.mark.parametrize("independent", [False, True])
def test_the_range_bounds_a_reward_beyond_float32(independent):
    kwargs = {"bad_rewards": {"3": -1e40, "5": "-inf"}}
    with make_run("Aim", 40, simulators=1, independent=independent, hyper=RANGE, kwargs=kwargs) as run:
        run.train()
        (learner,) = list_learners(run)
        rewards = learner.rule.scale.limit(learner.experience.buffer.steps.rewards)
    assert (len(rewards), rewards[2]) == (run.steps - 1, -2)


@pytest.mark.slow
def test_a_penalty_beyond_float32_teaches_the_same_as_the_bound_of_the_range():
    def train(penalty, hyper):
        kwargs = {"bad_rewards": {str(step): penalty for step in range(3, 40, 5)}}
        with make_run("Aim", 160, hyper=hyper, kwargs=kwargs) as run:
            run.train()
            assert list_learners(run)[0].pace.made > 50
            return run.average().tolist()

    assert train(-1e40, {"rewardRange": {"min": -10, "max": 1}}) == train(-10, {})
