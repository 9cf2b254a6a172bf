"""Gossip frames survive encoding, and invalid bytes raise only MessageError."""

from __future__ import annotations

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gala.errors import MessageError
from gala.wire import gossip_pb2
from gala_worker.transport import framing
from gala_worker.transport.messages import (
    Ack,
    Chunk,
    Header,
    Heartbeat,
    Hello,
    Leave,
    Leaving,
    Precision,
    Reason,
    Refusal,
    StateRequest,
    Welcome,
)

texts = st.text(max_size=50)
u32 = st.integers(0, 2**32 - 1)
u64 = st.integers(0, 2**64 - 1)
floats = st.floats(allow_nan=False, allow_infinity=False)
counts = st.integers(0, 2**62 - 1)
progress = st.dictionaries(st.integers(0, 1023), counts, max_size=5)
headers = st.builds(Header, u64, counts, floats, floats, progress)
frames = st.one_of(
    st.builds(Hello, texts, u32, u32, u64, u64, texts, u64, st.sampled_from([int(p) for p in Precision])),
    st.builds(Welcome, texts, u32, u64, u64, progress, u64),
    st.builds(Refusal, st.sampled_from(Reason), texts),
    st.builds(Chunk, u64, u32, u32, st.binary(max_size=300), st.none() | headers),
    st.builds(Heartbeat, u64, progress),
    st.builds(Ack, u64, st.none() | st.sampled_from(Reason)),
    st.builds(Leave, st.sampled_from(Leaving), progress),
)


@given(frames)
def test_a_frame_survives_encoding(frame):
    assert framing.decode(framing.encode(frame)) == frame


@given(st.builds(Chunk, u64, u32, u32, st.binary(max_size=300), st.none() | headers))
def test_a_chunk_encoded_by_hand_is_what_protobuf_reads(chunk):
    message = gossip_pb2.Frame.FromString(framing.encode(chunk)).chunk
    assert (message.version, message.index, message.count) == (chunk.number, chunk.index, chunk.count)
    assert message.payload == chunk.payload
    assert message.HasField("header") == (chunk.header is not None)


@given(st.builds(Chunk, u64, u32, u32, st.binary(min_size=1, max_size=300), st.none() | headers))
def test_a_chunk_that_protobuf_wrote_is_read(chunk):
    ours = gossip_pb2.Frame.FromString(framing.encode(chunk))
    decoded = framing.decode(data := ours.SerializeToString())
    assert decoded == chunk
    assert decoded.payload.obj is data, "the payload is not copied"


@pytest.mark.parametrize("order", [(0, 1, 2), (1, 0), (0, 2, 1)])
def test_a_chunks_fields_may_come_in_any_order_and_with_unknown_ones(order):
    fields = b"\x08\x07", b"\x7a\x03abc", b"\x28\x7a"
    body = b"".join(fields[index] for index in order)
    assert framing.decode(bytes([0x12, len(body)]) + body) == Chunk(7, 0, 0, b"abc")


@given(st.binary(max_size=200))
def test_random_bytes_are_a_frame_or_a_message_error(data):
    with contextlib.suppress(MessageError):
        framing.decode(data)


@given(st.binary(max_size=127))
def test_random_bytes_that_begin_like_a_chunk_are_a_chunk_or_a_message_error(data):
    with contextlib.suppress(MessageError):
        framing.decode(b"\x12" + bytes([len(data)]) + data)


@given(frame=st.builds(Chunk, u64, u32, u32, st.binary(min_size=1), headers), cut=st.integers(1, 400))
def test_a_truncated_chunk_is_refused(frame, cut):
    data = framing.encode(frame)
    with pytest.raises(MessageError):
        framing.decode(data[: max(0, len(data) - cut)])


@pytest.mark.parametrize(
    "hostile",
    [
        b"",
        b"\x12",
        b"\x12" + b"\xff" * 20,
        b"\x12\x02\x7a\x05",
        b"\x12\x03\x7a\x00\x08",  # a field without its value after the payload
        framing.encode(Heartbeat(1, {1024: 1})),
        framing.encode(Heartbeat(1, {1: 2**63})),
        framing.encode(Chunk(1, 0, 1, b"", Header(0, 0, float("nan"), 0.0))),
        framing.encode(Chunk(1, 0, 1, b"", Header(0, 0, 1.0, float("inf")))),
        framing.encode(Chunk(1, 0, 1, b"", Header(0, 0, 1.0, 0.0, retention=float("nan")))),
        framing.encode(Chunk(1, 0, 1, b"", Header(0, 2**63, 1.0, 0.0))),
        framing.encode(Heartbeat(1, dict.fromkeys(range(1025), 1))),
    ],
)
def test_hostile_bytes_are_refused(hostile):
    with pytest.raises(MessageError):
        framing.decode(hostile)


def test_unknown_enum_values_fall_back_to_defaults():
    assert framing.decode(gossip_pb2.Frame(farewell={"why": 99}).SerializeToString()) == Leave(Leaving.STOPPED)
    assert framing.decode(gossip_pb2.Frame(refusal={"reason": 99}).SerializeToString()) == Refusal(Reason.MALFORMED)


def test_a_long_refusal_text_is_truncated():
    assert framing.decode(framing.encode(Refusal(Reason.WRONG_RUN, "x" * 10_000))).detail == "x" * framing.MAX_DETAIL


def test_enums_are_those_of_the_wire():
    for ours, theirs in ((Reason, gossip_pb2.Reason), (Leaving, gossip_pb2.Leaving), (Precision, gossip_pb2.Precision)):
        assert {m.name: int(m) for m in ours} == {name: n for name, n in theirs.items() if n}
    assert all(reason.text for reason in Reason)


@given(st.builds(StateRequest, texts, u32, texts, u64))
def test_a_request_for_state_survives_the_wire(request):
    assert framing.decode_request(framing.encode_request(request)) == request


def test_a_state_chunk_or_refusal_survives_encoding():
    assert framing.decode_state(framing.encode_state(10, 4, b"abc")) == (10, 4, b"abc")
    refusal = framing.decode_state(framing.encode_state_refusal(Reason.NOTHING_YET))
    assert isinstance(refusal, Refusal)
    assert refusal.reason is Reason.NOTHING_YET
    with pytest.raises(MessageError):
        framing.decode_state(b"\xff\xff")
    with pytest.raises(MessageError):
        framing.decode_request(b"\xff\xff")
