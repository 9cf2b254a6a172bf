"""PPO's loss against a loop over transitions, and its update against torch's Adam."""

from __future__ import annotations

import dataclasses
import math
from contextlib import nullcontext
from typing import Any

import pytest
import torch
from torch import Tensor

from collectors import build_collector
from dummy_transitions import assert_dummies_do_not_matter
from gala.spec import GalaRun, Hyperparameters, Policy, parse
from gala_worker.algorithms.optimizers.outer_momentum import OuterMomentum
from gala_worker.algorithms.ppo.rule import (
    ADAPTIVE_RATES,
    MAX_UPDATE_KL,
    PPO,
    adapt_learning_rate,
)
from gala_worker.algorithms.updates.losses import (
    A2CLoss,
    a2c_loss,
    make_clipped_objective,
    measure_divergence,
    normalise_advantages,
)
from gala_worker.algorithms.updates.returns import compute_targets
from gala_worker.backends.cpu.backend import CpuBackend
from gala_worker.backends.cpu.cache.rollout import ActivationCache
from gala_worker.environments import make_simulators
from gala_worker.model import PolicyNetwork, make_policy
from gala_worker.model.batch import forward_batch
from gala_worker.model.flat import FlatState
from gala_worker.rollout import Rollout
from plain_path import plain_path

VALUE, ENTROPY, CLIP = 0.5, 0.01, 0.2


def arguments(seed: int, *shape: int) -> dict[str, Tensor]:
    generator = torch.Generator().manual_seed(seed)

    def normal() -> Tensor:
        return torch.randn(*shape, generator=generator)

    log_prob = normal().abs().neg()
    return {
        "log_prob": log_prob.clone().requires_grad_(),
        "behaviour_log_prob": log_prob + 0.3 * normal(),  # ratios on both sides of both clips
        "entropy": normal().abs().requires_grad_(),
        "values": normal().requires_grad_(),
        "returns": normal(),
        "advantages": normal(),
        "valid": torch.rand(*shape, generator=generator) < 0.7,
    }


def loss_of(given: dict[str, Tensor]) -> A2CLoss:
    rest = dict(given)
    objective = make_clipped_objective(rest.pop("behaviour_log_prob"), given["valid"], CLIP)
    return a2c_loss(**rest, objective=objective, value_coefficient=VALUE, entropy_coefficient=ENTROPY)


@pytest.mark.parametrize("shape", [(1, 1), (1, 64), (5, 16)])
@pytest.mark.parametrize("seed", range(4))
def test_loss_is_that_of_equation_7_over_valid_transitions(seed: int, shape: tuple[int, int]) -> None:
    given = arguments(seed, *shape)
    flat = {name: tensor.detach().flatten().tolist() for name, tensor in given.items()}
    chosen = [i for i, valid in enumerate(flat["valid"]) if valid]
    count = max(len(chosen), 1)
    policy = 0.0
    for i in chosen:
        ratio = math.exp(flat["log_prob"][i] - flat["behaviour_log_prob"][i])
        advantage = flat["advantages"][i]
        policy -= min(ratio * advantage, min(max(ratio, 1 - CLIP), 1 + CLIP) * advantage) / count
    value = sum((flat["returns"][i] - flat["values"][i]) ** 2 for i in chosen) / count
    entropy = sum(flat["entropy"][i] for i in chosen) / count
    loss = loss_of(given)
    assert float(loss.policy) == pytest.approx(policy, abs=1e-5)
    assert float(loss.value) == pytest.approx(value, abs=1e-5)
    assert float(loss.entropy) == pytest.approx(entropy, abs=1e-5)
    assert float(loss.total.detach()) == pytest.approx(policy + VALUE * value - ENTROPY * entropy, abs=1e-5)


def test_a_ratio_beyond_the_clip_gives_no_gradient_where_the_advantage_asks_for_more_of_it() -> None:
    given = arguments(0, 1, 4)
    given["valid"].fill_(True)
    given["advantages"] = torch.tensor([[1.0, -1.0, 1.0, -1.0]])
    given["behaviour_log_prob"] = given["log_prob"].detach() - torch.tensor([[1.0, 1.0, -1.0, -1.0]])
    loss_of(given).total.backward()
    moved = given["log_prob"].grad
    assert moved is not None
    # Too likely and good, or too unlikely and bad: left alone. The other two are on the wrong side and are pulled back.
    assert moved.ne(0).tolist() == [[False, True, True, False]]


def test_at_ratio_one_the_gradient_is_that_of_the_policy_gradient() -> None:
    given = arguments(1, 5, 6)
    given["behaviour_log_prob"] = given["log_prob"].detach().clone()
    loss_of(given).total.backward()
    valid = given["valid"]
    expected = torch.where(valid, -given["advantages"] / valid.sum(), torch.zeros(()))
    torch.testing.assert_close(given["log_prob"].grad, expected)


@pytest.mark.parametrize("junk", [1e30, math.inf, math.nan])
def test_the_contents_of_dummy_transitions_do_not_matter(junk: float) -> None:
    assert_dummies_do_not_matter(arguments(5, 5, 4), loss_of, junk)


def test_normalised_advantages_have_mean_0_and_deviation_1_over_the_valid_ones() -> None:
    given = arguments(3, 5, 16)
    given["advantages"][~given["valid"]] = math.nan
    chosen = normalise_advantages(given["advantages"] * 7 + 3, given["valid"])[given["valid"]]
    assert float(chosen.mean()) == pytest.approx(0.0, abs=1e-6)
    assert float(chosen.std()) == pytest.approx(1.0, rel=1e-5)


def test_a_single_valid_advantage_is_not_normalised() -> None:
    lonely = torch.tensor([[2.0, 5.0]])
    assert torch.equal(normalise_advantages(lonely, torch.tensor([[True, False]])), lonely)


# ---------------------------------------------------------------- the update


def hyperparameters(**changes: Any) -> Hyperparameters:
    document: dict[str, Any] = {
        "apiVersion": "gala.dev/v1alpha1",
        "kind": "GalaRun",
        "metadata": {"name": "test"},
        "spec": {
            "learners": 4,
            "algorithm": "GALA-PPO",
            "environment": {"id": "CartPole-v1", "simulators": 4},
            "hyperparameters": {"rolloutLength": 8, "learningRate": 1e-3, **changes},
        },
    }
    run: GalaRun = parse(document)
    return run.spec.hyperparameters


class Learner:
    """A CartPole policy with one recorded rollout."""

    def __init__(self, *, recurrent: bool = False, simulators: int = 4, **changes: Any) -> None:
        from gala.spec import Environment

        self.hyper = hyperparameters(**changes)
        self.simulators = make_simulators(Environment(id="CartPole-v1"), simulators)
        self.policy: PolicyNetwork = make_policy(
            self.simulators.observation_space,
            self.simulators.action_space,
            Policy(recurrent=recurrent, normalizeObservations=False),
            seed=1,
        )
        self.flat = FlatState(self.policy, self.policy.gossiped_buffers())
        self.ppo = PPO(self.policy, self.flat, self.hyper, CpuBackend())
        self.collector = build_collector(
            self.simulators,
            self.policy,
            rollout_length=self.hyper.rollout_length,
            clip_rewards=False,
            compute_type=torch.float32,
            seed=1,
            record=True,
        )
        self.rollout = self.collector.collect()
        while not self.rollout.recording.starts[1:-1].any():  # until an episode starts within the rollout
            self.rollout = self.collector.collect()
        self.simulators.close()


@pytest.mark.parametrize("recurrent", [False, True])
def test_each_epoch_sees_every_transition_once(recurrent: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    with plain_path():
        learner = Learner(recurrent=recurrent, epochs=3, minibatches=2)
    seen: list[Tensor] = []

    def watched(*given: Tensor, **options: Any) -> A2CLoss:
        seen.append(given[3])  # the returns, which differ for every transition
        return a2c_loss(*given, **options)

    monkeypatch.setattr("gala_worker.algorithms.ppo.gradient.a2c_loss", watched)
    learner.ppo.update(learner.rollout, 0.0)
    assert len(seen) == 6
    epochs = [torch.cat([part.flatten() for part in seen[k : k + 2]]).sort().values for k in (0, 2, 4)]
    assert epochs[0].numel() == 32
    assert torch.equal(epochs[0], epochs[1])
    assert torch.equal(epochs[0], epochs[2])
    assert not torch.equal(seen[0], seen[2])
    if recurrent:
        assert all(part.shape == (8, 2) for part in seen)


@pytest.mark.slow
@pytest.mark.parametrize("normalized", [True, False])
@pytest.mark.parametrize("recurrent", [False, True])
def test_one_epoch_of_one_minibatch_is_one_step_of_torch_adam_on_the_policy_gradient(
    recurrent: bool, normalized: bool
) -> None:
    learner = Learner(recurrent=recurrent, epochs=1, minibatches=1, normalizeAdvantages=normalized)
    rollout, hyper = learner.rollout, learner.hyper
    twin = torch.nn.Parameter(learner.flat.trainable.clone())
    reference = torch.optim.Adam([twin], lr=hyper.learning_rate, eps=hyper.adam_epsilon)
    twin.grad = gradient_of_the_first_step(learner, rollout)
    torch.nn.utils.clip_grad_norm_([twin], hyper.max_gradient_norm)
    reference.step()
    update = learner.ppo.update(rollout, 0.0, measure_update=True)
    torch.testing.assert_close(learner.flat.trainable, twin.detach(), rtol=1e-4, atol=2e-5)
    assert update.step.update_norm is not None
    assert update.step.update_norm > 0


def gradient_of_the_first_step(learner: Learner, rollout: Rollout) -> Tensor:
    """Compute the gradient from the activation cache, which PPO does not use. The ratio is 1 throughout."""
    hyper, distribution = learner.hyper, learner.policy.actions
    returns, advantages = compute_targets(
        *(rollout.rewards, rollout.values, rollout.terminated, rollout.truncated),
        discount=hyper.discount,
        gae_lambda=hyper.gae_lambda,
    )
    recording = rollout.recording
    cache = ActivationCache(learner.policy, *rollout.valid.shape)
    cache.begin(recording.state)
    for observations, starts in zip(recording.observations[:-1], recording.starts[:-1], strict=True):
        cache.act(observations, starts)
    parameters, values = cache.replay()
    log_prob = distribution.log_prob(parameters, rollout.actions)
    valid = rollout.valid
    chosen = advantages[valid]
    if hyper.normalize_advantages:
        advantages = (advantages - chosen.mean()) / chosen.std()
    loss = -(log_prob * advantages)[valid].mean() + hyper.value_coefficient * (returns - values)[valid].square().mean()
    learner.flat.differentiate(loss - hyper.entropy_coefficient * distribution.entropy(parameters)[valid].mean())
    return learner.flat.gradient.clone()


def test_the_linear_clip_range_schedule_decays_to_zero(monkeypatch: pytest.MonkeyPatch) -> None:
    seen: list[float] = []

    def watched(behaviour: Tensor, valid: Tensor, clip_range: Tensor) -> Any:
        seen.append(clip_range)
        return make_clipped_objective(behaviour, valid, clip_range)

    monkeypatch.setattr("gala_worker.algorithms.ppo.gradient.make_clipped_objective", watched)
    for schedule in ("constant", "linear"):
        with plain_path():
            learner = Learner(epochs=1, minibatches=1, clipRange=0.2, clipRangeSchedule=schedule)
        for progress in (0.0, 0.75, 1.0):
            learner.ppo.update(learner.rollout, progress)
    assert seen == pytest.approx([0.2, 0.2, 0.2, 0.2, 0.05, 0.0])


def test_equal_seeds_give_equal_updates_and_the_recorded_rollout_stays_as_it_is() -> None:
    first, second = Learner(minibatches=3), Learner(minibatches=3)
    assert first.rollout.recording is not None
    before = first.rollout.recording.observations.clone()
    assert first.ppo.update(first.rollout, 0.0).step == second.ppo.update(second.rollout, 0.0).step
    assert torch.equal(first.flat.vector, second.flat.vector)
    assert torch.equal(first.rollout.recording.observations, before)


def test_a_recurrent_policy_has_at_most_one_minibatch_per_simulator() -> None:
    learner = Learner(recurrent=True, simulators=2, epochs=1, minibatches=4)
    learner.ppo.update(learner.rollout, 0.0)
    assert int(learner.ppo.optimizer.state["optimizer.steps"]) == 2


both_paths = pytest.mark.parametrize("path", [nullcontext, plain_path], ids=["numpy", "torch"])


def test_the_approximate_kl_and_the_clip_fraction_are_those_of_the_distributions() -> None:
    old, new = torch.tensor([0.5, 0.3, 0.2]), torch.tensor([0.3, 0.33, 0.37])
    actions = torch.tensor([[0] * 5 + [1] * 3 + [2] * 2 + [0]])  # in their exact shares, and a dummy step
    valid = torch.arange(11).unsqueeze(0) < 10
    kl, fraction = measure_divergence(new.log()[actions], old.log()[actions], valid, 0.2)
    assert (float(kl), float(fraction)) == pytest.approx((float((old * (old / new).log()).sum()), 0.7), rel=1e-5)


def replay(learner: Learner) -> tuple[float, Tensor]:
    """Return the KL of the present policy from the acting one, and its values."""
    rollout, log_prob = learner.rollout, learner.policy.actions.log_prob
    with torch.no_grad():
        parameters, values = forward_batch(learner.policy, rollout.recording.observations)
    log_probs = log_prob(parameters[:-1], rollout.actions), log_prob(rollout.recording.parameters, rollout.actions)
    return float(measure_divergence(*log_probs, rollout.valid, 0.2)[0]), values


@both_paths
def test_an_update_records_its_diagnostics(path: Any) -> None:
    with path():
        once, twice = (Learner(epochs=epochs, minibatches=1, learningRate=0.02) for epochs in (1, 2))
    rollout = once.rollout
    returns = compute_targets(
        rollout.rewards, rollout.values, rollout.terminated, rollout.truncated, discount=0.99, gae_lambda=0.95
    ).returns[rollout.valid]
    first, second = once.ppo.update(rollout, 0.0).record(), twice.ppo.update(twice.rollout, 0.0).record()
    explained = 1 - (returns - rollout.values[:-1][rollout.valid]).var() / returns.var()
    assert first["explainedVariance"] == pytest.approx(float(explained), abs=1e-5)
    assert (first["approxKl"], first["clipFraction"]) == pytest.approx((0, 0), abs=1e-6)
    assert second["approxKl"] == pytest.approx(replay(once)[0] / 2, rel=1e-2)
    assert second["approxKl"] > 1e-4
    assert "actionStd" not in first


@both_paths
def test_a_target_kl_ends_the_update_before_the_first_step_that_starts_beyond_it(path: Any) -> None:
    with path():
        limited = Learner(epochs=100, minibatches=1, targetKl=0.002)
        limited.ppo.update(limited.rollout, 0.0)
        steps = int(limited.ppo.optimizer.state["optimizer.steps"])
        shorter = Learner(epochs=steps - 1, minibatches=1)
    shorter.ppo.update(shorter.rollout, 0.0)
    assert replay(shorter)[0] <= 1.5 * 0.002 < replay(limited)[0]


@pytest.mark.parametrize(
    ("rate", "kl", "expected"),
    [(3e-3, 0.021, 2e-3), (3e-3, 0.02, 3e-3), (3e-3, 0.005, 3e-3), (2e-3, 0.004, 3e-3), (1e-3, math.nan, 1e-3),
     (9e-3, 0.0, ADAPTIVE_RATES[1]), (1.1e-5, 1.0, ADAPTIVE_RATES[0]), (1e-6, 1.0, 1e-6)],
)  # fmt: skip
def test_the_adaptive_rate_moves_towards_the_target_within_its_bounds(rate: float, kl: float, expected: float) -> None:
    assert adapt_learning_rate(rate, kl, 0.01) == pytest.approx(expected)


@pytest.mark.parametrize(("target", "direction"), [(1e-7, -1), (10, 1)])
def test_an_adaptive_rate_changes_after_every_minibatch_and_carries_over(target: float, direction: int) -> None:
    learner = Learner(epochs=3, minibatches=1, targetKl=target, learningRateSchedule="adaptive")
    rates = [learner.ppo.update(learner.rollout, 0.5).learning_rate for _ in range(2)]
    assert rates == pytest.approx([1e-3 * 1.5 ** (2 * direction), 1e-3 * 1.5 ** (4 * direction)])


@both_paths
def test_recomputed_advantages_are_those_of_the_critic_after_the_previous_epoch(path: Any) -> None:
    with path():
        learner, twin, plain = (
            Learner(epochs=epochs, minibatches=1, learningRate=0.02, recomputeAdvantages=recomputes)
            for epochs, recomputes in ((2, True), (1, False), (2, False))
        )
    for each in (learner, twin, plain):
        each.ppo.update(each.rollout, 0.0)
    twin.ppo.update(dataclasses.replace(twin.rollout, values=replay(twin)[1], num_steps=0), 0.0)  # no new steps
    torch.testing.assert_close(learner.flat.trainable, twin.flat.trainable, rtol=1e-3, atol=1e-4)
    assert not torch.allclose(learner.flat.trainable, plain.flat.trainable, rtol=1e-3, atol=1e-4)


@pytest.mark.parametrize(("rate", "is_limited"), [(5e-5, False), (2e-2, True)])
def test_momentum_extends_the_whole_update_within_a_limit_on_its_kl(rate: float, is_limited: bool) -> None:
    settings = {"simulators": 1, "rolloutLength": 64, "epochs": 4, "learningRate": rate, "clipRange": 0.05}
    learner, plain = Learner(**settings), Learner(**settings)
    before = plain.flat.trainable.clone()
    momentum = learner.ppo.momentum = OuterMomentum(before)
    momentum.weight = 20.0
    update = learner.ppo.update(learner.rollout, 0.0, measure_update=True)
    plain.ppo.update(plain.rollout, 0.0)
    expected = plain.flat.trainable.clone()
    twin = OuterMomentum(before)
    twin.weight = 20.0
    twin.extend_(expected, before)
    kl, limit = update.record()["updateKl"], MAX_UPDATE_KL * 0.05**2
    assert (kl > limit) == is_limited
    torch.testing.assert_close(learner.flat.trainable, before + min(1, math.sqrt(limit / kl)) * (expected - before))
    assert update.update_norm == pytest.approx(float((learner.flat.trainable - before).norm()))
    assert replay(learner)[0] < 1.5 * limit
