"""Decentralised membership: plan changes, admission, leaving, and the spread of progress."""

from __future__ import annotations

from unittest import mock

import pytest

from doubles.fleet import Fleet, FleetLearner, small_plan
from gala.errors import GossipError
from gala_worker.transport import timeouts
from gala_worker.transport.messages import Heartbeat, Hello, Leave, Leaving, Reason, Refusal, StateRequest, Welcome
from running_fleet import GOSSIP, running_fleet
from scripted_peer import ScriptedPeer


def set_plan(fleet: Fleet, plan) -> None:
    fleet.plan = plan
    for learner in fleet.learners.values():
        learner.peer.set_plan(plan)


def events(learner: FleetLearner, kind: str) -> list[dict]:
    return [event for event in learner.peer.events() if event["event"] == kind]


# ------------------------------------------------------------------ epochs


def test_a_larger_plan_adds_learners_to_the_running_ring():
    fleet = running_fleet(2)
    set_plan(fleet, small_plan(learners=4, gossip=GOSSIP, epoch=1))
    for rank in (2, 3):
        fleet.learners[rank] = FleetLearner(fleet, rank, 1)
        assert fleet.learners[rank].peer.fetch_state(2.0) is not None
        fleet.learners[rank].peer.join()
        fleet.run(rank, period_seconds=0.02)
    assert fleet.network.run_until(fleet.is_connected, 6.0)
    fleet.network.advance(1.0)
    assert all(len(learner.mixings) > 10 for learner in fleet.learners.values())


def test_a_smaller_plan_closes_the_ring_without_the_removed_ranks():
    fleet = running_fleet(4)
    smaller = small_plan(learners=2, gossip=GOSSIP, epoch=1)
    set_plan(fleet, smaller)
    for rank in (2, 3):
        fleet.learners[rank].stopped = True
        fleet.learners.pop(rank).peer.close()
    assert fleet.network.run_until(fleet.is_connected, 1.0)
    assert fleet.learners[0].peer.progress().keys() == {0, 1, 2, 3}  # the removed ranks' steps still count


def test_an_older_plan_and_a_plan_of_another_run_change_nothing():
    fleet = running_fleet(3)
    learner = fleet.learners[0]
    learner.peer.set_plan(small_plan(learners=2, gossip=GOSSIP, epoch=0))
    learner.peer.set_plan(small_plan(learners=2, gossip=GOSSIP, epoch=7, uid="another run"))
    fleet.network.advance(0.5)
    assert fleet.is_connected()


def test_a_sender_with_an_older_plan_is_refused_until_it_has_the_newer_one():
    fleet = Fleet(small_plan(learners=2, gossip=GOSSIP))
    fleet.learners[1].peer.set_plan(small_plan(learners=2, gossip=GOSSIP, epoch=1))
    for learner in fleet.learners.values():
        learner.peer.join()
    fleet.network.advance(1.0)
    assert fleet.learners[0].peer.stats().out_peers == ()
    assert fleet.learners[1].peer.stats().out_peers == (0,)  # a sender with a newer plan is accepted
    assert events(fleet.learners[0], "refused")[0]["reason"] == "STALE_EPOCH"
    fleet.learners[0].peer.set_plan(fleet.learners[1].peer._neighbours.peer_state.plan)
    assert fleet.network.run_until(fleet.is_connected, 6.0)


# ------------------------------------------------------------------ incarnations and unidentified clients


def hello(**changes) -> Hello:
    valid = {
        "run_uid": "a run",
        "rank": 1,
        "receiver": 0,
        "incarnation": 1,
        "epoch": 0,
        "schema_hash": "schema",
        "num_elements": 8,
        "precision": 1,
    }
    return Hello(**{**valid, **changes})


@pytest.mark.parametrize(
    ("frame", "reason"),
    [
        (hello(run_uid="another run"), Reason.WRONG_RUN),
        (hello(receiver=1), Reason.WRONG_RECEIVER),
        (hello(rank=0), Reason.NOT_MY_PEER),
        (hello(rank=7), Reason.NOT_MY_PEER),
        (hello(schema_hash="other"), Reason.WRONG_SCHEMA),
        (hello(num_elements=9), Reason.WRONG_SCHEMA),
        (hello(precision=2), Reason.WRONG_PRECISION),
        (hello(precision=77), Reason.WRONG_PRECISION),
        (hello(incarnation=0), Reason.STALE_INCARNATION),
        (Heartbeat(0), Reason.MALFORMED),
        (Leave(Leaving.STOPPED), Reason.MALFORMED),
    ],
)
def test_an_invalid_hello_is_refused_with_its_reason_and_leaves_the_ring_intact(frame, reason):
    fleet = running_fleet(2)
    client = ScriptedPeer(fleet)
    replies = client.send(frame)
    assert [type(frame) for frame in replies] == [Refusal]
    assert replies[0].reason is reason
    assert client.closed
    assert fleet.learners[0].peer.stats().refusals == {reason.name: 1}
    assert fleet.is_connected()


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"receiver": 5}, Reason.WRONG_RECEIVER),
        ({"epoch": -1}, Reason.STALE_EPOCH),
        ({"run_uid": "x"}, Reason.WRONG_RUN),
    ],
)
def test_a_client_that_claims_many_ranks_is_reported_once_as_unidentified(changes, reason, caplog):
    fleet = running_fleet(2)
    fleet.learners[0].peer.events()
    for rank in range(2, 100):
        in_peers = fleet.learners[0].peer._neighbours.in_peers
        assert isinstance(in_peers.admit(None, hello(rank=rank, **changes), fleet.network.now), Refusal)
    refused = [{"event": "refused", "peer": None, "reason": reason.name, "direction": "in"}]
    assert fleet.learners[0].peer.events() == refused
    assert len(caplog.messages) == 1
    assert caplog.messages[0].startswith("refused an unidentified client: ")


@pytest.mark.parametrize(
    ("uid", "reason"), [("another run", Reason.WRONG_RUN), ("a run", Reason.NOT_MY_PEER)], ids=["run", "rank"]
)
def test_state_requests_under_many_ranks_are_reported_once_as_unidentified(uid, reason):
    fleet = running_fleet(2)
    fleet.learners[0].peer.events()
    replies = []
    for rank in range(2, 100):
        fleet.learners[0].peer._neighbours.state_requested(StateRequest(uid, rank, "schema", 1), replies.append)
    assert replies == [reason] * 98
    refused = [{"event": "refused", "peer": None, "reason": reason.name, "direction": "in"}]
    assert fleet.learners[0].peer.events() == refused


def test_a_member_that_is_refused_is_named():
    fleet = running_fleet(2)
    fleet.learners[0].peer.events()
    fleet.learners[0].peer._neighbours.state_requested(StateRequest("a run", 1, "other", 1), lambda answer: None)
    assert [event["peer"] for event in fleet.learners[0].peer.events()] == [1]


def test_a_newer_incarnation_replaces_the_older_one():
    fleet = running_fleet(2)
    client = ScriptedPeer(fleet)
    assert isinstance(client.send(hello(incarnation=2))[0], Welcome)
    assert fleet.learners[0].peer.stats().in_peers == (1,)
    older = ScriptedPeer(fleet)
    assert older.send(hello(incarnation=1))[0] == Refusal(Reason.STALE_INCARNATION, Reason.STALE_INCARNATION.text)


def test_the_older_incarnation_finds_out_from_its_out_peer():
    fleet, told_by = running_fleet(2), []
    fleet.learners[1].peer._state.on_superseded = told_by.append
    assert isinstance(ScriptedPeer(fleet).send(hello(incarnation=2))[0], Welcome)
    assert fleet.network.run_until(lambda: told_by == [0], 1.0)


def test_a_sender_bypasses_the_older_incarnation_once_the_newer_has_asked_for_its_state():
    fleet = running_fleet(3)
    sender = fleet.learners[0].peer
    assert sender.stats().out_peers == (1,)
    sender._neighbours.state_requested(StateRequest("a run", 1, "schema", 2), lambda answer: None)
    assert fleet.network.run_until(lambda: sender.stats().out_peers == (2,), 0.5)
    assert not fleet.network.run_until(lambda: sender.stats().out_peers != (2,), 0.5), "the older one still answers"
    fleet.kill(1)
    fleet.restart(1, incarnation=2).peer.join()
    assert fleet.network.run_until(lambda: fleet.learners[1].peer.stats().in_peers == (0,), 10.0)


def test_a_restart_whose_clock_is_behind_is_let_in_after_the_timeout():
    fleet = running_fleet(2)
    fleet.kill(1)
    fleet.network.advance(0.1)
    assert isinstance(ScriptedPeer(fleet).send(hello(incarnation=0))[0], Refusal)
    fleet.network.advance(2.0)
    assert isinstance(ScriptedPeer(fleet).send(hello(incarnation=0))[0], Welcome)


@pytest.mark.slow
def test_excess_pending_handshakes_are_rejected_and_the_rest_time_out():
    fleet = running_fleet(2)
    clients = [ScriptedPeer(fleet) for _ in range(3 * timeouts.MAX_PENDING_HANDSHAKES)]
    fleet.network.advance(0.1)
    assert sum(client.closed for client in clients) == 2 * timeouts.MAX_PENDING_HANDSHAKES
    fleet.network.advance(timeouts.HELLO_SECONDS + 1)
    assert all(client.closed for client in clients)
    assert len(fleet.learners[0].peer._neighbours.in_peers.sessions) == 1
    assert fleet.is_connected()


def test_a_port_that_is_taken_is_a_clear_error():
    fleet = running_fleet(2)
    with pytest.raises(GossipError, match="cannot listen on rank-0:1"):
        FleetLearner(fleet, 0, 5)


# ------------------------------------------------------------------ graceful close


@pytest.mark.parametrize("staleness", [None, 0])
def test_no_learner_waits_for_a_peer_that_has_left(staleness):
    fleet = Fleet(small_plan(learners=3, gossip={**GOSSIP, "maxStaleness": staleness}))
    fleet.connect()
    fleet.lockstep(3)
    fleet.learners.pop(1).peer.close()
    began = fleet.network.now
    fleet.network.advance(0.1)
    for _ in range(10):
        fleet.lockstep(1)
        fleet.network.advance(0.01)
    assert fleet.network.now - began < 0.5
    assert fleet.learners[0].peer.stats().out_peers == (2,)
    assert {"event": "peer-gone", "peer": 1, "direction": "out", "reason": "stopped"} in fleet.learners[0].peer.events()
    assert fleet.learners[2].mixings[-1].peers == (0,)


def test_a_finished_learner_leaves_with_the_reason_finished():
    fleet = running_fleet(2)
    fleet.learners[1].peer.merge_progress({1: 10**9})
    fleet.learners[1].peer.close()
    fleet.network.advance(0.1)
    assert [event["reason"] for event in events(fleet.learners[0], "peer-gone")] == ["finished", "finished"]
    assert fleet.learners[0].peer.progress()[1] == 10**9  # the leave message carries the final progress


def test_closing_twice_is_closing_once(monkeypatch):
    fleet = running_fleet(2)
    peer = fleet.learners[1].peer
    # A second call must leave the transport alone: a worker may have stopped its event loop by then.
    transport = mock.Mock(wraps=peer._transport)
    monkeypatch.setattr(peer, "_transport", transport)
    peer.close()
    transport.close.assert_called_once()
    transport.reset_mock()
    peer.close()
    assert transport.mock_calls == []


# ------------------------------------------------------------------ progress


def test_progress_reaches_all_learners():
    fleet = running_fleet(6)
    for rank in range(6):
        fleet.learners[rank].stopped = True
    fleet.network.advance(5.0)  # heartbeats carry it when messages do not
    done = {rank: learner.updates for rank, learner in fleet.learners.items()}
    for learner in fleet.learners.values():
        assert learner.peer.progress() == done
        assert learner.peer.global_steps() == sum(done.values())


def test_progress_never_shrinks():
    fleet = running_fleet(2)
    peer = fleet.learners[0].peer
    peer.merge_progress({1: 10**6, 5: 3})
    peer.merge_progress({1: 10, 5: 2})
    assert (peer.progress()[1], peer.progress()[5]) == (10**6, 3)
    fleet.learners[0].updates = 0  # resumed from an older checkpoint
    before = peer.progress()[0]
    fleet.learners[0].offer()
    assert peer.progress()[0] == before


def test_progress_of_impossible_ranks_is_refused():
    fleet = running_fleet(2)
    client = ScriptedPeer(fleet)
    replies = client.send(hello(incarnation=9), Heartbeat(0, {5000: 1}))
    assert replies[-1].reason is Reason.MALFORMED
    assert 5000 not in fleet.learners[0].peer.progress()
