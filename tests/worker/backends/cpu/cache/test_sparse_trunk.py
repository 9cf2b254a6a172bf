"""Sparse convolution gives the same results as dense convolution, with less work."""

from __future__ import annotations

import itertools

import numpy as np
import pytest
import torch
from torch import Tensor
from torch.nn import functional

from gala_worker.backends.cpu.cache import dense_trunk, products, sparse_convolution
from gala_worker.backends.cpu.cache.activations import Activations, allocate_activations
from gala_worker.backends.cpu.cache.sparse_trunk import SparseTrunk, find_changed_patches
from gala_worker.model.networks.network import Nature32, NatureWeights, to_patches

STEPS, SIMULATORS = 3, 2
IMAGES = STEPS * SIMULATORS
GRADIENT_SHAPE = (STEPS, SIMULATORS, 7, 7, 32)
BACKGROUND, ROLLOUT = slice(0, 1), slice(1, None)

SCENES = pytest.mark.parametrize(
    "scene", ["nothing moves", "a ball", "two players", "walls crumble", "all in one of them", "everything"]
)
TYPES = pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])


@pytest.fixture(autouse=True, params=[True, False], ids=["oneDNN", "torch"])
def _either_library(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run with both libraries, since rows are padded for oneDNN only."""
    monkeypatch.setattr(products, "_is_mkl_slow", request.param)


def make_frames(scene: str, channels: int = 4) -> Tensor:
    """Observations [1 + IMAGES, C, 84, 84], of which the first is the background."""
    generator = torch.Generator().manual_seed(1)

    def noise(*shape: int) -> Tensor:
        return torch.randint(0, 256, shape, dtype=torch.uint8, generator=generator)

    shown = noise(channels, 84, 84).repeat(1 + IMAGES, 1, 1, 1)
    for k in range(1, 1 + IMAGES):
        if scene == "a ball":
            shown[k, k % channels, 12 * k : 12 * k + 2, 80 - 7 * k] ^= 255
        elif scene == "two players":
            shown[k, :, 5 * k : 5 * k + 9, :4] = noise(channels, 9, 4)
            shown[k, -1, 50 - k : 60, 80:] = noise(10 + k, 4)
        elif scene == "walls crumble":
            shown[k::SIMULATORS, :, 20:24, 12 * k : 12 * k + 6] = 0
        elif scene == "everything" or (scene == "all in one of them" and k == 3):
            shown[k] = noise(channels, 84, 84)
    return shown


def build(dtype: torch.dtype, channels: int = 4) -> NatureWeights:
    torch.manual_seed(0)
    trunk = Nature32((channels, 84, 84), scale=1 / 255)
    for convolution in (trunk.conv1, trunk.conv2, trunk.conv3):
        assert convolution.bias is not None
        torch.nn.init.uniform_(convolution.bias, -0.1, 0.1)
    return NatureWeights._make(weight.detach() for weight in trunk.weights(dtype))


def compute(weights: NatureWeights, observations: Tensor, sparse: SparseTrunk | None) -> Activations:
    images = allocate_activations(len(observations), observations, weights.conv1.dtype)
    images.pixels.copy_(to_patches(observations))
    dense_trunk.forward(weights, images if sparse is None else images.select(BACKGROUND))
    if sparse is not None:
        steps = [slice(first, first + SIMULATORS) for first in range(1, len(observations), SIMULATORS)]
        for before, step in itertools.pairwise([BACKGROUND, *steps]):
            sparse.forward(weights, images.select(step), images.select(before))
    return images


def close(actual: Tensor, expected: Tensor) -> None:
    """Assert closeness.

    In bfloat16 the sums round differently, and a few outputs fall on the other side of the ReLU.
    """
    error = float((actual.double() - expected.double()).norm() / expected.double().norm())
    assert error < (1e-5 if actual.dtype is torch.float32 else 2e-2), error


@SCENES
@TYPES
def test_activations_equal_the_dense_ones(scene: str, dtype: torch.dtype) -> None:
    weights, observations = build(dtype), make_frames(scene)
    found, expected = (compute(weights, observations, sparse) for sparse in (SparseTrunk(1 + IMAGES), None))
    for actual, dense in zip(found, expected, strict=True):
        close(actual, dense)


@SCENES
@pytest.mark.parametrize(("channels", "steps"), [(1, 1), (2, IMAGES), (4, STEPS)])
def test_gradients_equal_the_dense_ones(scene: str, channels: int, steps: int) -> None:
    weights, observations = build(torch.float32, channels), make_frames(scene, channels)
    images, sparse = compute(weights, observations, None), SparseTrunk(1 + IMAGES)
    for seed in range(2):  # the second pass reuses the scratch buffers
        output_gradients = torch.randn(IMAGES, 7, 7, 32, generator=torch.Generator().manual_seed(seed))
        found = sparse.backward(weights, images, output_gradients.unflatten(0, (steps, -1)))
        expected = dense_trunk.backward(weights, images.select(ROLLOUT), output_gradients)
        for actual, dense, weight in zip(found, expected, weights, strict=False):
            assert actual.shape == weight.shape
            close(actual, dense)


@SCENES
def test_bfloat16_gradients_point_where_float32_ones_do(scene: str) -> None:
    output_gradients = torch.randn(GRADIENT_SHAPE, generator=torch.Generator().manual_seed(0))
    gradients = []
    for dtype in (torch.float32, torch.bfloat16):
        weights, sparse = build(dtype), SparseTrunk(1 + IMAGES)
        images = compute(weights, make_frames(scene), sparse)
        gradients.append(
            torch.cat([part.flatten() for part in sparse.backward(weights, images, output_gradients.to(dtype))])
        )
    assert torch.cosine_similarity(*gradients, dim=0) > 0.99


def test_after_an_infinite_rollout_the_next_one_is_finite() -> None:
    weights, sparse = build(torch.float32), SparseTrunk(1 + IMAGES)
    images = compute(weights, make_frames("everything"), sparse)
    assert not sparse.backward(weights, images, torch.full(GRADIENT_SHAPE, torch.inf))[0].isfinite().all()
    images = compute(weights, make_frames("a ball"), sparse)
    for gradient in sparse.backward(weights, images, torch.ones(GRADIENT_SHAPE)):
        assert gradient.isfinite().all()


def test_only_changed_positions_are_multiplied(monkeypatch: pytest.MonkeyPatch) -> None:
    rows: list[int] = []

    def count(inputs: Tensor, weight: Tensor, bias: Tensor) -> Tensor:
        rows.append(len(inputs))
        return functional.linear(inputs, weight, bias).relu_()

    monkeypatch.setattr(sparse_convolution, "linear_relu", count)
    for scene, most in (("nothing moves", 0), ("a ball", 64), ("two players", 128)):
        rows.clear()
        compute(build(torch.float32), make_frames(scene), SparseTrunk(1 + IMAGES))
        assert len(rows) == (3 * STEPS if most else 0)
        assert max(rows, default=0) <= most
    rows.clear()
    compute(build(torch.float32), make_frames("everything"), SparseTrunk(1 + IMAGES))
    assert rows[0] >= SIMULATORS * 400


def test_a_position_is_changed_when_any_pixel_in_its_receptive_field_differs() -> None:
    observations = make_frames("two players")
    pixels = to_patches(observations)
    seen = (observations != observations[0]).any(1, keepdim=True).float()
    patch_differs = functional.max_pool2d(seen, 4)
    np.testing.assert_array_equal(find_changed_patches(pixels, pixels[0]), patch_differs[:, 0].bool().numpy())
    is_changed = SparseTrunk(1 + IMAGES).find_changed(find_changed_patches(pixels, pixels[0]))
    for mask, (kernel, stride) in zip(is_changed, ((8, 4), (4, 2), (3, 1)), strict=True):
        seen = functional.max_pool2d(seen, kernel, stride)
        np.testing.assert_array_equal(mask, seen[:, 0].bool().numpy())
        assert 0 < mask.mean() < 1
