"""The IMPALA update: equal to A2C's on on-policy data, and bounded on off-policy data."""

from __future__ import annotations

import math
from typing import Any

import gymnasium
import numpy as np
import pytest
import torch
from torch import Tensor

from collectors import build_collector
from gala.spec import Environment, Hyperparameters, Policy
from gala_worker.algorithms.a2c.rule import A2C
from gala_worker.backends.cpu.backend import CpuBackend
from gala_worker.baselines.parameter_server.impala_rollouts import MAX_REWARD, RolloutBatch, RolloutLayout
from gala_worker.baselines.parameter_server.impala_update import Impala
from gala_worker.environments import Simulators, Transition, make_simulators
from gala_worker.model import PolicyNetwork, make_policy
from gala_worker.model.flat import FlatState
from gala_worker.rollout import Collector, Rollout

T, B = 12, 4
HYPER: dict[str, Any] = {
    "learning_rate": 1e-3,
    "learning_rate_schedule": "linear",
    "rollout_length": T,
    "max_gradient_norm": 40.0,
    "rms_prop_epsilon": 0.01,
}


class RandomSimulators:
    """Simulators with random observations of any space, whose episodes both terminate and truncate."""

    def __init__(self, observation_space: gymnasium.spaces.Box, action_space: gymnasium.Space[Any]) -> None:
        self.num_simulators = B
        self.max_episode_steps = None
        self.observation_space = observation_space
        self.action_space = action_space
        self._random = np.random.default_rng(1)
        self._ended = np.zeros(B, np.bool_)

    def reset(self, seed: int) -> np.ndarray:
        return self._observe()

    def step(self, actions: np.ndarray) -> Transition:
        dummy = self._ended
        terminated, truncated = (self._random.random((2, B)) < 0.15) & ~dummy
        self._ended = terminated | truncated
        rewards = self._random.normal(size=B).astype(np.float32)
        return Transition(self._observe(), rewards, terminated, truncated & ~terminated, ~dummy, dummy)

    def pop_episodes(self) -> list[Any]:
        return []

    def close(self) -> None:
        pass

    def _observe(self) -> np.ndarray:
        space = self.observation_space
        if space.dtype == np.uint8:
            return self._random.integers(0, 256, (B, *space.shape), np.uint8)
        return self._random.normal(size=(B, *space.shape)).astype(np.float32)


VECTOR = gymnasium.spaces.Box(-math.inf, math.inf, (5,), np.float32)
ATARI = gymnasium.spaces.Box(0, 255, (4, 84, 84), np.uint8)
KINDS = {
    "vectors, choices": (VECTOR, gymnasium.spaces.Discrete(3), False),
    "vectors, choices, recurrent": (VECTOR, gymnasium.spaces.Discrete(3), True),
    "vectors, forces": (VECTOR, gymnasium.spaces.Box(-1.0, 1.0, (2,), np.float32), False),
    "vectors, switches": (VECTOR, gymnasium.spaces.MultiBinary(2), False),
    "images, choices": (ATARI, gymnasium.spaces.Discrete(6), False),
}


def learner(simulators: Simulators, *, recurrent: bool = False) -> tuple[PolicyNetwork, FlatState]:
    spec = Policy(recurrent=recurrent)
    policy = make_policy(simulators.observation_space, simulators.action_space, spec, seed=3)
    return policy, FlatState(policy, policy.gossiped_buffers())


def collector(simulators: Simulators, policy: PolicyNetwork, *, record: bool = True) -> Collector:
    return build_collector(
        simulators,
        policy,
        rollout_length=T,
        clip_rewards=False,
        compute_type=torch.float32,
        seed=1,
        record=record,
        observe=False,
    )


@pytest.mark.parametrize("reduction", ["mean", "sum"])
@pytest.mark.parametrize("kind", list(KINDS))
def test_on_policy_data_gives_the_a2c_update(kind: str, reduction: str) -> None:
    observations, actions, recurrent = KINDS[kind]
    hyper = Hyperparameters(**HYPER, loss_reduction=reduction, value_coefficient=0.7, entropy_coefficient=0.05)

    def acted(*, record: bool) -> tuple[PolicyNetwork, FlatState, Rollout]:
        simulators = RandomSimulators(observations, actions)
        policy, flat = learner(simulators, recurrent=recurrent)
        collect = collector(simulators, policy, record=record)
        collect.collect()  # so that the next rollout starts in mid-episode
        return policy, flat, collect.collect()

    policy, flat, rollout = acted(record=False)
    assert not rollout.valid.all()
    expected = A2C(policy, flat, hyper, CpuBackend()).update(rollout, 0.25, measure_update=True)
    a2c, gradient = flat.trainable, flat.gradient
    policy, flat, recorded = acted(record=True)
    assert torch.equal(recorded.actions, rollout.actions)
    start = flat.trainable.clone()
    update = Impala(policy, flat, hyper, CpuBackend()).update(
        RolloutBatch.from_rollout(recorded), 0.25, measure_update=True
    )
    scale = float(gradient.abs().max())
    torch.testing.assert_close(flat.gradient, gradient, rtol=1e-3, atol=1e-4 * scale)
    torch.testing.assert_close(flat.trainable, a2c, rtol=1e-3, atol=1e-5)
    assert update.learning_rate == expected.learning_rate == pytest.approx(7.5e-4)
    assert float(update.loss.value) == pytest.approx(float(expected.loss.value), rel=1e-4)
    assert update.step.update_norm == pytest.approx(expected.step.update_norm, rel=1e-2)
    assert not torch.equal(flat.trainable, start)


def gradient_of(policy: PolicyNetwork, flat: FlatState, batch: RolloutBatch, **hyper: Any) -> Tensor:
    start = flat.vector.clone()
    Impala(policy, flat, Hyperparameters(**HYPER | hyper), CpuBackend()).update(batch, 0.0)
    flat.vector.copy_(start)
    return flat.gradient.clone()


def pole() -> tuple[PolicyNetwork, FlatState, RolloutBatch]:
    simulators = make_simulators(Environment(id="CartPole-v1"), B)
    policy, flat = learner(simulators)
    return policy, flat, RolloutBatch.from_rollout(collector(simulators, policy).collect())


def behaved(policy: PolicyNetwork, batch: RolloutBatch, log_ratio: float) -> RolloutBatch:
    """Return the batch with behaviour probabilities such that pi / mu = exp(log_ratio)."""
    wanted = policy.actions.log_prob(batch.parameters, batch.actions) - log_ratio
    taken = torch.nn.functional.one_hot(batch.actions, 2).to(torch.float32)
    others = torch.log1p(-wanted.exp())
    return batch._replace(parameters=torch.where(taken == 1, wanted.unsqueeze(-1), others.unsqueeze(-1)))


def test_actions_that_became_less_likely_get_less_weight() -> None:
    policy, flat, batch = pole()
    # Without a discount every transition stands alone, weighted with its ratio.
    plain = {"value_coefficient": 0.0, "entropy_coefficient": 0.0, "discount": 0.0}
    same, less = (gradient_of(policy, flat, behaved(policy, batch, ratio), **plain) for ratio in (0.0, -0.4))
    assert float(less.norm() / same.norm()) == pytest.approx(math.exp(-0.4), rel=0.01)
    assert torch.cosine_similarity(less, same, dim=0) > 0.999


def test_actions_that_became_more_likely_get_more_weight_up_to_the_clip() -> None:
    policy, flat, batch = pole()
    often = behaved(policy, batch, 1.5)
    once = gradient_of(policy, flat, batch)
    torch.testing.assert_close(gradient_of(policy, flat, often), once, rtol=1e-3, atol=1e-4)
    more = gradient_of(policy, flat, often, vtrace_rho_clip=2.0)
    assert float(more.norm()) > 1.5 * float(once.norm())


def test_gae_lambda_is_the_trace_decay() -> None:
    policy, flat, batch = pole()
    long, short = (gradient_of(policy, flat, batch, gae_lambda=decay) for decay in (1.0, 0.5))
    assert torch.equal(long, gradient_of(policy, flat, batch))
    assert not torch.allclose(long, short, rtol=0.1)


def test_on_policy_a_c_clip_of_one_half_equals_a_trace_decay_of_one_half() -> None:
    policy, flat, batch = pole()
    clipped = gradient_of(policy, flat, batch, vtrace_c_clip=0.5)
    torch.testing.assert_close(clipped, gradient_of(policy, flat, batch, gae_lambda=0.5))


def test_the_observation_statistics_include_only_valid_observations() -> None:
    policy, flat, batch = pole()
    valid = torch.rand(T, B) < 0.5
    chosen = batch.observations[:T][valid]
    Impala(policy, flat, Hyperparameters(**HYPER), CpuBackend()).update(batch._replace(valid=valid), 0.0)
    assert policy.normalisation is not None
    assert float(policy.normalisation.count) == len(chosen)
    torch.testing.assert_close(policy.normalisation.mean, chosen.mean(0), rtol=1e-4, atol=1e-6)


def test_a_batch_whose_gradient_is_not_finite_changes_neither_parameters_nor_statistics() -> None:
    policy, flat, batch = pole()
    before = flat.vector.clone()
    corrupted = batch._replace(rewards=torch.full_like(batch.rewards, math.inf))
    assert Impala(policy, flat, Hyperparameters(**HYPER), CpuBackend()).update(corrupted, 0.0).is_skipped
    assert torch.equal(flat.vector, before)


def test_an_actor_does_not_update_the_observation_statistics() -> None:
    simulators = make_simulators(Environment(id="CartPole-v1"), B)
    policy, flat = learner(simulators)
    collect = collector(simulators, policy)
    before = flat.vector.clone()
    collect.collect()
    assert torch.equal(flat.vector, before)


@pytest.mark.slow
def test_images_are_learned_from_in_bfloat16_in_about_the_same_direction() -> None:
    observations, actions, _ = KINDS["images, choices"]
    simulators = RandomSimulators(observations, actions)
    policy, flat = learner(simulators)
    batch = RolloutBatch.from_rollout(collector(simulators, policy).collect())
    gradients = []
    for compute_type in (torch.float32, torch.bfloat16):
        start = flat.vector.clone()
        Impala(policy, flat, Hyperparameters(**HYPER), CpuBackend(compute_type)).update(batch, 0.0)
        flat.vector.copy_(start)
        gradients.append(flat.gradient.clone())
    assert torch.cosine_similarity(*gradients, dim=0) > 0.99
    assert not torch.equal(*gradients)


def test_an_unrecorded_rollout_cannot_become_a_batch() -> None:
    simulators = make_simulators(Environment(id="CartPole-v1"), B)
    policy, _ = learner(simulators)
    collect = collector(simulators, policy, record=False)
    with pytest.raises(ValueError, match="no recording"):
        RolloutBatch.from_rollout(collect.collect())


@pytest.mark.slow
@pytest.mark.parametrize("actions", [gymnasium.spaces.Discrete(3), gymnasium.spaces.Box(-1.0, 1.0, (2,), np.float32)])
def test_the_largest_allowed_values_do_not_overflow_a_large_batch(actions: gymnasium.Space[Any]) -> None:
    steps, simulators = 200, 64
    policy = make_policy(VECTOR, actions, Policy(recurrent=True), seed=3)
    flat = FlatState(policy, policy.gossiped_buffers())
    assert policy.memory is not None
    parameters = torch.zeros(steps, simulators, policy.actions.num_parameters)
    drawn = policy.actions.sample(parameters)
    if drawn.is_floating_point():
        drawn[:, 0] = parameters[:, 0, :2] = 1e12
    observations = torch.randn(steps + 1, simulators, *VECTOR.shape)
    flags = torch.zeros(3, steps, simulators, dtype=torch.bool)
    batch = RolloutBatch(
        observations=observations,
        actions=drawn,
        parameters=parameters,
        rewards=torch.full((steps, simulators), MAX_REWARD),
        terminated=flags[0],
        truncated=flags[1],
        valid=~flags[2],
        starts=torch.zeros(steps + 1, simulators, dtype=torch.bool),
        state=torch.full((simulators, policy.memory.hidden_size), 2.0),
    )
    layout = RolloutLayout(steps, simulators, VECTOR, policy.actions, state_size=policy.memory.hidden_size)
    assert layout.inspect(b"".join(layout.encode(batch))) is None
    hyper = Hyperparameters(**HYPER, loss_reduction="sum")
    assert not Impala(policy, flat, hyper, CpuBackend()).update(batch, 0.0).is_skipped
    assert flat.vector.isfinite().all()
