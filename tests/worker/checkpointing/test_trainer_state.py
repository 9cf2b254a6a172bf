"""Encoding and decoding of a custom trainer's `state_dict()`."""

from __future__ import annotations

import math
from random import Random
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from gala.errors import CheckpointError, SimulatorError
from gala_worker.checkpointing import trainer_state

LEAVES = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(-(10**20), 10**20),
    st.floats(allow_nan=False),
    st.text(max_size=3),
    st.sampled_from(
        [
            torch.tensor(math.inf),
            torch.tensor([[True, False]]),
            torch.zeros(0, 3),
            torch.arange(6).view(2, 3).T,
            torch.tensor([1.5], dtype=torch.bfloat16),
        ]
    ),
)
STATES = st.recursive(
    LEAVES,
    lambda inner: st.one_of(
        st.lists(inner, max_size=3),
        st.lists(inner, max_size=3).map(tuple),
        st.dictionaries(st.one_of(st.integers(0, 9), st.text(max_size=2)), inner, max_size=3),
    ),
    max_leaves=8,
)


def same(one: Any, other: Any) -> bool:
    if isinstance(one, torch.Tensor):
        return isinstance(other, torch.Tensor) and one.dtype == other.dtype and torch.equal(one, other)
    if type(one) is not type(other):
        return False
    if isinstance(one, dict):
        return list(one) == list(other) and all(same(value, other[key]) for key, value in one.items())
    if isinstance(one, list | tuple):
        return len(one) == len(other) and all(map(same, one, other, strict=False))
    return bool(one == other)


@pytest.mark.slow
@settings(max_examples=100, deadline=None, derandomize=True, database=None)
@given(STATES)
def test_any_supported_state_round_trips(state: Any) -> None:
    assert same(trainer_state.unpack(trainer_state.pack(state)), state)


def test_an_unsupported_value_is_reported_with_its_path() -> None:
    with pytest.raises(SimulatorError, match=r"state_dict\(\)\['rng'\]\[1\] is of type Random"):
        trainer_state.pack({"rng": [1, Random()]})


@pytest.mark.parametrize(
    "tree",
    [
        b"{",
        b"{}",
        b'{"tensor": "trainer.0"}',
        b'{"tensor": "trainer.9", "type": "int64", "shape": [1]}',
        b'{"tensor": "trainer.0", "type": "Tensor", "shape": [1]}',
        b'{"tensor": "trainer.0", "type": "int64", "shape": [7]}',
        b'{"map": [[{"list": []}, 1]]}',
        b'{"list": 3}',
        b'{"list": [' * 3000 + b"]}" * 3000,
        b"\xff",
    ],
)
def test_a_damaged_state_is_refused(tree: bytes) -> None:
    tensors = {"trainer.0": torch.zeros(8, dtype=torch.uint8)}
    with pytest.raises(CheckpointError, match="cannot be read"):
        trainer_state.unpack({**tensors, trainer_state.TREE: torch.frombuffer(bytearray(tree), dtype=torch.uint8)})
