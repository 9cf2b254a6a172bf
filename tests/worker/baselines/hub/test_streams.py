"""The hub over real gRPC on the loopback interface: ordering, credit, and latest-wins parameters."""

from __future__ import annotations

import threading
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from gala_worker.baselines.hub.messages import MAX_UNPROCESSED
from gala_worker.transport import membership
from gala_worker.transport.messages import CHUNK_BYTES
from hub_group import SIZE, edges, take
from waiting import PATIENCE_SECONDS, eventually

# ------------------------------------------------------------------ contributions


def test_contributions_arrive_complete_in_order_and_with_their_metadata(hub_group):
    made = hub_group(size=3 * CHUNK_BYTES + 8)
    server, client = made.hub(), made.actor(1)
    for number in range(1, 6):
        assert made.push(client, number, version=number + 40)
        contribution = take(server)
        assert bytes(contribution.payload) == made.payload(number)
        assert (contribution.rank, contribution.steps, contribution.version) == (1, number, number + 40)
    assert server.take(0.0) is None


def test_pieces_of_a_payload_are_joined_and_another_length_is_a_mistake(hub_group):
    made = hub_group()
    server, client = made.hub(), made.actor(1)
    assert client.push(
        [b"a" * 8, bytearray(b"b" * 8), memoryview(b"c" * 8)], version=1, steps=1, timeout=PATIENCE_SECONDS
    )
    assert bytes(take(server).payload) == b"a" * 8 + b"b" * 8 + b"c" * 8
    with pytest.raises(ValueError, match="wrong shape"):
        client.push([b"a" * 23], version=1, steps=1, timeout=PATIENCE_SECONDS)


def test_a_hub_that_takes_nothing_stops_its_actors_and_memory_stays_bounded(hub_group):
    made = hub_group(learners=4)
    server = made.hub()
    clients = [made.actor(rank) for rank in (1, 2, 3)]
    for client in clients:
        for number in range(1, MAX_UNPROCESSED + 1):
            assert made.push(client, number)
        assert not made.push(client, 3, timeout=0.05)
    eventually(lambda: [edge.messages for edge in edges(server, "in")] == [MAX_UNPROCESSED] * 3)
    assert [edge.bytes for client in clients for edge in edges(client, "out")] == [MAX_UNPROCESSED * SIZE] * 3
    assert all(client.stats().waited_seconds >= 0.05 for client in clients)
    # Taking a contribution returns one credit, to its actor only.
    first = take(server)
    lucky = clients[first.rank - 1]
    assert made.push(lucky, 3)
    for client in clients:
        assert not made.push(client, 4, timeout=0.0)


def test_push_returns_when_give_up_is_true(hub_group):
    made = hub_group()
    client = made.actor(1)  # no hub is running
    assert made.push(client, 1)
    assert made.push(client, 2)
    asked = []
    assert not client.push(
        [made.payload(3)], version=1, steps=3, timeout=PATIENCE_SECONDS, give_up=lambda: asked.append(1) or True
    )
    assert asked
    assert not client.connected


def test_a_slow_actor_is_neither_starved_by_a_fast_one_nor_waited_for(hub_group):
    """One actor that is ten times as slow as the other."""
    made = hub_group(learners=3)
    server, fast, slow = made.hub(), made.actor(1), made.actor(2)
    stop = threading.Event()

    def act() -> None:
        number = 1
        while not stop.is_set():
            number += made.push(fast, number, timeout=0.1)

    thread = threading.Thread(target=act)
    thread.start()
    try:
        for late in range(1, 6):
            for _ in range(10):
                contribution = take(server)
                assert contribution.rank == 1
            assert made.push(slow, late)
            eventually(lambda late=late: [edge.messages for edge in edges(server, "in") if edge.peer == 2] == [late])
            assert take(server).rank == 2  # immediately, even if the fast actor has contributions queued
    finally:
        stop.set()
        thread.join()


# ------------------------------------------------------------------ parameters


@pytest.mark.parametrize("precision", ["float32", "bfloat16"])
def test_the_first_parameters_come_unasked_with_version_and_progress(hub_group, precision):
    made = hub_group(num_elements=CHUNK_BYTES // 2 + 3, precision=precision)
    made.hub(version=7)
    parameters = made.actor(1).latest(PATIENCE_SECONDS)
    assert parameters is not None
    assert parameters.vector.dtype == getattr(torch, precision)
    assert torch.equal(parameters.vector.float(), torch.full((made.num_elements,), 7.0))
    assert (parameters.header.version, parameters.header.progress, parameters.header.finished) == (7, {1: 70}, False)


def test_the_latest_parameters_win_and_each_is_taken_once(hub_group):
    made = hub_group()
    server, client = made.hub(), made.actor(1)
    assert client.latest(PATIENCE_SECONDS).header.version == 1
    for version in range(2, 50):
        made.publish(server, version)
    client.request()
    eventually(lambda: edges(client, "in")[0].messages == 2)
    assert client.latest().header.version == 49
    assert client.latest() is None
    eventually(lambda: edges(server, "out")[0].messages == 2)  # counted when the session asks for its next frame


def test_an_actor_that_asks_for_nothing_gets_nothing_but_the_end(hub_group):
    made = hub_group()
    server, client = made.hub(), made.actor(1)
    eventually(lambda: edges(client, "in")[0].messages == 1)
    for version in range(2, 10):
        made.publish(server, version)
    assert made.push(client, 1)  # it has untaken parameters, so it requests none
    take(server)
    eventually(lambda: edges(server, "out")[0].messages == 1)  # counted when the session asks for its next frame
    made.publish(server, 10, finished=True)
    eventually(lambda: client.finished)
    assert client.latest().header.version == 10


def test_an_actor_receives_progress_without_requesting_parameters(hub_group):
    made = hub_group()
    server, client = made.hub(), made.actor(1)
    eventually(lambda: client.ready is not None)
    made.publish(server, 2)
    eventually(lambda: client.progress == {1: 20})
    made.publish(server, 3)
    server.close()
    eventually(lambda: not client.connected and client.stats().in_peers == ())
    assert client.progress == {1: 30}


def test_an_actor_that_leaves_is_reported_as_gone_once(hub_group):
    made = hub_group()
    server, client = made.hub(), made.actor(1)
    eventually(lambda: client.connected)
    client.close()
    eventually(lambda: server.stats().in_peers == ())
    assert [(event["event"], event["reason"]) for event in server.events()] == [("peer-gone", "stopped")]


def test_a_waiting_actor_receives_the_next_published_parameters(hub_group):
    made = hub_group()
    server, client = made.hub(version=None), made.actor(1)
    assert client.latest(0.05) is None
    eventually(lambda: client.connected)
    threading.Timer(0.05, made.publish, (server, 3)).start()
    assert client.latest(PATIENCE_SECONDS).header.version == 3


def test_parameters_travel_when_they_are_published_and_not_with_the_next_heartbeat(hub_group, monkeypatch):
    monkeypatch.setattr(membership, "MAX_HEARTBEAT_SECONDS", 10 * PATIENCE_SECONDS)
    made = hub_group(peerTimeoutSeconds=20 * PATIENCE_SECONDS)
    server, client = made.hub(), made.actor(1)
    assert client.latest(PATIENCE_SECONDS).header.version == 1
    client.request()
    eventually(lambda: server.actors[1].session.wants_parameters)
    made.publish(server, 2)
    assert client.latest(PATIENCE_SECONDS).header.version == 2


def test_only_the_final_parameters_wake_sessions_without_a_request(hub_group, monkeypatch):
    made = hub_group()
    server, client = made.hub(), made.actor(1)
    eventually(lambda: client.ready is not None)
    session = server.actors[1].session
    eventually(lambda: not session.wants_parameters)
    wake = Mock(wraps=session.link.wake)
    monkeypatch.setattr(session.link, "wake", wake)
    made.publish(server, 2)
    wake.assert_not_called()
    made.publish(server, 3, finished=True)
    wake.assert_called()


def test_returned_parameters_do_not_change_while_newer_ones_arrive(hub_group):
    made = hub_group()
    server, client = made.hub(), made.actor(1)
    held = client.latest(PATIENCE_SECONDS)
    for version in range(2, 8):
        made.publish(server, version)
        before = edges(client, "in")[0].messages
        client.request()
        eventually(lambda before=before: edges(client, "in")[0].messages > before)
        assert torch.equal(held.vector, torch.ones(made.num_elements))
    assert edges(client, "in")[0].replaced == 5


def test_memory_for_parameters_is_bounded_however_often_they_are_published(hub_group):
    made = hub_group(learners=3)
    server = made.hub()
    clients = [made.actor(1), made.actor(2)]
    sent, received = set(), [set(), set()]
    for version in range(2, 200):
        made.publish(server, version)
        sent.add(np.asarray(server.newest.payload).ctypes.data)
        received[version % 2].add(clients[version % 2].latest(PATIENCE_SECONDS).vector.data_ptr())
    assert len(sent) <= len(clients) + 2
    assert all(len(addresses) <= 2 for addresses in received)
