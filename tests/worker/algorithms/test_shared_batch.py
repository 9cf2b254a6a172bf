"""Learners that share `stepsPerUpdate` credit late rewards as one learner does, or say that they do not."""

import re
from pathlib import Path

import numpy as np
import pytest
import torch

from gala.formats.notices import Kind
from gala.spec import Hyperparameters
from gala_worker.algorithms.updates.credit import Credit
from gala_worker.algorithms.updates.scales import RunningScales
from gala_worker.system.notices import Channel
from gala_worker.training.checks.base import Training
from gala_worker.training.checks.batch_check import BatchCheck

ROOT = Path(__file__).parents[3]
SETTINGS = {"stepsPerUpdate": 256, "gaeLambda": 1.0, "learningRate": 1e-3, "epochs": 4}


@pytest.mark.parametrize(("discount", "gae_lambda", "horizon"), [(0.99, 0.95, 128), (0.5, 1.0, 128), (0.99, 1.0, 16)])
def test_the_window_keeps_its_length_if_credit_is_short_or_the_batch_not_shared(discount, gae_lambda, horizon):
    hyper = Hyperparameters(rollout_length=16, discount=discount, gae_lambda=gae_lambda)
    assert Credit.plan(hyper, horizon)[:2] == (16, 1)


@pytest.mark.parametrize(
    ("simulators", "episode", "trace", "centre"),
    [(1, 32, 0.94, 3), (1, 200, 0.99, 3), (1, 200, 0.94, None), (1, 4, 0.99, None), (8, 32, 0.99, None)],
)
def test_the_centre_is_a_running_mean_only_for_few_episodes_that_credit_spans(simulators, episode, trace, centre):
    scales = RunningScales(10, 64 * simulators, trace)
    for steps in np.arange(1, 1025).reshape(-1, 16, 1):
        scales.add_segment(np.full(simulators, 16), np.tile(steps % episode == 0, simulators))
        scales.add_window(3.0)
    assert scales.centre == centre


@pytest.fixture
def train(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "benchmarks/shared")
    monkeypatch.syspath_prepend(ROOT / "tests/support/environments")
    from virtual_run import VirtualRun

    def train(task="late_rewards:Sow", *, simulators=4, kwargs=(), independent=False, hyper=(), old=False, **changes):
        """Return the notices by kind, rank 0's mode, and the final policy."""
        environment = {"id": task, "simulators": simulators, "kwargs": dict(kwargs), "independent": independent}
        spec = {"algorithm": "GALA-PPO", "environment": environment, "learners": 4, "totalSteps": 12_288, "seed": 1}
        with VirtualRun(spec | {"hyperparameters": SETTINGS | dict(hyper)} | changes) as run, Channel() as channel:
            agent, algorithm, counters = run.learners[0]
            training, step = Training(run.plan, counters, algorithm, algorithm._collector), algorithm.step
            check, counters.has_short_credit = BatchCheck(algorithm._collector), old
            algorithm.step = lambda *args, **options: check.on_update(training, step(*args, **options))
            run.train()
            check.on_end(training, bool)
            agent.flat.vector.copy_(run.average())
            return {each.kind: each.message for each in channel.pending}, algorithm.mode, agent._acting.policy

    return train


@torch.no_grad()
def find_probability(policy):
    """Return that of `Sow`'s better action."""
    parameters = policy(torch.tensor([[1.0, 0.0]])).parameters.expand(10_000, -1)
    actions = policy.actions.sample_independently(parameters, torch.Generator().manual_seed(0))
    return float((actions > 0).float().mean())


@pytest.mark.slow
@pytest.mark.learning
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({}, id="four learners"),
        pytest.param({"simulators": 1}, id="one simulator each"),
        pytest.param({"kwargs": {"cost": 0.01}}, id="every step has a cost"),
        pytest.param({"learners": 8, "simulators": 2, "kwargs": {"length": 24, "continuous": True}}, id="eight"),
        pytest.param({"learners": 3, "independent": True, "kwargs": {"length": 40}}, id="independent"),
        pytest.param(
            {
                "learners": 3,
                "simulators": 8,
                "kwargs": {"length": 40, "early": 0.05},
                "hyper": {"stepsPerUpdate": 512, "minibatches": 6, "discount": 1.0},
            },
            id="no discount",
        ),
    ],
)
def test_a_ring_takes_the_action_with_the_late_reward(train, options):
    notices, _, policy = train(**options)
    assert find_probability(policy) > 0.7
    assert not notices


@pytest.mark.slow
@pytest.mark.learning
@pytest.mark.parametrize(("discount", "early"), [(0.96, 0.5), (0.99, 0.9)])
def test_a_ring_takes_the_early_reward_that_the_discount_prefers(train, discount, early):
    notices, _, policy = train(kwargs={"early": early}, hyper={"discount": discount})
    assert find_probability(policy) < 0.3
    assert not notices


@pytest.mark.slow
@pytest.mark.learning
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"algorithm": "PPO"}, id="synchronous"),
        pytest.param({"algorithm": "PPO", "kwargs": {"length": 25}, "seed": 2}, id="out of phase"),
        pytest.param({"hyper": {"rollingWindow": False}}, id="whole rollouts"),
    ],
)
def test_a_run_that_cuts_off_the_reward_is_told_a_remedy_that_works(train, options):
    notices, _, _ = train(totalSteps=2048, **options)
    (simulators,) = re.findall(r"16 steps instead of 64.*simulators to (\d+)", notices[Kind.SHORT_HORIZON])
    notices, _, policy = train(simulators=int(simulators), **options)
    assert find_probability(policy) > 0.7
    assert not notices


@pytest.mark.slow
@pytest.mark.learning
def test_a_ring_with_rare_rewards_and_a_low_lambda_is_told_to_raise_it(train):
    notices, _, _ = train(totalSteps=2048, hyper={"gaeLambda": 0.95})
    (value,) = re.findall(r"16 steps instead of 64.*gaeLambda to (\d+)", notices[Kind.SHORT_HORIZON])
    notices, _, policy = train(hyper={"gaeLambda": float(value)})
    assert find_probability(policy) > 0.7
    assert not notices


@pytest.mark.parametrize(
    ("options", "is_told"),
    [
        pytest.param({"algorithm": "PPO"}, True, id="episodes outlast rollouts"),
        pytest.param({"algorithm": "PPO", "kwargs": {"length": 10**6}}, True, id="they never end"),
        pytest.param({"algorithm": "PPO", "kwargs": {"length": 15}}, True, id="they are out of phase"),
        pytest.param({"algorithm": "PPO", "kwargs": {"length": 16}}, False, id="they fit"),
        pytest.param({"algorithm": "PPO", "hyper": {"discount": 0.5}}, False, id="late rewards do not count"),
        pytest.param({"algorithm": "PPO", "learners": 1}, False, id="one learner"),
        pytest.param({"hyper": {"gaeLambda": 0.95}}, True, id="a short window and rare rewards"),
        pytest.param({"hyper": {"gaeLambda": 0.8}}, True, id="however little credit they lose"),
        pytest.param({}, False, id="rare rewards get a long window"),
        pytest.param({"task": "CartPole-v1"}, True, id="dense ones keep the short one"),
        pytest.param({"hyper": {"gaeLambda": 0.9}, "task": "Pendulum-v1"}, False, id="dense rewards"),
        pytest.param({"hyper": {"gaeLambda": 0.95}, "task": "Pendulum-v1"}, True, id="and much lost credit"),
    ],
)
def test_only_a_run_that_may_lose_late_rewards_is_told(train, options, is_told):
    assert list(train(totalSteps=1024, **options)[0]) == [Kind.SHORT_HORIZON] * is_told


@pytest.mark.parametrize(
    ("options", "is_told"),
    [
        pytest.param({}, True, id="a shared batch"),
        pytest.param({"hyper": {"stepsPerUpdate": None, "rolloutLength": 32}}, True, id="a batch for each"),
        pytest.param({"old": False}, False, id="a later release"),
        pytest.param({"task": "CartPole-v1"}, False, id="dense rewards"),
        pytest.param({"hyper": {"discount": 0.5}}, False, id="late rewards do not count"),
    ],
)
def test_a_ring_of_an_old_release_is_told_if_it_now_credits_late_rewards(train, options, is_told):
    notices, _, _ = train(totalSteps=512, **{"old": True} | options)
    assert ("start the run over" in notices.get(Kind.EARLY_REWARD_LEARNED, "")) == is_told


def remember(name, positions):
    return {"hiddenSizes": [16], "memory": {"id": f"remembered:{name}", "kwargs": {"positions": positions}}}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "reach"),
    [
        pytest.param({"learners": 1}, 28, id="one learner"),
        pytest.param({}, 28, id="a window"),
        pytest.param({"independent": True}, 28, id="independent"),
        pytest.param({"algorithm": "PPO"}, 16, id="whole rollouts"),
    ],
)
def test_a_memorys_gradients_reach_as_far_as_with_one_learner_or_the_run_says_how_far(train, options, reach):
    from remembered import TimedSequence

    TimedSequence.lengths.clear()
    task = {"task": "remembered:Corridor", "kwargs": {"least": 28, "most": 28}, "policy": remember("TimedSequence", 28)}
    hyper = {"gaeLambda": 0.95, "epochs": 1, "minibatches": 4, "rollingWindow": None}
    notices, _, _ = train(totalSteps=1024, hyper=hyper, **task, **options)
    assert max(TimedSequence.lengths) == reach
    assert (f"{reach} steps instead of 64" in notices.get(Kind.SHORT_MEMORY, "")) == (reach < 28)


@pytest.mark.slow
@pytest.mark.learning
def test_a_memory_with_a_position_for_each_step_trains_alike_with_and_without_sequence(train):
    hyper = {"stepsPerUpdate": 512, "epochs": 2, "minibatches": 2, "learningRate": 0.01, "discount": 0.8}
    options = {"simulators": 8, "learners": 1, "totalSteps": 3072, "hyper": hyper}
    policies = [
        train("remembered:Corridor", policy=remember(name, 82), **options)[2] for name in ("Timed", "TimedSequence")
    ]
    stepped, padded = (each(torch.tensor([[-1.0], [1.0]])).parameters for each in policies)
    torch.testing.assert_close(stepped, padded, atol=1e-3, rtol=0)
    assert stepped.abs().max() > 0.05, "an untrained policy is uniform"


@pytest.mark.parametrize(("possible", "steps"), [(16, 256), (2, 2048)])
def test_the_mode_has_the_steps_of_the_agents_that_play(train, possible, steps):
    options = {"kwargs": {"possible": possible, "alive": 2}, "hyper": {"stepsPerUpdate": 2048, "epochs": 1}}
    notices, mode, _ = train("late_rewards:Crowd", learners=1, totalSteps=2 * steps, **options)
    assert mode.to_json()["stepsPerUpdate"] == steps
    assert f"{steps:,} steps per update" in str(mode)
    assert list(notices) == [Kind.BATCH_NOT_FILLED] * (possible > 2)
    assert all("about 256 steps" in each and each.endswith("set it to 16,384") for each in notices.values())
