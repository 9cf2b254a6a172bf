"""The tensor operations of mixing and of measuring disagreement."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from gala_worker.gossip.mixing import Distance, mix_, sum_squares
from gala_worker.gossip.push_sum import push_sum_mix_


def distance(x, messages):
    return Distance.from_squares(sum_squares(x, messages).tolist())


@pytest.mark.slow
@given(peers=st.integers(1, 4), size=st.integers(1, 40), seed=st.integers(0, 99), bfloat16=st.booleans())
def test_mixing_is_the_uniform_average(peers, size, seed, bfloat16):
    generator = torch.Generator().manual_seed(seed)
    x = torch.randn(size, generator=generator)
    kind = torch.bfloat16 if bfloat16 else torch.float32
    messages = [torch.randn(size, generator=generator).to(kind) for _ in range(peers)]
    before = x.clone()
    rows = [before.double().numpy(), *(m.double().numpy() for m in messages)]
    apart = distance(x, messages)
    mix_(x, messages, [None] * peers, [1 / (1 + peers)] * peers)
    rounding = peers / (1 + peers) * (before - before.to(kind)).double().numpy()
    np.testing.assert_allclose(x.double().numpy(), np.mean(rows, axis=0) + rounding, rtol=1e-5, atol=1e-6)
    expected = np.sqrt(np.mean([np.sum((rows[0] - row) ** 2) for row in rows[1:]]))
    assert apart.disagreement == pytest.approx(expected, rel=1e-4, abs=1e-5)
    assert apart.relative == pytest.approx(expected / np.linalg.norm(rows[0]), rel=1e-4, abs=1e-5)


@pytest.mark.parametrize("peers", [1, 2, 3, 6])
def test_learners_that_agree_are_not_changed_by_mixing_not_even_in_the_last_digit(peers):
    # A constant observation has zero variance: 123456.7 minus a mean of 123456.69 would normalise to -10 or 10.
    x = torch.randn(1000, generator=torch.Generator().manual_seed(0)) * 1e5
    equal = [x.clone() for _ in range(peers)]
    mix_(x, equal, [None, *equal[1:]], [1 / (1 + peers)] * peers)
    assert torch.equal(x, equal[0])
    push_sum_mix_(x, 0.7, equal, [0.3 + 0.1 * i for i in range(peers)])
    assert torch.equal(x, equal[0])


def test_the_distance_of_large_vectors_is_summed_over_blocks():
    x, m = torch.zeros(600_000), torch.ones(600_000)
    assert distance(x, [m]).disagreement == pytest.approx(600_000**0.5)
    assert distance(x, [m]).relative == 0.0  # the norm of x is 0
