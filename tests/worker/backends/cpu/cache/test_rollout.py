"""The activation cache against running the policy on every step with autograd."""

from __future__ import annotations

import math
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch
from gymnasium import spaces
from torch import Tensor

from gala.spec import Policy
from gala_worker.backends.cpu.cache import background, dense_trunk, sparse_trunk
from gala_worker.backends.cpu.cache.rollout import ActivationCache
from gala_worker.model import PolicyNetwork, make_policy
from gala_worker.model.flat import FlatState
from images_and_vectors import BOTH, observe

ATARI = spaces.Box(0, 255, (4, 84, 84), np.uint8)
VECTOR = spaces.Box(-math.inf, math.inf, (5,), np.float32)
STEPS, BATCH = 4, 3

POLICIES = pytest.mark.parametrize(
    ("space", "recurrent"),
    [(ATARI, False), (ATARI, True), (VECTOR, False), (VECTOR, True), (BOTH, False), (BOTH, True)],
    ids=["images", "images, recurrent", "vectors", "vectors, recurrent", "both", "both, recurrent"],
)


def build(space: spaces.Box, **settings: Any) -> tuple[PolicyNetwork, FlatState]:
    policy = make_policy(space, spaces.Discrete(6), Policy(**settings), seed=1)
    with torch.no_grad():
        # Heads of equal size, so that no gradient hides in the noise of another one.
        torch.nn.init.orthogonal_(policy.policy_head.weight)
    return policy, FlatState(policy, policy.gossiped_buffers())


def rollout(space: spaces.Box, seed: int = 0) -> tuple[list[Tensor], list[Tensor]]:
    """Observations of T + 1 steps, and the flags of those that start an episode."""
    generator = torch.Generator().manual_seed(seed)

    def one() -> Tensor:
        if space is BOTH:
            return observe(BATCH, generator=generator)
        if space is ATARI:
            return torch.randint(0, 256, (BATCH, 4, 84, 84), dtype=torch.uint8, generator=generator)
        return torch.randn(BATCH, 5, generator=generator)

    starts = [torch.rand(BATCH, generator=generator) < 0.3 for _ in range(STEPS + 1)]
    return [one() for _ in range(STEPS + 1)], starts


def act(cache: ActivationCache, observations: list[Tensor], starts: list[Tensor]) -> tuple[Tensor, Tensor]:
    cache.begin()
    outputs = [cache.act(o, s) for o, s in zip(observations[:STEPS], starts[:STEPS], strict=True)]
    values = cache.compute_values(observations[STEPS], starts[STEPS])
    return torch.stack([output.parameters for output in outputs]), values


def loss_of(parameters: Tensor, values: Tensor) -> Tensor:
    weights = torch.linspace(-1.0, 1.0, STEPS * BATCH).view(STEPS, BATCH)
    return (parameters.log_softmax(-1)[..., 2] * weights).sum() + (values[:STEPS] - 1.0).square().sum()


def by_autograd(policy: PolicyNetwork, observations: list[Tensor], starts: list[Tensor]) -> tuple[Tensor, Tensor]:
    state = policy.initial_state(BATCH)
    parameters, values = [], []
    for observation, start in zip(observations, starts, strict=True):
        output = policy(observation, state, start)
        state = output.state
        parameters.append(output.parameters)
        values.append(output.value)
    return torch.stack(parameters[:STEPS]), torch.stack(values)


def named_gradients(flat: FlatState) -> dict[str, Tensor]:
    return flat.tensors(torch.cat([flat.gradient, torch.zeros(len(flat.vector) - len(flat.gradient))]))


@POLICIES
def test_acting_and_replay_equal_the_policy(space: spaces.Box, recurrent: bool) -> None:
    policy, _ = build(space, recurrent=recurrent)
    observations, starts = rollout(space)
    cache = ActivationCache(policy, STEPS, BATCH)
    parameters, values = act(cache, observations, starts)
    expected_parameters, expected_values = by_autograd(policy, observations, starts)
    torch.testing.assert_close(parameters, expected_parameters, rtol=1e-4, atol=1e-5)
    torch.testing.assert_close(values, expected_values, rtol=1e-4, atol=1e-5)
    replay = cache.replay()
    torch.testing.assert_close(replay.parameters, parameters, rtol=1e-4, atol=1e-5)
    torch.testing.assert_close(replay.values, values[:STEPS], rtol=1e-4, atol=1e-5)


@POLICIES
def test_selected_rows_act_as_they_do_in_the_full_batch(
    space: spaces.Box, recurrent: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(background, "MAX_CHANGED_SHARE", 2.0)
    policy, _ = build(space, recurrent=recurrent)
    observations, starts = rollout(space)
    expected, _ = by_autograd(policy, observations, starts)
    cache = ActivationCache(policy, STEPS, BATCH, replays=False)
    for t, rows in enumerate(([0, 1, 2], [0, 2], [2], [2])):
        if t == 1:  # sparse from here on
            cache.begin()
        acted = cache.act(observations[t], starts[t], only=torch.tensor(rows))
        torch.testing.assert_close(acted.parameters[rows], expected[t, rows], rtol=1e-4, atol=1e-5)


@POLICIES
def test_gradients_equal_autograd(space: spaces.Box, recurrent: bool) -> None:
    policy, flat = build(space, recurrent=recurrent)
    observations, starts = rollout(space)
    flat.differentiate(loss_of(*by_autograd(policy, observations, starts)))
    expected = named_gradients(flat)
    cache = ActivationCache(policy, STEPS, BATCH)
    act(cache, observations, starts)
    flat.differentiate(loss_of(*cache.replay()))
    found = named_gradients(flat)
    for name, _ in policy.named_parameters():
        scale = float(expected[name].abs().max())
        assert scale > 0, name
        torch.testing.assert_close(found[name], expected[name], rtol=1e-3, atol=1e-4 * scale, msg=name)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_chunked_backward_pass_equals_an_unchunked_one(dtype: torch.dtype, monkeypatch: pytest.MonkeyPatch) -> None:
    policy, flat = build(ATARI)
    observations, starts = rollout(ATARI)
    gradients = []
    for images in (STEPS * BATCH, 5, 1):  # of 12
        monkeypatch.setitem(dense_trunk.CHUNK_BYTES, dtype, images * 21 * 21 * 64 * dtype.itemsize)
        cache = ActivationCache(policy, STEPS, BATCH, dtype)
        act(cache, observations, starts)
        flat.differentiate(loss_of(*cache.replay()))
        gradients.append(flat.gradient.clone())
    whole, *others = gradients
    tolerance = 1e-5 if dtype is torch.float32 else 1e-2
    for other in others:
        assert (other - whole).norm() < tolerance * whole.norm()
        assert not torch.equal(other, whole)


@pytest.mark.slow
@pytest.mark.parametrize("recurrent", [False, True])
def test_bfloat16_gradients_point_where_float32_ones_do(recurrent: bool) -> None:
    policy, flat = build(ATARI, recurrent=recurrent)
    observations, starts = rollout(ATARI)
    gradients = []
    for dtype in (torch.float32, torch.bfloat16):
        cache = ActivationCache(policy, STEPS, BATCH, dtype)
        act(cache, observations, starts)
        flat.differentiate(loss_of(*cache.replay()))
        gradients.append(flat.gradient.clone())
    assert torch.cosine_similarity(*gradients, dim=0) > 0.995
    assert not torch.equal(*gradients)


@pytest.mark.slow
def test_sparse_convolution_is_used_while_images_are_static_and_gives_the_same_results() -> None:
    policy, flat = build(ATARI)
    busy, starts = rollout(ATARI)
    still = [busy[0][:1].repeat(BATCH, 1, 1, 1) for _ in range(STEPS + 1)]
    for step, observation in enumerate(still):
        observation[1, :, 9 * step : 9 * step + 9, 20:25] ^= 255
    cache, sparse = ActivationCache(policy, STEPS, BATCH), []
    assert cache._images is not None
    for shown in (busy, still, still, busy, busy):  # a rollout's mode depends on the end of the previous one
        parameters, values = act(cache, shown, starts)
        sparse.append(cache._images._sparse is not None)
        expected_parameters, expected_values = by_autograd(policy, shown, starts)
        torch.testing.assert_close(parameters, expected_parameters, rtol=1e-4, atol=1e-5)
        torch.testing.assert_close(values, expected_values, rtol=1e-4, atol=1e-5)
        flat.differentiate(loss_of(expected_parameters, expected_values))
        expected = flat.gradient.clone()
        flat.differentiate(loss_of(*cache.replay()))
        assert (flat.gradient - expected).norm() < 1e-4 * expected.norm()
    assert sparse == [False, False, True, True, False]


@pytest.mark.parametrize("replays", [True, False])
def test_static_pixels_are_computed_once_per_rollout(replays: bool) -> None:
    policy, flat = build(ATARI)
    busy, starts = rollout(ATARI)
    shown = [busy[0].clone() for _ in range(STEPS + 1)]
    for step, observation in enumerate(shown):
        observation[:, :, 9 * step, 20] ^= 255
    cache = ActivationCache(policy, STEPS, BATCH, replays=replays)
    act(cache, shown, starts)
    flat.trainable.mul_(1.1)
    with mock.patch.object(sparse_trunk, "scatter_rows", wraps=sparse_trunk.scatter_rows) as scatter_rows:
        found = act(cache, shown, starts)
    torch.testing.assert_close(found, by_autograd(policy, shown, starts), rtol=1e-4, atol=1e-5)
    first, *later = (len(call.args[1]) for call in scatter_rows.call_args_list[::3])  # positions of the first layer
    assert first >= (BATCH - 1) * 400
    assert len(later) == STEPS
    assert max(later) <= BATCH * 8


@POLICIES
def test_the_next_rollout_uses_the_updated_parameters(space: spaces.Box, recurrent: bool) -> None:
    policy, flat = build(space, recurrent=recurrent)
    observations, starts = rollout(space)
    starts[0][:] = True
    cache = ActivationCache(policy, STEPS, BATCH)
    first = act(cache, observations, starts)
    flat.differentiate(loss_of(*cache.replay()))
    flat.trainable.add_(flat.gradient, alpha=-1e-3)
    second = act(cache, observations, starts)
    fresh = act(ActivationCache(policy, STEPS, BATCH), observations, starts)
    for before, after, expected in zip(first, second, fresh, strict=True):
        assert not torch.allclose(before, after)
        torch.testing.assert_close(after, expected)


def test_the_recurrent_state_carries_over_to_the_next_rollout_but_gradients_do_not() -> None:
    policy, flat = build(VECTOR, recurrent=True)
    observations, starts = rollout(VECTOR)
    starts = [torch.zeros(BATCH, dtype=torch.bool)] * (STEPS + 1)
    cache = ActivationCache(policy, STEPS, BATCH)
    first = act(cache, observations, starts)[1]
    flat.differentiate(loss_of(*cache.replay()))
    second = act(cache, observations, starts)[1]
    assert not torch.isclose(first, second).any()
    replay = cache.replay()
    torch.testing.assert_close(replay.values, second[:STEPS], rtol=1e-4, atol=1e-5)
    flat.differentiate(loss_of(*replay))


@POLICIES
@pytest.mark.parametrize("normalises", [True, False])
def test_observation_arrays_may_be_reused_after_each_step(space: spaces.Box, recurrent: bool, normalises: bool) -> None:
    policy, flat = build(space, recurrent=recurrent, normalize_observations=normalises and space is not ATARI)
    observations, starts = rollout(space)
    gradients = []
    for reuse in (False, True):
        cache = ActivationCache(policy, STEPS, BATCH)
        cache.begin()
        shared = observations[0].clone()
        for observation, start in zip(observations[:STEPS], starts[:STEPS], strict=True):
            cache.act(shared.copy_(observation) if reuse else observation, start)
        shared.zero_()
        flat.differentiate(loss_of(*cache.replay()))
        gradients.append(flat.gradient.clone())
    assert torch.equal(*gradients)


def test_a_replay_that_the_next_rollout_has_overwritten_is_refused() -> None:
    policy, _ = build(ATARI)
    observations, starts = rollout(ATARI)
    cache = ActivationCache(policy, STEPS, BATCH)
    act(cache, observations, starts)
    loss = loss_of(*cache.replay())
    act(cache, observations, starts)
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        loss.backward()


def test_replay_uses_the_observation_statistics_of_each_acting_step() -> None:
    policy, _ = build(VECTOR)
    observations, starts = rollout(VECTOR)
    cache = ActivationCache(policy, STEPS, BATCH)
    cache.begin()
    parameters, values = [], []
    for observation, start in zip(observations[:STEPS], starts[:STEPS], strict=True):
        parameters.append(cache.act(observation, start).parameters)
        values.append(policy(observation).value)
        policy.observe(10.0 * observation)
    computed = cache.compute_values(observations[STEPS], starts[STEPS])
    torch.testing.assert_close(computed[:STEPS], torch.stack(values), rtol=1e-4, atol=1e-5)
    replay = cache.replay()
    torch.testing.assert_close(replay.values, torch.stack(values), rtol=1e-4, atol=1e-5)
    torch.testing.assert_close(replay.parameters, torch.stack(parameters), rtol=1e-4, atol=1e-5)


def test_a_cache_without_replay_acts_alike_and_stores_one_step() -> None:
    policy, _ = build(ATARI)
    caches = ActivationCache(policy, STEPS, BATCH), ActivationCache(policy, STEPS, BATCH, replays=False)
    for seed in range(2):
        expected, found = (act(cache, *rollout(ATARI, seed)) for cache in caches)
        torch.testing.assert_close(found, expected, rtol=0, atol=0)
    positions = [len(cache._images._images.pixels) for cache in caches]  # type: ignore[union-attr]
    assert positions == [1 + (STEPS + 1) * BATCH, 1 + 2 * BATCH]
