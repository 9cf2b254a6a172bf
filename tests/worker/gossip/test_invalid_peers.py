"""Unidentified clients and misbehaving members do not disturb a ring over real gRPC."""

from __future__ import annotations

import contextlib
import socket

import grpc
import numpy as np
import pytest

from gala_worker.transport import framing
from gala_worker.transport.codec import BufferPool
from gala_worker.transport.grpc.transport import SERVICE
from gala_worker.transport.messages import CHUNK_BYTES, Chunk, Header, Hello, Reason, Refusal, Welcome
from grpc_ring import WAIT_SECONDS, Ring


def hello(made: Ring, **changes) -> bytes:
    valid = {
        "run_uid": made.plan.run_uid,
        "rank": 1,
        "receiver": 0,
        "incarnation": 2**63,
        "epoch": 0,
        "schema_hash": "schema",
        "num_elements": made.num_elements,
        "precision": 1,
    }
    return framing.encode(Hello(**{**valid, **changes}))


def send(made: Ring, *messages: bytes):
    """Send raw frames to rank 0. Return its replies, followed by the gRPC status if the stream fails."""
    with grpc.insecure_channel(made.address(0)) as channel:
        call = channel.stream_stream(f"/{SERVICE}/Push", None, None)(iter(messages), timeout=WAIT_SECONDS)
        replies: list[object] = []
        try:
            replies.extend(framing.decode(answer) for answer in call)
        except grpc.RpcError as error:
            replies.append(error.code())
        return replies


@pytest.fixture
def busy_ring(ring):
    """Two running learners. Teardown asserts that they are still mixing on the same streams."""
    made = ring(2)
    made.connect()
    made.run()
    made.assert_all_mix([0, 1])
    yield made
    made.assert_all_mix([0, 1])
    assert made.is_connected()
    assert not [event for peer in made.peers.values() for event in peer.events() if event["event"] == "peer-gone"]


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"run_uid": "another"}, Reason.WRONG_RUN),
        ({"rank": 9}, Reason.NOT_MY_PEER),
        ({"schema_hash": "x" * 100_000}, Reason.WRONG_SCHEMA),
        ({"incarnation": 1}, Reason.STALE_INCARNATION),
    ],
)
def test_an_invalid_hello_is_refused(busy_ring, changes, reason):
    replies = send(busy_ring, hello(busy_ring, **changes))
    assert replies == [Refusal(reason, reason.text)]
    assert busy_ring.peers[0].stats().refusals == {reason.name: 1}


def test_bytes_that_are_no_frame_are_refused(busy_ring):
    (refusal,) = send(busy_ring, b"\xff" * 1000)
    assert refusal.reason is Reason.MALFORMED
    assert "1000 bytes" in refusal.detail
    assert "Frame" in refusal.detail


def test_a_message_larger_than_any_frame_is_not_even_read(busy_ring):
    assert send(busy_ring, b"\x12" * (8 * CHUNK_BYTES)) == [grpc.StatusCode.RESOURCE_EXHAUSTED]


def test_a_member_that_announces_too_much_is_refused_before_memory_is_taken(ring, monkeypatch):
    taken = []
    monkeypatch.setattr(BufferPool, "take", lambda pool: taken.append(pool))
    made = ring(2)
    made.start(0)
    chunk = Chunk(1, 0, 2**31, b"x" * CHUNK_BYTES, Header(2**51, 0, 1.0, 0.0))
    replies = send(made, hello(made), framing.encode(chunk))
    assert [type(frame) for frame in replies] == [Welcome, Refusal]
    assert not taken


def test_random_bytes_and_many_silent_connections_do_not_disturb_the_ring(busy_ring):
    rng = np.random.default_rng(0)
    with contextlib.ExitStack() as stack:
        clients = [
            stack.enter_context(socket.create_connection(("127.0.0.1", busy_ring.ports[0]), timeout=WAIT_SECONDS))
            for _ in range(60)
        ]
        for number, connection in enumerate(clients):
            with contextlib.suppress(OSError):  # gRPC may hang up first
                if number % 3 == 0:
                    connection.sendall(rng.bytes(5000))
                elif number % 3 == 1:
                    connection.sendall(b"PRI * HTTP/2.0\r\n")  # and no more of it: a slow loris
        busy_ring.assert_all_mix([0, 1])


def test_an_unknown_method_and_an_invalid_state_request_are_refused(busy_ring):
    with grpc.insecure_channel(busy_ring.address(0)) as channel:
        with pytest.raises(grpc.RpcError) as caught:
            channel.unary_unary(f"/{SERVICE}/Shutdown", None, None)(b"", timeout=WAIT_SECONDS)
        assert caught.value.code() is grpc.StatusCode.UNIMPLEMENTED
        fetch = channel.unary_stream(f"/{SERVICE}/FetchState", None, None)
        assert framing.decode_state(next(fetch(b"\xff\xff", timeout=WAIT_SECONDS))).reason is Reason.MALFORMED
        assert framing.decode_state(next(fetch(b"", timeout=WAIT_SECONDS))).reason is Reason.WRONG_RUN
