"""Gradient routing against an oracle that walks from every image up to the background."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra.numpy import array_shapes, arrays

from gala_worker.backends.cpu.cache.gradient_routing import GradientRouter, all_subtree_sums

pytestmark = pytest.mark.slow


@given(arrays(np.bool_, array_shapes(min_dims=3, max_dims=3, max_side=4)), st.integers(0, 1000))
def test_direct_and_subtree_sums_match_their_definitions(changed: np.ndarray, seed: int) -> None:
    steps, simulators, num_positions = changed.shape
    rng = np.random.default_rng(seed)
    output_gradients = rng.integers(-99, 100, (*changed.shape, 2)).astype(np.float32)  # integers add up exactly
    is_changed = np.vstack((np.ones(num_positions, np.bool_), *changed))
    direct_sums, subtree_sums = np.zeros((2, *is_changed.shape, 2), np.float32)
    for t, b, position in np.ndindex(changed.shape):
        upwards = [*range(1 + t * simulators + b, 0, -simulators), 0]
        subtree_sums[upwards, position] += output_gradients[t, b, position]
        direct_sums[next(image for image in upwards if is_changed[image, position]), position] += output_gradients[
            t, b, position
        ]
    assert np.array_equal(all_subtree_sums(torch.from_numpy(output_gradients)), subtree_sums)

    positions = np.concatenate(
        [k * num_positions + rng.permutation(np.flatnonzero(row)) for k, row in enumerate(is_changed)]
    )
    own_rows, total_rows = (torch.from_numpy(sums.reshape(-1, 2)[positions]) for sums in (direct_sums, subtree_sums))
    router = GradientRouter(positions, steps, simulators, num_positions)
    assert torch.equal(router.to_direct_sums(total_rows), own_rows)
    assert torch.equal(router.to_subtree_sums(own_rows), total_rows)
