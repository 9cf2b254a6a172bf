"""Hub membership over real gRPC: actors and the hub leaving and restarting, and plan changes."""

from __future__ import annotations

import socket
import threading

import pytest

from gala.errors import GossipError
from gala_worker.baselines.hub.messages import MAX_UNPROCESSED
from gala_worker.baselines.hub.server import HubServer
from gala_worker.transport.messages import CHUNK_BYTES
from hub_group import SIZE, edges, take
from waiting import PATIENCE_SECONDS, eventually


def test_the_final_parameters_reach_all_actors_before_the_hub_closes(hub_group):
    made = hub_group(learners=4, num_elements=3 * CHUNK_BYTES // 4)
    server = made.hub()
    clients = [made.actor(rank) for rank in (1, 2, 3)]
    eventually(lambda: server.stats().in_peers == (1, 2, 3))
    for client in clients:  # contributions in transit do not delay the end
        made.push(client, 1)
    made.publish(server, 9, finished=True)
    server.close()
    for client in clients:
        assert client.latest().header.version == 9
        assert client.finished
        assert client.progress == {1: 90}


def test_the_closing_hub_waits_for_a_disconnected_actor(hub_group):
    made = hub_group(peerTimeoutSeconds=30)
    server, client = made.hub(), made.actor(1, incarnation=50)
    eventually(lambda: server.stats().in_peers == (1,))
    client._transport.close(0.0)  # without a leave message
    eventually(lambda: server.stats().in_peers == ())
    made.publish(server, 2, finished=True)
    closing = threading.Thread(target=server.close)
    closing.start()
    again = made.actor(1, incarnation=51)
    assert again.latest(PATIENCE_SECONDS).header.finished
    closing.join()


def test_a_restarted_hub_is_adopted_at_a_lower_version_and_old_contributions_are_dropped(hub_group):
    made = hub_group()
    server, client = made.hub(version=100), made.actor(1)
    first = client.latest(PATIENCE_SECONDS)
    assert made.push(client, 1, version=100)
    server.close()
    eventually(lambda: not client.connected)
    assert made.push(client, 2, version=100)
    assert not made.push(client, 3, version=100, timeout=0.05)  # no credit while the hub is down
    assert client.is_waiting is False
    back = made.hub(version=60)
    eventually(lambda: client.connected)
    assert made.push(client, 3, version=100)  # dropped, because it was made for the previous hub process
    assert edges(client, "out")[0].replaced == 3
    second = client.latest(PATIENCE_SECONDS)
    assert (second.header.version, second.server_incarnation != first.server_incarnation) == (60, True)
    assert client.progress == {1: 600}
    assert made.push(client, 4, version=60)
    assert take(back).steps == 4
    assert back.take(0.05) is None
    assert [event["event"] for event in client.events()] == ["peer-gone", "peer-back"]


def test_a_hub_that_starts_after_its_actors_is_not_reported_as_gone(hub_group):
    made = hub_group()
    client = made.actor(1)
    eventually(lambda: client._backoff._failures >= 2)
    made.hub()
    eventually(lambda: client.connected)
    assert client.events() == []


def test_after_a_broken_stream_every_contribution_arrives_once_and_in_order(hub_group):
    made = hub_group()
    server, client = made.hub(), made.actor(1)
    client.latest(PATIENCE_SECONDS)
    number = taken = 0
    for _ in range(5):
        for _ in range(MAX_UNPROCESSED):
            number += 1
            assert made.push(client, number)
        session = client.session
        if session is not None:
            client._transport.call_soon(session.link.abort)
        for _ in range(MAX_UNPROCESSED):
            taken += 1
            assert take(server).steps == taken
    assert edges(client, "out")[0].replaced == 0
    assert server.take(0.05) is None


def test_a_restarted_actor_continues_and_its_earlier_contributions_are_used(hub_group):
    made = hub_group(peerTimeoutSeconds=30)
    server, client = made.hub(), made.actor(1, incarnation=7)
    assert made.push(client, 1)
    assert made.push(client, 2)
    eventually(lambda: [edge.messages for edge in edges(server, "in")] == [2])
    client._transport.close(0.0)
    eventually(lambda: server.stats().in_peers == ())
    again = made.actor(1, incarnation=8)
    assert again.latest(PATIENCE_SECONDS) is not None
    assert take(server).incarnation == 7
    assert made.push(again, 3)
    eventually(lambda: edges(server, "in")[0].messages == 3)
    assert [(take(server).incarnation) for _ in range(2)] == [7, 8]
    kinds = [(event["event"], event["peer"]) for event in server.events()]
    assert kinds == [("peer-gone", 1), ("peer-back", 1)]


def test_the_newest_incarnation_wins_and_an_older_one_is_refused(hub_group):
    made = hub_group()
    server, young = made.hub(), made.actor(1, incarnation=20)
    eventually(lambda: young.connected)
    old = made.actor(1, incarnation=10)
    eventually(lambda: old.stats().refusals.get("STALE_INCARNATION", 0) > 0)
    assert young.connected
    younger = made.actor(1, incarnation=30)
    eventually(lambda: younger.connected)
    assert made.push(younger, 5)
    assert take(server).incarnation == 30


def test_the_end_of_a_replaced_stream_does_not_touch_the_newer_one(hub_group):
    made = hub_group()
    server, older = made.hub(), made.actor(1, incarnation=7)
    eventually(lambda: older.connected)
    replaced = server.actors[1].session
    newer = made.actor(1, incarnation=8)
    eventually(lambda: newer.connected and replaced not in server.sessions)
    assert server.stats().in_peers == (1,)
    for number in range(1, 2 * MAX_UNPROCESSED):  # more than it has credit for at a time
        assert made.push(newer, number)
        assert take(server).steps == number


def test_an_actor_that_left_and_returned_is_waited_for_at_the_end(hub_group):
    made = hub_group()
    server, client = made.hub(), made.actor(1)
    eventually(lambda: client.connected)
    client.close()
    eventually(lambda: server.remaining_actors() == set())
    made.actor(1)
    eventually(lambda: server.remaining_actors() == {1})


def test_a_newer_plan_brings_actors_and_takes_them_away(hub_group):
    made = hub_group(learners=3)
    server, first, second = made.hub(), made.actor(1), made.actor(2)
    eventually(lambda: server.stats().in_peers == (1, 2))
    smaller = made.make_plan(2, epoch=1)
    server.set_plan(smaller)
    first.set_plan(smaller)
    eventually(lambda: server.stats().in_peers == (1,))
    eventually(lambda: "STALE_EPOCH" in second.stats().refusals)
    made.plan = made.make_plan(4, epoch=2)
    server.set_plan(made.plan)
    for client in (first, second):
        client.set_plan(made.plan)
    third = made.actor(3)
    eventually(lambda: server.stats().in_peers == (1, 2, 3))
    assert made.push(third, 1)
    assert take(server).rank == 3


def test_a_newer_plan_does_not_touch_the_stream_of_an_actor_that_stays(hub_group):
    made = hub_group()
    server, client = made.hub(), made.actor(1)
    eventually(lambda: client.connected)
    session = client.session
    for end in (server, client):
        end.set_plan(made.make_plan(3, epoch=1))
    eventually(lambda: client.settings.plan.epoch == 1)
    assert made.push(client, 1)
    assert take(server).steps == 1
    assert client.session is session
    assert not session.is_leaving


def test_an_actor_that_is_removed_and_added_again_sends_nothing_twice(hub_group):
    made = hub_group(learners=3)
    server, client = made.hub(), made.actor(2)
    assert made.push(client, 1)
    assert made.push(client, 2)
    eventually(lambda: [edge.messages for edge in edges(server, "in")] == [2])
    server.set_plan(made.make_plan(2, epoch=1))  # the actor does not receive this plan
    eventually(lambda: server.stats().edges == ())
    assert [take(server).steps, take(server).steps] == [1, 2]
    made.plan = made.make_plan(3, epoch=2)
    server.set_plan(made.plan)
    client.set_plan(made.plan)
    eventually(lambda: server.stats().in_peers == (2,))
    assert made.push(client, 3)
    assert take(server).steps == 3


def test_actors_follow_a_hub_that_has_moved(hub_group, free_port):
    made = hub_group()
    server, client = made.hub(), made.actor(1)
    eventually(lambda: client.connected)
    made.plan = made.make_plan(2, epoch=1, port=free_port)
    moved = made.hub(version=5)
    client.set_plan(made.plan)
    eventually(lambda: moved.stats().in_peers == (1,))
    eventually(lambda: server.stats().in_peers == ())
    assert client.latest(PATIENCE_SECONDS).header.version in (1, 5)


def test_a_hub_port_in_use_is_a_clear_error(hub_group, loop_thread):
    made = hub_group()
    with socket.create_server(("127.0.0.1", 0)) as taken:
        plan = made.make_plan(2, port=taken.getsockname()[1])
        server = HubServer(plan, made.identity(0, None), loop=loop_thread, contribution_bytes=SIZE)
        with pytest.raises(GossipError, match="cannot listen on"):
            server.start()
        server.close()
