"""GALA-MB's real learners in virtual time: what they learn, what they survive, and what they refuse."""

import numpy as np
import pytest
import torch

import sac_cases
from gala import names
from gala.errors import SimulatorError, SpecError
from gala.spec import parse
from gala_worker.algorithms.model_based import fitting, imagination
from replay_runs import VirtualRun, act_greedily

pytestmark = pytest.mark.usefixtures("one_compute_thread")
DEMANDS = np.linspace(-0.9, 0.9, 19)


def make_spec(steps, gain, *, noise=0.0, **fields):
    controller = {"id": "controlled_plants:proportional", "kwargs": {"gain": gain}, "correction": True}
    environment = {"id": "controlled_plants:Oven", "kwargs": {"noise": noise}, "simulators": 8}
    spec = {"algorithm": "GALA-MB", "learners": 1, "totalSteps": steps, "seed": 1}
    spec["hyperparameters"] = {"gradientStepsPerStep": 0.05}
    return spec | {"environment": environment | {"controller": controller}} | fields


def measure_error(run, gain):
    """Return the mean error in W of the greedy actions."""
    x = act_greedily(run, np.stack([DEMANDS, 1000 + gain * DEMANDS], 1))[:, 0]
    return np.abs((gain - 400) * DEMANDS + 1000 * (0.4 * x + 0.6 * x**3)).mean()


def get_rule(run):
    return run.learners[0].algorithm.rule


@pytest.mark.learning
def test_a_ring_leaves_a_poor_controller_behind_and_predicts_its_gain():
    with VirtualRun(make_spec(4000, gain=0.0, learners=2)) as run:
        run.train()
        error, record = measure_error(run, 0.0), get_rule(run).record()
    assert error < 60  # the controller's is 190 W
    assert record["predictedGain"] == pytest.approx(4 * (190 - error) / 100, rel=0.35)
    assert record["rewardError"] < 0.3


@pytest.mark.learning
def test_noisy_rewards_cost_a_perfect_controller_little():
    with VirtualRun(make_spec(1500, gain=400.0, noise=10.0)) as run:
        run.train()
        assert get_rule(run).record()["rewardError"] > 0.9
        assert measure_error(run, 400.0) < 15


@pytest.mark.learning
def test_a_wrong_model_moves_the_correction_little_because_its_error_shows(monkeypatch):
    hasty = {"gradientStepsPerStep": 0.05, "learningRate": 0.005, "discount": 0.5}

    def train():
        with VirtualRun(make_spec(2000, gain=400.0, hyperparameters=hasty)) as run:
            outcomes = run.learners[0].agent._acting.policy.world.outcomes
            outcomes.linear.data[:, 3, 0] = 1.0  # it promises rewards for more power
            run.train()
            return measure_error(run, 400.0), get_rule(run).record()["rewardError"]

    monkeypatch.setattr("gala_worker.algorithms.model_based.rule.MODEL_RATE", 0.0)
    error, reward_error = train()
    assert reward_error > 1
    monkeypatch.setattr(fitting, "measure_errors", lambda *arguments: torch.zeros(2, 2))
    assert error < 0.5 * train()[0]


def test_a_correction_begins_quietly_also_after_a_resume(tmp_path):
    def read_loudness():
        policy = run.learners[0].agent._acting.policy
        return policy.actions._split(policy.policy_head.bias[None])[1].exp().item() / policy.initial_noise

    for steps in (700, 0):
        with VirtualRun(make_spec(5000, gain=400.0), folder=tmp_path) as run:
            assert read_loudness() == pytest.approx(0.1, rel=0.01)
            run.train(steps)
            run.save()
            assert (read_loudness() > 0.14) == bool(steps)


@pytest.mark.parametrize("factor", [float("inf"), 1e15])
def test_a_gradient_that_explodes_costs_the_model_nothing_and_moves_the_policy_no_further(monkeypatch, factor):
    def train():
        with VirtualRun(make_spec(400, gain=0.0)) as run:
            first = run.average()
            run.train()
            policy, size = run.learners[0].agent._acting.policy, run.learners[0].agent.flat.trainable.numel()
            actor = size - sum(each.numel() for each in policy.world.parameters())
            assert run.average().isfinite().all()
            assert not run.learners[0].counters.skipped_updates
            return (run.average() - first)[:actor].norm(), policy.world.dynamics.linear.norm().item()

    usual, explosions = train(), []

    def explode(*arguments, compute=imagination.compute_policy_loss):
        explosions.append(factor)
        return compute(*arguments) * factor

    monkeypatch.setattr(imagination, "compute_policy_loss", explode)
    moved, learned = train()
    assert len(explosions) == 7
    assert moved < 1.5 * usual[0]
    assert learned == pytest.approx(usual[1], rel=0.01)


def test_a_resume_has_the_model_and_all_three_optimisers(tmp_path):
    states = []
    for steps in (400, 0):
        with VirtualRun(make_spec(1000, gain=0.0), folder=tmp_path) as run:
            run.train(steps)
            run.save()
            run.learners[0].agent._acting.policy.set_noise(0.1)  # a resume begins quietly
            states.append([run.average(), *(each.clone() for each in get_rule(run).optimizer_state.values())])
    assert len(states[0]) == 14
    assert all(each.any() for each in states[0])
    assert all(map(torch.equal, *states, strict=False))


@pytest.mark.slow
def test_recorded_steps_fill_half_of_the_segments(tmp_path):
    fields = {"algorithm": "GALA-MB", "hyperparameters": {"gradientStepsPerStep": 0.03}}
    recorded = sac_cases.train(tmp_path, "dict", "box", **fields)
    spec = sac_cases.make_fields("dict", "box", **fields, learners=1, experience=[{"run": str(recorded)}])
    with VirtualRun(spec) as run:
        experience = run.learners[0].algorithm.experience
        experience.recorded.rewards[:] = 50
        run.train()
        examples, scales = get_rule(run)._examples, run.learners[0].agent._acting.policy.world.scales
    assert (examples.rewards[0] * scales.reward_size + scales.reward_mean > 25).float().mean() == 0.5


@pytest.mark.parametrize(
    ("observations", "actions", "policy", "message"),
    [
        ("large", "box", {}, "GALA-MB needs observations without images.*use GALA-SAC"),
        ("vector", "box", {"network": "sac_cases:normalised"}, "the built-in mlp.*use GALA-SAC"),
        ("vector", "discrete", {}, "GALA-MB needs continuous actions.*use GALA-PPO"),
        ("vector", "unbounded", {}, "GALA-MB needs bounded actions.*use GALA-PPO"),
    ],
)
def test_spaces_and_networks_that_it_cannot_take_are_refused(observations, actions, policy, message):
    spec = sac_cases.make_fields(observations, actions, algorithm="GALA-MB", learners=1, policy=policy)
    with pytest.raises(SimulatorError, match=message), VirtualRun(spec):
        pass


@pytest.mark.parametrize(
    "fields",
    [
        {"policy": {"critic": {}}},
        {"policy": {"normalizeObservations": False}},
    ],
)
def test_settings_that_it_cannot_follow_are_refused(fields):
    document = {"apiVersion": names.API_VERSION, "kind": names.KIND, "metadata": {"name": "run"}}
    with pytest.raises(SpecError, match=r"for algorithm GALA-MB.*use GALA-SAC"):
        parse(document | {"spec": {"algorithm": "GALA-MB", "environment": {"id": "Pendulum-v1"}, **fields}})
