"""Chunking, reassembly and validation of payloads."""

from __future__ import annotations

import random
from functools import partial

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from gala.errors import MessageError
from gala_worker.transport import codec
from gala_worker.transport.messages import CHUNK_BYTES, Chunk, Header, Precision


def chunks_of(payload: bytes, version: int = 1) -> list[Chunk]:
    header = Header(len(payload), 0, 1.0, 0.0)
    return [
        Chunk(c.number, c.index, c.count, bytes(c.payload), c.header)
        for c in codec.split(memoryview(payload), header, partial(Chunk, version))
    ]


def receive(reassembler: codec.Reassembler, target: bytearray, chunks: list[Chunk]) -> bool:
    complete = False
    for chunk in chunks:
        complete = reassembler.add(chunk, lambda header: torch.from_numpy(np.asarray(target))) is not None
    return complete


sizes = st.one_of(st.integers(0, 40), st.integers(CHUNK_BYTES - 4, CHUNK_BYTES + 4), st.just(3 * CHUNK_BYTES + 8))


@pytest.mark.slow
@settings(max_examples=40)
@given(size=sizes, seed=st.integers(0, 99))
def test_a_split_message_is_reassembled(size, seed):
    payload = random.Random(seed).randbytes(size)
    chunks = chunks_of(payload)
    assert all(len(chunk.payload) <= CHUNK_BYTES for chunk in chunks)
    target = bytearray(size)
    reassembler = codec.Reassembler(size)
    assert receive(reassembler, target, chunks)
    assert target == payload
    assert receive(reassembler, target, chunks_of(payload, version=2))  # and the next one after it


FIVE = chunks_of(bytes(4 * CHUNK_BYTES + 4))


@pytest.mark.slow
@settings(max_examples=200)
@given(st.lists(st.sampled_from(range(5)), max_size=8))
def test_every_order_of_chunks_but_the_right_one_is_refused_or_incomplete(order):
    reassembler, target = codec.Reassembler(4 * CHUNK_BYTES + 4), bytearray(4 * CHUNK_BYTES + 4)
    right = list(range(5))
    if order == right[: len(order)]:
        assert receive(reassembler, target, [FIVE[i] for i in order]) == (order == right)
    else:
        with pytest.raises(MessageError):
            receive(reassembler, target, [FIVE[i] for i in order])


@given(st.integers(0, 4), st.integers(-8, 8).filter(bool))
def test_a_chunk_of_another_length_is_refused(index, difference):
    chunk = FIVE[index]
    payload = bytes(max(0, len(chunk.payload) + difference))
    wrong = Chunk(chunk.number, chunk.index, chunk.count, payload, chunk.header)
    with pytest.raises(MessageError):
        receive(codec.Reassembler(4 * CHUNK_BYTES + 4), bytearray(4 * CHUNK_BYTES + 4), [*FIVE[:index], wrong])


@pytest.mark.parametrize(
    "first",
    [
        Chunk(1, 0, 1, b"1234", None),
        Chunk(1, 0, 1, b"1234", Header(5, 0, 1.0, 0.0)),
        Chunk(1, 0, 2**31, b"1234", Header(4, 0, 1.0, 0.0)),
        Chunk(1, 0, 1, b"1234", Header(2**60, 0, 1.0, 0.0)),
        Chunk(0, 0, 1, b"1234", Header(4, 0, 1.0, 0.0)),
    ],
    ids=["no header", "other size", "too many chunks", "huge", "not newer"],
)
def test_a_message_that_announces_something_else_is_refused_before_memory_is_taken(first):
    with pytest.raises(MessageError):
        codec.Reassembler(4).add(first, lambda header: pytest.fail("memory was taken"))


@given(st.lists(st.floats(width=32), max_size=50))
def test_a_buffer_is_finite_if_all_its_numbers_are(numbers):
    expected = bool(np.isfinite(np.array(numbers, dtype=np.float32)).all())
    assert codec.is_finite(torch.tensor(numbers, dtype=torch.float32)) == expected


@pytest.mark.parametrize("precision", list(Precision))
def test_large_numbers_whose_sum_overflows_are_finite(precision):
    buffer = codec.new_buffer(4, precision)
    buffer.fill_(3e38)
    assert codec.is_finite(buffer)
    buffer[2] = float("-inf")
    assert not codec.is_finite(buffer)


def test_the_wire_is_little_endian():
    buffer = codec.new_buffer(1, Precision.FLOAT32)
    buffer.fill_(1.0)
    assert bytes(codec.as_bytes(buffer)) == b"\x00\x00\x80\x3f"
    short = codec.new_buffer(1, Precision.BFLOAT16)
    short.fill_(1.0)
    assert bytes(codec.as_bytes(short)) == b"\x80\x3f"
