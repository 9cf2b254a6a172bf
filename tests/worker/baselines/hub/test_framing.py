"""Encoding, chunking and reassembly of hub frames."""

from __future__ import annotations

import contextlib
import random
from functools import partial

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from gala.errors import MessageError
from gala.wire import hub_pb2
from gala_worker.baselines.hub import framing
from gala_worker.baselines.hub.messages import (
    MAX_UNPROCESSED,
    ChunkKind,
    HubChunk,
    HubHeader,
    HubHeartbeat,
    HubHello,
    HubWelcome,
    Taken,
    Want,
)
from gala_worker.transport.codec import Reassembler, split
from gala_worker.transport.messages import CHUNK_BYTES, Leave, Leaving, Precision, Reason, Refusal

texts = st.text(max_size=50)
u32 = st.integers(0, 2**32 - 1)
u62 = st.integers(0, 2**62 - 1)
u64 = st.integers(0, 2**64 - 1)
progress = st.dictionaries(st.integers(0, 1023), u62, max_size=5)
headers = st.builds(HubHeader, u64, u62, u62, progress, st.booleans())
chunks = st.builds(
    HubChunk, u64, u32, u32, st.binary(min_size=1, max_size=300), st.none() | headers, kind=st.sampled_from(ChunkKind)
)
frames = st.one_of(
    st.builds(HubHello, texts, u32, u64, u64, texts, u64, st.sampled_from([int(p) for p in Precision]), u64),
    st.builds(HubWelcome, texts, u64, u64, u64, st.lists(u64, max_size=MAX_UNPROCESSED).map(tuple)),
    st.builds(Refusal, st.sampled_from(Reason), texts),
    chunks,
    st.builds(Want, u64),
    st.builds(Taken, u64, st.none() | st.sampled_from(Reason)),
    st.builds(HubHeartbeat, progress),
    st.builds(Leave, st.sampled_from(Leaving), progress),
)


@given(frames)
def test_a_hub_frame_survives_encoding(frame):
    assert framing.decode(framing.encode(frame)) == frame


@given(chunks)
def test_a_chunk_of_the_hub_is_what_protobuf_writes_and_reads(chunk):
    message = hub_pb2.HubFrame.FromString(framing.encode(chunk))
    assert message.WhichOneof("kind") == chunk.kind.name.lower()
    assert getattr(message, chunk.kind.name.lower()).payload == chunk.payload
    assert framing.decode(message.SerializeToString()) == chunk


@given(st.binary(max_size=200), st.sampled_from([b"", b"\x0a", b"\x12"]))
def test_random_bytes_are_a_frame_of_the_hub_or_a_message_error(data, prefix):
    with contextlib.suppress(MessageError):
        framing.decode(prefix + data)


@pytest.mark.slow
@given(chunks, st.integers(1, 400))
def test_a_truncated_chunk_of_the_hub_is_refused(chunk, cut):
    data = framing.encode(chunk)
    with pytest.raises(MessageError):
        framing.decode(data[: max(0, len(data) - cut)])


def test_a_welcome_that_holds_more_than_the_credit_is_refused():
    with pytest.raises(MessageError, match="3 contributions held"):
        framing.decode(framing.encode(HubWelcome("a run", 1, 1, 9, (7, 8, 9))))


# ------------------------------------------------------------------ chunking


def whole(size: int, serial: int = 1) -> list[HubChunk]:
    payload = memoryview(random.Random(size).randbytes(size))
    return list(split(payload, HubHeader(size, 5, 6), partial(HubChunk, serial, kind=ChunkKind.CONTRIBUTION)))


def reassemble(chunks: list[HubChunk], size: int) -> bytes:
    reassembler = Reassembler[HubHeader](size)
    for chunk in chunks:
        if complete := reassembler.add(chunk, lambda header: torch.empty(size, dtype=torch.uint8)):
            return complete[1].numpy().tobytes()
    raise AssertionError("not complete")


@pytest.mark.parametrize("size", [1, 100, CHUNK_BYTES, CHUNK_BYTES + 1, 2 * CHUNK_BYTES + 7])
def test_a_split_contribution_is_reassembled(size):
    assert reassemble(whole(size), size) == random.Random(size).randbytes(size)


SIZE = 2 * CHUNK_BYTES + 7


@pytest.mark.parametrize(
    "spoil",
    [
        lambda chunks: chunks[1:],
        lambda chunks: [chunks[0], chunks[2], chunks[1]],
        lambda chunks: [chunks[0], chunks[0], chunks[1]],
        lambda chunks: [chunks[0], *whole(SIZE, 2)],
        lambda chunks: whole(SIZE - 7),
        lambda chunks: whole(SIZE + 1),
        lambda chunks: [*chunks[:2], HubChunk(1, 2, 3, b"short", kind=ChunkKind.CONTRIBUTION)],
        lambda chunks: whole(SIZE, 0),
    ],
    ids=["headless", "swapped", "twice", "nested", "too small", "too large", "short end", "old"],
)
def test_chunks_of_the_wrong_order_or_size_are_refused(spoil):
    with pytest.raises(MessageError):
        reassemble(spoil(whole(SIZE)), SIZE)
