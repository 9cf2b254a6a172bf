"""The hub over real gRPC with invalid clients and scripted faults. Each test checks that its fault fired."""

from __future__ import annotations

import dataclasses
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import grpc
import pytest
import torch

from gala_worker.baselines.hub.framing import WIRE
from gala_worker.baselines.hub.messages import ChunkKind, HubChunk, HubHeader, HubHello, HubWelcome, Taken, Want
from gala_worker.system.network.loop_thread import LoopThread
from gala_worker.transport.codec import split
from gala_worker.transport.grpc.transport import GrpcTransport
from gala_worker.transport.messages import CHUNK_BYTES, Reason, Refusal
from hub_group import HubGroup, edges, take
from waiting import PATIENCE_SECONDS, eventually

# ------------------------------------------------------------------ invalid clients


def hello(made: HubGroup, **changes) -> bytes:
    valid = HubHello(made.plan.run_uid, 1, 2**40, made.plan.epoch, "schema", made.num_elements, 1, made.size)
    return WIRE.encode(dataclasses.replace(valid, **changes))


def contribution(made: HubGroup, serial: int = 1, payload: bytes | None = None) -> list[bytes]:
    content = made.payload(serial) if payload is None else payload
    chunk = partial(HubChunk, serial, kind=ChunkKind.CONTRIBUTION)
    return [WIRE.encode(each) for each in split(memoryview(content), HubHeader(len(content), 1, 1), chunk)]


def send(made: HubGroup, *messages: bytes) -> list[object]:
    """Send raw frames to the hub. Return its replies except parameters, and the gRPC status if the stream fails."""
    with grpc.insecure_channel(f"127.0.0.1:{made.port}") as channel:
        call = channel.stream_stream(f"/{WIRE.service}/{WIRE.stream}", None, None)(
            iter(messages), timeout=PATIENCE_SECONDS
        )
        replies: list[object] = []
        try:
            replies.extend(WIRE.decode(answer) for answer in call)
        except grpc.RpcError as error:
            replies.append(error.code())
        return [one for one in replies if not isinstance(one, HubChunk)]


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"run_uid": "another run"}, Reason.WRONG_RUN),
        ({"schema_hash": "another"}, Reason.WRONG_SCHEMA),
        ({"num_elements": 7}, Reason.WRONG_SCHEMA),
        ({"contribution_bytes": 2**50}, Reason.WRONG_SCHEMA),
        ({"precision": 2}, Reason.WRONG_PRECISION),
        ({"rank": 0}, Reason.NOT_MY_PEER),
        ({"rank": 9}, Reason.NOT_MY_PEER),
        ({"epoch": 0}, Reason.STALE_EPOCH),
    ],
    ids=lambda value: ",".join(value) if isinstance(value, dict) else value.name,
)
def test_a_hello_that_is_not_acceptable_is_refused_with_its_reason(hub_group, changes, reason):
    made = hub_group()
    made.plan = made.make_plan(2, epoch=3)
    server = made.hub()
    assert send(made, hello(made, **changes)) == [Refusal(reason, reason.text)]
    assert server.stats().refusals == {reason.name: 1}
    assert server.stats().in_peers == ()


@pytest.mark.parametrize(
    ("changes", "reason"),
    [({"epoch": 0}, Reason.STALE_EPOCH), ({}, Reason.NOT_MY_PEER), ({"run_uid": "x"}, Reason.WRONG_RUN)],
    ids=["epoch", "rank", "run"],
)
def test_a_client_that_claims_many_ranks_is_reported_once_as_unidentified(hub_group, changes, reason, caplog):
    made = hub_group()
    made.plan = made.make_plan(2, epoch=3)
    server = made.hub()
    for rank in range(2, 8):
        assert send(made, hello(made, rank=rank, **changes)) == [Refusal(reason, reason.text)]
    assert server.stats().refusals == {reason.name: 6}
    (line,) = [message for message in caplog.messages if "refusing" in message]
    assert line.startswith(f"refusing an unidentified client: {reason.text}")
    assert "rank 2" in line


def test_an_actor_that_is_refused_is_named(hub_group, caplog):
    made = hub_group()
    made.plan = made.make_plan(2, epoch=3)
    made.hub()
    assert send(made, hello(made, epoch=0)) == [Refusal(Reason.STALE_EPOCH, Reason.STALE_EPOCH.text)]
    assert any(message.startswith("refusing rank 1: ") for message in caplog.messages)


def test_a_plan_older_than_the_hub_s_is_ignored(hub_group):
    made = hub_group()
    made.plan = made.make_plan(2, epoch=3)
    made.hub().set_plan(made.make_plan(2, epoch=2))
    assert send(made, hello(made, epoch=2)) == [Refusal(Reason.STALE_EPOCH, Reason.STALE_EPOCH.text)]


def test_an_actor_that_knows_a_newer_plan_than_the_hub_is_welcome(hub_group):
    made = hub_group()
    made.hub()
    made.plan = made.make_plan(2, epoch=1)
    client = made.actor(1)
    eventually(lambda: client.connected)


def test_an_older_incarnation_is_refused_just_after_the_newer_one_has_left(hub_group):
    made = hub_group(peerTimeoutSeconds=2 * PATIENCE_SECONDS)
    server, younger = made.hub(), made.actor(1, incarnation=9)
    eventually(lambda: server.stats().in_peers == (1,))
    younger.close()
    eventually(lambda: server.stats().in_peers == ())
    refusal = Refusal(Reason.STALE_INCARNATION, Reason.STALE_INCARNATION.text)
    assert send(made, hello(made, incarnation=8)) == [refusal]


def test_a_protocol_violation_ends_only_its_stream(hub_group):
    made = hub_group(size=2 * CHUNK_BYTES)
    server, client = made.hub(), made.actor(1, incarnation=2**39)
    eventually(lambda: client.connected)
    first, second = contribution(made)
    cases = [
        [b"\xff" * 40],
        [hello(made), b"\x0a\x03abc"],
        [hello(made), hello(made)],
        [hello(made), second],
        [hello(made), first, first],
        [hello(made), first[:-1], second],
        [hello(made), *contribution(made, payload=b"x" * CHUNK_BYTES)],
        [hello(made), *contribution(made, 1), *contribution(made, 2), *contribution(made, 3)],
        [hello(made), *contribution(made, 2), *contribution(made, 1)],
        [hello(made), WIRE.encode(HubChunk(1, 0, 1, b"", HubHeader(0, 1), kind=ChunkKind.PARAMETERS))],
        [hello(made), WIRE.encode(Want(77))],
        [hello(made), WIRE.encode(Taken(1))],
        [hello(made), WIRE.encode(HubWelcome("a run", 1, 1))],
        [first],
    ]
    for number, case in enumerate(cases):
        answers = send(made, *[message for message in case if message])
        refusal = next(answer for answer in answers if isinstance(answer, Refusal))
        assert refusal.reason is Reason.MALFORMED, (number, answers)
        while server.take(0.0) is not None:
            pass
    assert server.stats().refusals["MALFORMED"] == len(cases)
    honest = made.actor(1, incarnation=2**41)  # newer than the incarnation that the invalid clients claimed
    assert made.push(honest, 5)
    assert take(server).steps == 5


def test_an_oversized_frame_is_not_read(hub_group):
    made = hub_group(size=CHUNK_BYTES)
    server = made.hub()
    huge = WIRE.encode(
        HubChunk(1, 0, 1, bytes(2 * CHUNK_BYTES), HubHeader(CHUNK_BYTES, 1), kind=ChunkKind.CONTRIBUTION)
    )
    assert grpc.StatusCode.RESOURCE_EXHAUSTED in send(made, hello(made), huge)
    assert server.take(0.0) is None


# ------------------------------------------------------------------ scripted faults


class Fault:
    """Corrupts the first frames of one type that one end sends, and counts them."""

    def __init__(self, kind: type, act, times: int = 1):
        self.kind, self.act, self.left, self.fired = kind, act, times, 0

    def encode(self, frame) -> bytes:
        if not isinstance(frame, self.kind) or not self.left:
            return WIRE.encode(frame)
        self.left -= 1
        self.fired += 1
        return self.act(frame)

    def transport(self, thread: LoopThread) -> GrpcTransport:
        return GrpcTransport(thread, wire=dataclasses.replace(WIRE, encode=self.encode))


def truncated(frame) -> bytes:
    return WIRE.encode(frame)[:-3]


def wrong_size(frame) -> bytes:
    header = dataclasses.replace(frame.header, num_bytes=frame.header.num_bytes + 8)
    return WIRE.encode(dataclasses.replace(frame, header=header))


def short(frame) -> bytes:
    return WIRE.encode(dataclasses.replace(frame, payload=frame.payload[:-8]))


def not_a_number(frame) -> bytes:
    return WIRE.encode(dataclasses.replace(frame, payload=b"\x00\x00\xc0\x7f" * (len(frame.payload) // 4)))


def with_wrong_run(frame) -> bytes:
    return WIRE.encode(dataclasses.replace(frame, run_uid="another run"))


@pytest.mark.parametrize(
    ("kind", "act", "reason"),
    [
        (HubChunk, truncated, "MALFORMED"),
        (HubChunk, wrong_size, "MALFORMED"),
        (HubChunk, short, "MALFORMED"),
        (HubHello, truncated, "MALFORMED"),
        (HubHello, with_wrong_run, "WRONG_RUN"),
    ],
)
def test_after_an_actor_s_fault_its_contribution_is_sent_again_and_arrives_once(
    hub_group, loop_thread, kind, act, reason
):
    made, fault = hub_group(), Fault(kind, act)
    server = made.hub()
    client = made.actor(1, transport=fault.transport(loop_thread))
    assert made.push(client, 1)
    assert made.push(client, 2)
    assert [take(server).steps, take(server).steps] == [1, 2]
    assert server.take(0.05) is None
    assert fault.fired == 1
    assert server.stats().refusals == {reason: 1}
    assert client.stats().refusals == {reason: 1}


def test_a_contribution_that_is_not_finite_is_refused_alone_and_counted_at_both_ends(hub_group, loop_thread):
    made, fault = hub_group(), Fault(HubChunk, not_a_number)
    server = made.hub(inspect=lambda payload: Refusal(Reason.NOT_FINITE) if b"\xc0\x7f" in bytes(payload) else None)
    client = made.actor(1, transport=fault.transport(loop_thread))
    for number in range(1, 5):
        assert made.push(client, number)
        if number > 1:
            assert take(server).steps == number
    assert fault.fired == 1
    assert edges(server, "in")[0].refused == 1
    assert server.stats().refusals == {"NOT_FINITE": 1}
    assert edges(client, "out")[0].refused == 1
    assert client.connected
    assert [event["event"] for event in server.events()] == ["refused"]


@pytest.mark.parametrize(
    ("kind", "act", "reason"),
    [
        (HubChunk, truncated, "MALFORMED"),
        (HubChunk, wrong_size, "MALFORMED"),
        (HubChunk, not_a_number, "NOT_FINITE"),
        (HubWelcome, with_wrong_run, "MALFORMED"),
        (HubWelcome, truncated, "MALFORMED"),
    ],
)
def test_after_a_fault_of_the_hub_the_actor_still_gets_its_parameters(hub_group, loop_thread, kind, act, reason):
    made, fault = hub_group(), Fault(kind, act)
    server = made.hub(transport=fault.transport(loop_thread))
    client = made.actor(1)
    eventually(lambda: client.stats().refusals == {reason: 1})
    assert fault.fired == 1
    deadline = time.monotonic() + PATIENCE_SECONDS
    parameters, version = None, 1
    while parameters is None and time.monotonic() < deadline:
        version += 1
        made.publish(server, version)
        parameters = client.latest(0.2)
    assert parameters is not None
    assert torch.isfinite(parameters.vector.float()).all()


def test_a_credit_for_an_unsent_contribution_ends_the_stream(hub_group, loop_thread):
    made = hub_group()
    fault = Fault(Taken, lambda frame: WIRE.encode(Taken(99)))
    server = made.hub(transport=fault.transport(loop_thread))
    client = made.actor(1)
    for number in (1, 2, 3, 4):
        assert made.push(client, number)
        assert take(server).steps == number
    assert fault.fired == 1
    assert client.stats().refusals == {"MALFORMED": 1}


def test_a_hung_actor_times_out_and_the_others_continue(hub_group):
    made = hub_group(learners=3)
    server = made.hub()
    release = threading.Event()

    def silent():
        yield hello(made, rank=2)
        yield contribution(made, 1)[0]
        release.wait(PATIENCE_SECONDS)

    with grpc.insecure_channel(f"127.0.0.1:{made.port}") as channel:
        call = channel.stream_stream(f"/{WIRE.service}/{WIRE.stream}", None, None)(silent(), timeout=PATIENCE_SECONDS)
        eventually(lambda: server.stats().in_peers == (2,))
        client = made.actor(1)
        eventually(lambda: server.stats().in_peers == (1,))  # it is closed after the timeout
        release.set()
        call.cancel()
    assert made.push(client, 7)
    assert {take(server).rank, take(server).rank} == {1, 2}  # the hung actor's contribution is still used
    assert ("peer-gone", "silent") in [(event["event"], event.get("reason")) for event in server.events()]


def test_a_hung_hub_times_out_and_is_dialled_again(hub_group):
    made = hub_group()
    release = threading.Event()

    def silent(requests, context):
        next(requests)
        yield WIRE.encode(HubWelcome(made.plan.run_uid, 1, 0))
        release.wait(PATIENCE_SECONDS)

    with ThreadPoolExecutor(4) as pool:
        hanging = grpc.server(pool, options=[("grpc.so_reuseport", 1)])
        handlers = {WIRE.stream: grpc.stream_stream_rpc_method_handler(silent)}
        hanging.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(WIRE.service, handlers),))
        hanging.add_insecure_port(f"127.0.0.1:{made.port}")
        hanging.start()
        client = made.actor(1)
        eventually(lambda: client.connected)
        assert made.push(client, 1)
        eventually(lambda: any(event.get("reason") == "silent" for event in client.events()))
        hanging.stop(0)
        release.set()
        made.hub(version=4)
        assert client.latest(PATIENCE_SECONDS).header.version == 4
    assert edges(client, "out")[0].replaced == 1


def test_a_slow_network_causes_no_timeout(hub_group, loop_thread):
    """A hub that sends every frame with a delay keeps its actors."""
    made = hub_group()
    delay = Fault(object, lambda frame: (time.sleep(0.01), WIRE.encode(frame))[1], times=10**6)
    server = made.hub(transport=delay.transport(loop_thread))
    client = made.actor(1)
    for number in range(1, 30):
        assert made.push(client, number)
        assert take(server).steps == number
        made.publish(server, number + 1)
        client.latest()
    assert delay.fired > 30
    assert [event["event"] for event in client.events()] == []
