"""The policy: network selection, initialisation and outputs."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from gymnasium import spaces
from torch.nn import functional

from gala.errors import SimulatorError, SpecError
from gala.spec import Policy
from gala_worker.model import PolicyNetwork, make_policy
from gala_worker.model.flat import FlatState
from gala_worker.model.networks.multi_input import MultiInputTrunk
from gala_worker.model.networks.network import Mlp, Nature32, to_patches
from images_and_vectors import BOTH

ATARI = spaces.Box(0, 255, (4, 84, 84), np.uint8)
VECTOR = spaces.Box(-math.inf, math.inf, (5,), np.float32)
ACTIONS = spaces.Discrete(6)
BATCH = 3


def build(observations: spaces.Space = ATARI, actions: spaces.Space = ACTIONS, **policy: Any) -> PolicyNetwork:
    return make_policy(observations, actions, Policy(**policy), seed=1)


def batch_of(space: spaces.Box, seed: int = 0) -> torch.Tensor:
    space.seed(seed)
    return torch.from_numpy(np.stack([space.sample() for _ in range(BATCH)]))


def plain_nature(policy: PolicyNetwork, images: torch.Tensor) -> torch.Tensor:
    """Compute the textbook trunk: scaled pixels, an 8x8 convolution, and the last map flattened as H, W, C."""
    trunk = policy.trunk
    assert isinstance(trunk, Nature32)
    hidden = images.double() / 255.0
    for layer, stride in ((trunk.conv1, 4), (trunk.conv2, 2), (trunk.conv3, 1)):
        assert layer.bias is not None
        hidden = functional.conv2d(hidden, layer.weight.double(), layer.bias.double(), stride).relu()
    hidden = hidden.permute(0, 2, 3, 1).flatten(1)
    return functional.linear(hidden, trunk.full.weight.double(), trunk.full.bias.double()).relu()


@pytest.mark.parametrize("shape", [(4, 84, 84), (3, 36, 36), (1, 50, 103)], ids=str)
def test_nature_equals_the_textbook_network(shape: tuple[int, ...]) -> None:
    space = spaces.Box(0, 255, shape, np.uint8)
    policy = build(space)
    images = batch_of(space)
    with torch.no_grad():
        for bias in (layer.bias for layer in policy.trunk.children()):
            bias.uniform_(-0.1, 0.1)  # type: ignore[union-attr, operator]
    torch.testing.assert_close(policy.trunk(images), plain_nature(policy, images).float(), rtol=1e-4, atol=1e-5)


def test_nature_gradients_equal_those_of_the_textbook_network() -> None:
    policy = build()
    images = batch_of(ATARI)
    weights = torch.randn(BATCH, 512)
    names, parameters = zip(*policy.trunk.named_parameters(), strict=True)
    ours = torch.autograd.grad((policy.trunk(images) * weights).sum(), parameters)
    theirs = torch.autograd.grad((plain_nature(policy, images) * weights).sum(), parameters)
    for name, mine, other in zip(names, ours, theirs, strict=True):
        torch.testing.assert_close(mine, other, rtol=1e-3, atol=1e-4 * float(other.abs().max()), msg=name)


@pytest.mark.parametrize("channels", [1, 3, 4])
@pytest.mark.parametrize("dtype", [torch.uint8, torch.int8, torch.float32])
@pytest.mark.parametrize(("height", "width"), [(84, 84), (37, 54)])
def test_patches_hold_four_by_four_pixels_of_every_channel(
    channels: int, dtype: torch.dtype, height: int, width: int
) -> None:
    images = torch.randint(0, 256, (2, channels, height, width), dtype=torch.uint8).to(dtype)
    expected = images.unfold(2, 4, 4).unfold(3, 4, 4).movedim(1, 3).flatten(3)
    torch.testing.assert_close(to_patches(images), expected, rtol=0, atol=0)
    memory = expected.new_zeros(3, *expected.shape[1:])
    to_patches(images, out=memory[1:])
    assert torch.equal(memory[1:], expected)
    assert not memory[0].any()


def test_patches_accept_views_into_a_larger_tensor() -> None:
    images = torch.randint(0, 256, (2, 5, 84, 84), dtype=torch.uint8)
    assert torch.equal(to_patches(images[:, 1:]), to_patches(images[:, 1:].clone()))


@pytest.mark.parametrize("batch", [1, 2])
def test_patches_take_grey_images_whose_channel_was_their_last_axis(batch: int) -> None:
    images = torch.randint(0, 256, (batch, 84, 84, 1), dtype=torch.uint8)
    assert torch.equal(to_patches(images.movedim(-1, 1)), to_patches(images.reshape(batch, 1, 84, 84)))


def test_nature_has_the_size_of_the_papers_network() -> None:
    count = sum(parameter.numel() for parameter in build().parameters())
    assert count == 4 * 32 * 64 + 32 + 32 * 64 * 16 + 64 + 64 * 32 * 9 + 32 + 1568 * 512 + 512 + 7 * 512 + 7


@pytest.mark.parametrize("space", [ATARI, VECTOR], ids=["images", "vectors"])
def test_weights_start_orthogonal_with_their_gains_and_biases_at_zero(space: spaces.Box) -> None:
    policy = build(space)
    for name, layer in policy.named_modules():
        if not isinstance(layer, torch.nn.Linear | torch.nn.Conv2d):
            continue
        gain = {"policy_head": 0.01, "value_head": 1.0}.get(name, math.sqrt(2.0))
        weight = layer.weight.detach().flatten(1)
        gram = weight @ weight.t() if len(weight) <= weight.shape[1] else weight.t() @ weight
        torch.testing.assert_close(gram, gain**2 * torch.eye(len(gram)), rtol=0.0, atol=1e-4, msg=name)
        assert layer.bias is not None
        assert layer.bias.eq(0).all(), name


def test_equal_seeds_give_equal_parameters_and_leave_the_global_rng_alone() -> None:
    torch.manual_seed(99)
    undisturbed = torch.rand(3)
    torch.manual_seed(99)
    first = build(VECTOR)
    assert torch.equal(torch.rand(3), undisturbed)
    second, other = build(VECTOR), make_policy(VECTOR, ACTIONS, Policy(), seed=2)
    assert all(map(torch.equal, first.parameters(), second.parameters(), strict=False))
    assert not all(map(torch.equal, first.parameters(), other.parameters(), strict=False))


@pytest.mark.slow
def test_auto_is_the_convolutions_for_images_and_the_mlp_for_vectors_and_tiny_images() -> None:
    assert isinstance(build(ATARI).trunk, Nature32)
    assert isinstance(build(spaces.Box(0, 255, (1, 84, 84), np.uint8)).trunk, Nature32)
    assert isinstance(build(VECTOR).trunk, Mlp)
    assert isinstance(build(spaces.Box(0, 255, (128,), np.uint8)).trunk, Mlp)
    assert isinstance(build(spaces.Box(0, 255, (3, 9, 60), np.uint8)).trunk, Mlp)
    assert isinstance(build(ATARI, network="mlp").trunk, Mlp)
    assert isinstance(build(BOTH).trunk, MultiInputTrunk)
    assert isinstance(build(BOTH, network="mlp").trunk, Mlp)


def test_mlp_has_the_widths_asked_for_and_a_trunk_for_each_head() -> None:
    policy = build(VECTOR, hidden_sizes=(7, 9, 11))
    for trunk in (policy.trunk, policy.critic_trunk):
        assert isinstance(trunk, Mlp)
        assert [layer.out_features for layer in trunk.layers] == [7, 9, 11]  # type: ignore[union-attr]
    assert not any(a is b for a in policy.trunk.parameters() for b in policy.critic_trunk.parameters())  # type: ignore[union-attr]


@pytest.mark.parametrize(("activation", "function"), [("tanh", torch.tanh), ("relu", torch.relu)])
def test_every_hidden_layer_of_both_trunks_has_the_activation_asked_for(
    activation: str, function: Callable[[torch.Tensor], torch.Tensor]
) -> None:
    policy = build(VECTOR, hidden_sizes=(7, 9), activation=activation)
    observations = batch_of(VECTOR)
    for trunk in (policy.trunk, policy.critic_trunk):
        assert isinstance(trunk, Mlp)
        first, second = trunk.layers
        torch.testing.assert_close(trunk(observations), function(second(function(first(observations)))))


def test_continuous_actions_begin_with_the_deviation_asked_for() -> None:
    policy = build(VECTOR, spaces.Box(-4.0, 4.0, (2,), np.float32), initial_log_std=-2.0)
    described = policy.actions.describe_parameters(policy(torch.zeros(BATCH, 5)).parameters)
    torch.testing.assert_close(described["std"], torch.full((BATCH, 2), 4.0 * math.exp(-2.0)))


def test_images_that_are_floats_are_not_scaled() -> None:
    bytes_, floats = build(ATARI), build(spaces.Box(0.0, 1.0, (4, 84, 84), np.float32))
    images = batch_of(ATARI)
    torch.testing.assert_close(floats(images.float() / 255.0).value, bytes_(images).value, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("space", [ATARI, VECTOR], ids=["images", "vectors"])
@pytest.mark.parametrize("actions", [ACTIONS, spaces.Box(-1, 1, (2,)), spaces.MultiBinary(3)], ids=str)
@pytest.mark.parametrize("recurrent", [False, True])
@pytest.mark.parametrize("bfloat16", [False, True])
def test_outputs_are_float32_of_the_promised_shapes_and_every_parameter_learns(
    space: spaces.Box, actions: spaces.Space, recurrent: bool, bfloat16: bool
) -> None:
    policy = build(space, actions, recurrent=recurrent)
    state = policy.initial_state(BATCH)
    with torch.autocast("cpu", torch.bfloat16, enabled=bfloat16):
        output = policy(batch_of(space), state, torch.zeros(BATCH, dtype=torch.bool))
        output = policy(batch_of(space, seed=1), output.state, torch.zeros(BATCH, dtype=torch.bool))
    assert output.parameters.shape == (BATCH, policy.actions.num_parameters)
    assert output.value.shape == (BATCH,)
    assert output.parameters.dtype == output.value.dtype == torch.float32
    assert (output.state is not None) == recurrent
    chosen = policy.actions.sample(output.parameters)
    loss = policy.actions.log_prob(output.parameters, chosen).sum() + output.value.square().sum()
    loss.backward()
    for name, parameter in policy.named_parameters():
        assert parameter.grad is not None, name
        assert parameter.grad.abs().sum() > 0, name


def test_values_are_not_rounded_to_bfloat16() -> None:
    policy = build(VECTOR)
    with torch.no_grad():
        policy.value_head.bias.fill_(100.125)
        policy.value_head.weight.zero_()
    with torch.autocast("cpu", torch.bfloat16):
        assert policy(batch_of(VECTOR)).value.tolist() == [100.125] * BATCH


@pytest.mark.parametrize("space", [ATARI, VECTOR], ids=["images", "vectors"])
def test_the_recurrent_state_is_reset_only_where_an_episode_starts(space: spaces.Box) -> None:
    policy = build(space, recurrent=True)
    observations = batch_of(space)
    state = torch.randn(BATCH, policy.initial_state(1).shape[1])  # type: ignore[union-attr]
    kept = policy(observations, state, torch.tensor([False, True, False]))
    fresh = policy(observations, policy.initial_state(BATCH), torch.zeros(BATCH, dtype=torch.bool))
    assert torch.equal(kept.value[1], fresh.value[1])
    assert not torch.isclose(kept.value[[0, 2]], fresh.value[[0, 2]]).any()


def test_a_non_finite_state_is_reset_too() -> None:
    policy = build(VECTOR, recurrent=True)
    state = torch.full((BATCH, 64), math.nan)
    assert policy(batch_of(VECTOR), state, torch.ones(BATCH, dtype=torch.bool)).value.isfinite().all()


def test_a_non_finite_observation_reaches_the_gradient_but_not_the_recurrent_state() -> None:
    policy = build(VECTOR, recurrent=True, normalize_observations=False)  # normalisation replaces NaN
    output = policy(torch.full_like(batch_of(VECTOR), math.nan))
    assert output.state is not None
    assert output.state.isfinite().all()
    output.value.sum().backward()
    assert all(weight.grad.isnan().all() for weight in policy.trunk.parameters())


def test_vectors_are_normalised_by_default_and_images_never() -> None:
    assert build(VECTOR).gossiped_buffers() == [
        "normalisation.mean",
        "normalisation.variance",
        "normalisation.count",
    ]
    assert build(VECTOR, normalize_observations=False).gossiped_buffers() == []
    assert build(ATARI).gossiped_buffers() == []
    images = build(ATARI)
    images.observe(batch_of(ATARI))


def test_statistics_live_in_the_flat_vector_and_change_the_outputs() -> None:
    policy = build(VECTOR)
    flat = FlatState(policy, policy.gossiped_buffers())
    assert len(flat.vector) == len(flat.trainable) + 5 + 5 + 1
    observations = 100.0 * torch.randn(BATCH, 5)
    before, trained = policy(observations).value, flat.trainable.clone()
    policy.observe(observations)
    assert flat.vector[-1] == BATCH
    assert not torch.isclose(policy(observations).value, before).any()
    assert torch.equal(flat.trainable, trained)
    # Values mixed into the vector reach the policy.
    flat.vector[len(flat.trainable) : len(flat.trainable) + 5] = 7.0
    assert policy.normalisation is not None
    assert policy.normalisation.mean.tolist() == [7.0] * 5


@pytest.mark.parametrize(
    ("space", "settings", "path"),
    [
        (VECTOR, {"network": "nature-32"}, "spec.policy.network"),
        (spaces.Box(0, 255, (3, 7, 7), np.uint8), {"network": "nature-32"}, "spec.policy.network"),
        (ATARI, {"normalize_observations": True}, "spec.policy.normalizeObservations"),
        (VECTOR, {"normalize_images": True}, "spec.policy.normalizeImages"),
        (ATARI, {"normalize_images": True, "network": "mlp"}, "spec.policy.normalizeImages"),
        (spaces.Box(0, 255, (1, 35, 40), np.uint8), {"normalize_images": True}, "spec.policy.normalizeImages"),
    ],
    ids=["vector", "tiny image", "normalised image", "no image", "image as a vector", "small image"],
)
def test_an_unsuitable_network_is_a_spec_error(space: spaces.Space, settings: dict[str, Any], path: str) -> None:
    with pytest.raises(SpecError) as caught:
        build(space, **settings)
    assert [problem.path for problem in caught.value.problems] == [path]


def test_a_network_for_images_says_which_images_it_takes() -> None:
    with pytest.raises(SpecError, match=r"at least 36x36 pixels.*such images as uint8"):
        build(spaces.Box(0.0, 1.0, (84, 84, 3), np.float32), network="nature-32")


def test_a_changed_default_dtype_is_refused_with_a_remedy() -> None:
    torch.set_default_dtype(torch.float64)
    try:
        with pytest.raises(SimulatorError, match=r"set_default_dtype\(torch.float64\).*pass dtype="):
            build(VECTOR)
    finally:
        torch.set_default_dtype(torch.float32)
