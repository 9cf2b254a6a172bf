"""Learners that share a batch credit late rewards as one learner does."""

from pathlib import Path

import numpy as np
import pytest
import torch

from gala.formats.notices import Kind
from gala_worker.algorithms.ppo.centre import RunningCentre
from gala_worker.system.notices import Channel
from gala_worker.training.checks.base import Training
from gala_worker.training.checks.batch_check import BatchFillCheck

ROOT = Path(__file__).parents[4]
SETTINGS = {"stepsPerUpdate": 256, "gaeLambda": 1.0, "learningRate": 1e-3, "epochs": 4}
USUAL_CREDIT = {"hyper": {"gaeLambda": 0.95}}
BUSY = {"task": "late_rewards:BusySow", **USUAL_CREDIT}


@pytest.mark.parametrize(
    ("simulators", "episode", "trace", "centre"),
    [(1, 32, 0.94, 3), (1, 200, 0.99, 3), (1, 200, 0.94, None), (1, 4, 0.99, None), (8, 32, 0.99, None)],
)
def test_the_centre_is_a_running_mean_only_for_few_episodes_that_credit_spans(simulators, episode, trace, centre):
    scales = RunningCentre(64 * simulators, trace)
    for steps in np.arange(1, 1025).reshape(-1, 16, 1):
        scales.add_segment(np.full(simulators, 16), np.tile(steps % episode == 0, simulators))
        scales.add_window(3.0)
    assert scales.centre == centre


@pytest.fixture
def train(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "benchmarks/shared")
    monkeypatch.syspath_prepend(ROOT / "tests/support/environments")
    from virtual_run import VirtualRun

    def train(task="late_rewards:Sow", *, simulators=4, kwargs=(), independent=False, hyper=(), **changes):
        """Return the notices by kind, rank 0's mode, and the final policy."""
        environment = {"id": task, "simulators": simulators, "kwargs": dict(kwargs), "independent": independent}
        spec = {"algorithm": "GALA-PPO", "environment": environment, "learners": 4, "totalSteps": 12_288, "seed": 1}
        with VirtualRun(spec | {"hyperparameters": SETTINGS | dict(hyper)} | changes) as run, Channel() as channel:
            agent, algorithm, counters = run.learners[0]
            training, step = Training(run.plan, counters, algorithm), algorithm.step
            if (watch := algorithm.consumer.watch) is not None:
                check = BatchFillCheck(watch)
                algorithm.step = lambda *args, **options: check.on_update(training, step(*args, **options))
            run.train()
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
        pytest.param({"algorithm": "PPO"}, id="synchronous"),
        pytest.param({"algorithm": "PPO", "kwargs": {"length": 25}, "seed": 2}, id="out of phase"),
        pytest.param({"hyper": {"rollingWindow": False}}, id="whole rollouts"),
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
@pytest.mark.parametrize("simulators", [None, 16], ids=["divided", "16 each"])
@pytest.mark.parametrize("steps", [None, 2048])
@pytest.mark.parametrize("learners", [2, 4, 8])
@pytest.mark.parametrize("algorithm", ["GALA-PPO", "PPO"])
def test_a_late_reward_is_learned_with_the_default_hyperparameters(train, algorithm, learners, steps, simulators):
    options = {"algorithm": algorithm, "learners": learners, "hyperparameters": {"stepsPerUpdate": steps}}
    task = {"simulators": simulators, "kwargs": {"length": 40, "early": 0.02}}
    _, mode, policy = train(totalSteps=50_000, **task, **options)
    assert mode.batch.rollout_length == 128
    assert find_probability(policy) > 0.5, "the greedy action is the better one"


@pytest.mark.slow
@pytest.mark.learning
@pytest.mark.parametrize("others", [{"ramp": 1.0}, {"noise": 0.4}], ids=str)
def test_a_late_reward_among_dense_ones_is_learned_by_many_simulators(train, others):
    task = {"task": "late_rewards:BusySow", "simulators": 16, "kwargs": {"length": 20, "early": 0.1} | others}
    _, _, policy = train(totalSteps=50_000, learners=8, hyperparameters={}, **task)
    assert find_probability(policy) > 0.6, "short rollouts give 0.01 and 0.15"


@pytest.mark.parametrize(
    ("options", "length"),
    [
        pytest.param({}, 64, id="rare rewards"),
        pytest.param({"hyper": {"gaeLambda": 0.8}}, 64, id="however little credit they would lose"),
        pytest.param({"kwargs": {"length": 10**6}}, 64, id="episodes never end"),
        pytest.param({"kwargs": {"length": 15}}, 64, id="they are out of phase"),
        pytest.param({"kwargs": {"length": 16}}, 16, id="they fit"),
        pytest.param({"kwargs": {"length": 3}}, 16, id="they are short"),
        pytest.param({"hyper": {"discount": 0.5}}, 16, id="late rewards do not count"),
        pytest.param({"task": "CartPole-v1", **USUAL_CREDIT}, 64, id="dense rewards"),
        pytest.param(BUSY | {"kwargs": {"ramp": 1.0}}, 64, id="they hide a late reward"),
    ],
)
@pytest.mark.parametrize("algorithm", ["GALA-PPO", "PPO"])
def test_more_simulators_shorten_only_rollouts_that_lose_no_reward(train, algorithm, options, length):
    _, mode, _ = train(totalSteps=1024, algorithm=algorithm, **options)
    assert mode.batch.rollout_length == length
    assert ("late rewards" in str(mode)) == (length > 16)


def remember(name, positions):
    return {"hiddenSizes": [16], "memory": {"id": f"remembered:{name}", "kwargs": {"positions": positions}}}


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"learners": 1}, id="one learner"),
        pytest.param({}, id="a window"),
        pytest.param({"independent": True}, id="independent"),
        pytest.param({"algorithm": "PPO"}, id="whole rollouts"),
    ],
)
def test_a_memorys_gradients_reach_as_far_as_with_one_learner(train, options):
    from remembered import TimedSequence

    TimedSequence.lengths.clear()
    task = {"task": "remembered:Corridor", "kwargs": {"least": 28, "most": 28}, "policy": remember("TimedSequence", 28)}
    hyper = {"discount": 0.5, "epochs": 1, "minibatches": 4, "rollingWindow": None}
    train(totalSteps=1024, hyper=hyper, **task, **options)
    assert max(TimedSequence.lengths) == 28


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
