"""`FetchState`: transfers, timeouts, and limits on slow or invalid clients."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
import torch

from gala.errors import PeerTimeoutError
from gala_worker.transport import framing
from gala_worker.transport.grpc import state_transfer
from gala_worker.transport.grpc.state_transfer import MAX_STATE_STREAMS, StateServer
from gala_worker.transport.grpc.transport import SERVICE
from gala_worker.transport.messages import CHUNK_BYTES, Reason, StateRequest
from grpc_ring import WAIT_SECONDS
from waiting import eventually

REQUEST = framing.encode_request(StateRequest("a run", 1, "schema", 1))
SHORT = 0.05


class FakeCall:
    """A fake server context that scripts a client's request and records the replies."""

    def __init__(self, *, sends: bytes | None = REQUEST, takes: int = 100) -> None:
        """`sends` is the request, or None to never send one. After `takes` replies, the client stops reading."""
        self.sends, self.takes = sends, takes
        self.replies: list[object] = []
        self.code: grpc.StatusCode | None = None

    async def read(self):
        if self.sends is None:
            await asyncio.Event().wait()
        return self.sends

    async def write(self, data: bytes) -> None:
        if len(self.replies) >= self.takes:
            await asyncio.Event().wait()
        self.replies.append(framing.decode_state(data))

    async def abort(self, code: grpc.StatusCode, details: str) -> None:
        self.code = code


class Endpoint:
    """A fake endpoint that replies with `state`, or never if it is None."""

    def __init__(self, state: bytes | Reason | None) -> None:
        self.state = state

    def state_requested(self, request, answer) -> None:
        if self.state is not None:
            answer(self.state)


def reason(call: FakeCall) -> Reason:
    (refusal,) = call.replies
    return refusal.reason


def serve(server: StateServer, *calls: FakeCall) -> None:
    """Handle the calls concurrently, and fail unless all of them end in time."""

    async def all_of_them() -> None:
        async with asyncio.timeout(WAIT_SECONDS):
            await asyncio.gather(*(server.handle(None, call) for call in calls))

    asyncio.run(all_of_them())


@pytest.fixture
def short_timeouts(monkeypatch):
    monkeypatch.setattr(state_transfer, "HELLO_SECONDS", SHORT)
    monkeypatch.setattr(state_transfer, "STATE_SECONDS", SHORT)


def test_a_client_that_sends_no_request_times_out(ring, monkeypatch):
    monkeypatch.setattr(state_transfer, "HELLO_SECONDS", SHORT)
    made = ring(2)
    made.start(0)
    end = threading.Event()

    def nothing():
        end.wait()
        yield from ()

    with grpc.insecure_channel(made.address(0)) as channel, contextlib.ExitStack() as stack:
        stack.callback(end.set)
        fetch = channel.stream_stream(f"/{SERVICE}/FetchState", None, None)
        calls = [fetch(nothing(), timeout=WAIT_SECONDS) for _ in range(MAX_STATE_STREAMS + 2)]
        for call in calls:
            assert [framing.decode_state(answer).reason for answer in call] == [Reason.MALFORMED]


def test_a_joiner_is_served_while_other_clients_send_no_request(short_timeouts):
    joiner = FakeCall()
    serve(StateServer(Endpoint(b"state")), *(FakeCall(sends=None) for _ in range(2 * MAX_STATE_STREAMS)), joiner)
    assert joiner.replies == [(5, 0, b"state")]


def test_excess_pending_requests_are_refused_immediately(short_timeouts, monkeypatch):
    monkeypatch.setattr(state_transfer, "MAX_PENDING_HANDSHAKES", 2)
    clients = [FakeCall(sends=None) for _ in range(5)]
    server = StateServer(Endpoint(b"state"))
    serve(server, *clients)
    assert [reason(call) for call in clients] == [*[Reason.MALFORMED] * 2, *[Reason.TOO_BUSY] * 3]
    late = FakeCall()
    serve(server, late)
    assert late.replies == [(5, 0, b"state")]


def test_a_missing_or_malformed_request_is_refused():
    calls = [FakeCall(sends=grpc.aio.EOF), FakeCall(sends=b"\xff\xff")]
    serve(StateServer(Endpoint(b"state")), *calls)
    assert [reason(call) for call in calls] == [Reason.MALFORMED] * 2


def test_transfers_beyond_the_limit_are_refused_as_too_busy(short_timeouts):
    joiners = [FakeCall() for _ in range(MAX_STATE_STREAMS + 1)]
    serve(StateServer(Endpoint(None)), *joiners)
    assert reason(joiners.pop()) is Reason.TOO_BUSY
    assert {joiner.code for joiner in joiners} == {grpc.StatusCode.DEADLINE_EXCEEDED}  # the learner never answered


@pytest.mark.parametrize(
    ("state", "sends", "takes"),
    [(b"x" * (3 << 20), REQUEST, 1), (Reason.WRONG_RUN, REQUEST, 0), (b"", b"\xff\xff", 0)],
    ids=["state", "refusal", "malformed"],
)
def test_a_client_that_stops_reading_times_out_and_frees_its_slot(short_timeouts, state, sends, takes):
    endpoint = Endpoint(state)
    server = StateServer(endpoint)
    calls = [FakeCall(sends=sends, takes=takes) for _ in range(MAX_STATE_STREAMS)]
    serve(server, *calls)
    assert {call.code for call in calls} == {grpc.StatusCode.DEADLINE_EXCEEDED}
    endpoint.state = b"state"
    joiner = FakeCall()
    serve(server, joiner)
    assert joiner.replies == [(5, 0, b"state")]


def test_a_learner_that_does_not_answer_in_time_may_be_asked_again(ring):
    made = ring(2)
    peer = made.start(0)
    peer.offer(torch.zeros(8), version=1, steps=1)  # it has a state, but never answers requests
    joiner = made.start(1)
    request = StateRequest(made.plan.run_uid, 1, "schema", 1)
    with pytest.raises(PeerTimeoutError):
        joiner._transport.fetch_state(made.address(0), request, seconds=SHORT, max_bytes=1, give_up=lambda: False)


@contextlib.contextmanager
def stalling_state_server(made, rank: int, resume: threading.Event):
    """Serve a two-chunk state at a rank's address, holding back the second chunk until `resume` is set."""

    def handle(requests, context):
        next(requests)
        yield framing.encode_state(2 * CHUNK_BYTES, 0, b"1" * CHUNK_BYTES)
        if resume.wait(WAIT_SECONDS):
            yield framing.encode_state(2 * CHUNK_BYTES, CHUNK_BYTES, b"2" * CHUNK_BYTES)

    with ThreadPoolExecutor() as pool:
        server = grpc.server(pool, options=[("grpc.so_reuseport", 1)])
        handlers = {"FetchState": grpc.stream_stream_rpc_method_handler(handle)}
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, handlers),))
        server.add_insecure_port(made.address(rank))
        server.start()
        try:
            yield
        finally:
            resume.set()
            server.stop(0)


def test_a_stalled_transfer_falls_back_to_the_next_neighbour(ring, monkeypatch):
    monkeypatch.setattr(state_transfer, "CHUNK_SECONDS", SHORT)
    made = ring(3)
    made.connect([1])
    made.run()
    made.wait(lambda: made.peers[1].progress().get(1, 0) > 0)
    with stalling_state_server(made, 2, threading.Event()):  # rank 0 asks this one first
        assert made.start(0).fetch_state(WAIT_SECONDS) == b"s" * 3_000_000


def test_a_joiner_that_is_stopped_does_not_wait_for_the_rest_of_a_state(ring, monkeypatch):
    monkeypatch.setattr(state_transfer, "CHUNK_SECONDS", WAIT_SECONDS)
    made, stopped = ring(2), threading.Event()
    with stalling_state_server(made, 1, threading.Event()):
        threading.Timer(SHORT, stopped.set).start()
        began = time.monotonic()
        assert made.start(0).fetch_state(WAIT_SECONDS, stopped.is_set) is None
    assert time.monotonic() - began < WAIT_SECONDS / 2


@pytest.mark.slow
def test_a_closing_learner_completes_transfers_in_progress(ring, monkeypatch):
    made, encode, has_begun = ring(2), framing.encode_state, threading.Event()

    def slowly(*piece):
        has_begun.set()
        time.sleep(0.1)
        return encode(*piece)

    monkeypatch.setattr(framing, "encode_state", slowly)
    server, joiner, state = made.start(0), made.start(1), bytes(15 * CHUNK_BYTES)
    server.offer(torch.zeros(8), version=1, steps=1)
    with ThreadPoolExecutor() as executor:
        found = executor.submit(joiner.fetch_state, WAIT_SECONDS)
        eventually(lambda: server._neighbours.state_requests)
        server.answer_state_requests(lambda: state)
        assert has_begun.wait(WAIT_SECONDS)
        server.close()
        assert found.result() == state


def test_a_closing_learner_refuses_pending_requests_promptly(ring, monkeypatch):
    monkeypatch.setattr(state_transfer, "DRAIN_SECONDS", WAIT_SECONDS)
    made = ring(2)
    server, joiner = made.start(0), made.start(1)
    server.offer(torch.zeros(8), version=1, steps=1)
    with ThreadPoolExecutor() as executor:
        found = executor.submit(joiner.fetch_state, WAIT_SECONDS)
        eventually(lambda: server._neighbours.state_requests)
        began = time.monotonic()
        server.close()
        assert found.result() is None
    assert time.monotonic() - began < state_transfer.DRAIN_SECONDS / 2


def test_a_large_state_may_take_longer_than_a_joiner_waits_for_an_answer(ring):
    made, resume = ring(2), threading.Event()
    timeout = 0.3
    with stalling_state_server(made, 1, resume):
        threading.Timer(2 * timeout, resume.set).start()
        assert made.start(0).fetch_state(timeout) == b"1" * CHUNK_BYTES + b"2" * CHUNK_BYTES
