"""The network that `auto` chooses for images, its description, and the normalisation of float images."""

import numpy as np
import pytest
import torch
from gymnasium import spaces

from gala.spec import Policy
from gala_worker.environments.spaces.packing import MaskedSpace, PackedSpace
from gala_worker.model import make_policy
from gala_worker.model.normalisation.images import FloatImageNormalisation, measure_statistics

pytestmark = pytest.mark.usefixtures("one_compute_thread")

VECTOR = spaces.Box(-1.0, 1.0, (4,), np.float32)


def image(*shape):
    return spaces.Box(0, 255, shape, np.uint8)


def floats(*shape):
    return spaces.Box(-np.inf, np.inf, shape, np.float32)


def policy_for(space, conventions=2, **options):
    return make_policy(space, spaces.Discrete(2), Policy.model_validate(options), seed=1, conventions=conventions)


@pytest.mark.parametrize(
    ("space", "name", "words"),
    [
        (VECTOR, "mlp", "mlp on a vector of 4, 9,155 parameters"),
        (image(12, 40, 40), "nature-32", "on an image 12x40x40, "),
        (floats(1, 36, 50), "nature-32", "on an image 1x36x50, "),
        (floats(4, 35, 64), "small-cnn", "on an image 4x35x64, "),
        (image(3, 10, 10), "small-cnn", "on an image 3x10x10, "),
        (image(3, 7, 7), "mlp", "images are flattened"),
        (PackedSpace({"a": floats(1, 13, 12), "b": image(3, 7, 7), "c": VECTOR}), "small-cnn", "under 10 pixels"),
        (PackedSpace({"a": floats(1, 12, 12), "b": image(1, 36, 36)}), "nature-32", "under 36 pixels"),
        (MaskedSpace(VECTOR, 2), "mlp", "a vector of 4, 9,155 parameters; action masks are applied"),
    ],
)
def test_the_chosen_network_is_described(space, name, words):
    policy = policy_for(space)
    summary = policy.summary
    assert summary.name == name
    assert words in summary.text
    assert summary.parameters == sum(parameter.numel() for parameter in policy.parameters())
    assert any(parameter.ndim == 4 for parameter in policy.parameters()) == (name != "mlp")
    assert policy(torch.as_tensor(np.zeros((3, *space.shape), space.dtype))).parameters.shape == (3, 2)


def test_conventions_1_keep_the_mlp_for_small_images():
    old, explicit = policy_for(image(3, 20, 20), 1), policy_for(image(3, 20, 20), network="mlp")
    torch.testing.assert_close(old.state_dict(), explicit.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("side", [12, 36])
@pytest.mark.parametrize("is_packed", [False, True])
def test_a_policy_on_float_images_does_not_depend_on_their_units(side, is_packed):
    pixels = np.random.default_rng(0).random((16, 2, side, side), np.float32)
    space = floats(2, side, side)
    if is_packed:  # the odd number of bytes before the floats misaligns them
        space = PackedSpace({"map": image(1, 3, 3), "depth": space})
    values = []
    for depth in (pixels, pixels * np.float32([4000.0, 0.01])[:, None, None] + np.float32([500.0, 0.0])[:, None, None]):
        rows = torch.as_tensor(
            space.pack({"map": np.ones((16, 1, 3, 3), np.uint8), "depth": depth}) if is_packed else depth
        )
        policy = policy_for(space)
        policy.observe(rows)
        if policy.needs_calibration:
            policy.measure_images(rows.split(8))
        assert policy.needs_float32
        values.append(policy(rows).value)
    assert values[0].std() > 0.01
    torch.testing.assert_close(*values, rtol=1e-2, atol=1e-2)


def test_constant_sparse_and_missing_pixels_give_moderate_inputs():
    images = torch.zeros(2, 4, 36, 36)
    images[:, 0], images[0, 1, 0, 0], images[:, 2] = 700.0, 255.0, torch.inf
    images[:, 3] = torch.linspace(0.0, 9.0, 36)
    images[0, 3, 0, :2] = torch.tensor([torch.inf, torch.finfo(torch.float32).max])
    normalisation = FloatImageNormalisation(4)
    measure_statistics([normalisation], [[images]])
    inputs = normalisation(images)
    assert not inputs[:, 0].any()
    assert inputs[:, 1].max() == pytest.approx(4.0, abs=0.01)
    assert inputs.abs().max() == 32.0
    assert inputs[1, 3].std() == pytest.approx(1.0, abs=0.01)
