"""The vote for the background image, and the choice between sparse and dense convolution."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import Tensor

from gala_worker.backends.cpu.cache.background import Background, supports_sparse
from gala_worker.system.hardware import processor

SIMULATORS = 5


def scene(seed: int) -> Tensor:
    """Return the patches [21, 21, 64] of a static image."""
    return torch.randint(0, 256, (21, 21, 64), dtype=torch.uint8, generator=torch.Generator().manual_seed(seed))


def show(still: Tensor) -> Tensor:
    """Return each simulator's view [B, 21, 21, 64] of a static image, with a small individual change."""
    pixels = still.repeat(SIMULATORS, 1, 1, 1)
    for k in range(SIMULATORS):
        pixels[k, 4 * k, 3 * k : 3 * k + 3] = k
    return pixels


def test_the_background_is_found_although_no_simulator_shows_all_of_it_and_follows_changes() -> None:
    image = torch.zeros(21, 21, 64, dtype=torch.uint8)
    background = Background(image, 1)
    for seed in (1, 2):
        still = scene(seed)
        assert not torch.equal(image, still)
        for _ in range(SIMULATORS):
            background.update(show(still))
        assert torch.equal(image, still)
        assert background.is_mostly_static(show(still), image, 1)


@pytest.mark.parametrize(("moves", "steps", "share"), [(True, 5, 1.0), (False, 1, 1.0), (False, 5, 0.2)])
def test_unrelated_images_cost_their_first_step_plus_the_changed_positions(
    moves: bool, steps: int, share: float
) -> None:
    background = Background(torch.zeros(21, 21, 64, dtype=torch.uint8), 1)
    pixels = torch.stack([scene(k) for k in range(SIMULATORS)])
    before = ~pixels if moves else pixels
    assert background.changed_share(pixels, before, steps) == pytest.approx(share)
    assert background.is_mostly_static(pixels, before, steps) is (share < 1)


@pytest.mark.parametrize(
    ("pixels", "dtype", "features", "expected"),
    [
        (np.uint8, torch.float32, {"amx_bf16"}, True),
        (np.uint8, torch.bfloat16, {"avx512_bf16"}, True),
        (np.uint8, torch.bfloat16, {"avx512_bf16", "amx_bf16"}, False),
        (np.float32, torch.float32, set(), False),
    ],
    ids=["float32", "bfloat16 with AVX-512", "bfloat16 with AMX", "float observations"],
)
def test_sparse_convolution_is_supported_where_comparing_is_cheaper_than_computing(
    pixels: type, dtype: torch.dtype, features: set[str], *, expected: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(processor, "has_feature", lambda *asked: not features.isdisjoint(asked))
    assert supports_sparse(torch.from_numpy(np.zeros((3, 21, 21, 64), pixels)), dtype) is expected


def test_images_with_three_channels_are_computed_densely() -> None:
    assert not supports_sparse(torch.zeros(3, 21, 21, 48, dtype=torch.uint8), torch.float32)
