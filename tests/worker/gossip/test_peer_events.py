"""The events and log lines that a learner emits as neighbours connect, leave and are refused."""

from __future__ import annotations

from doubles.fleet import Fleet, small_plan
from doubles.network import MemoryLink
from gala_worker.transport import framing
from gala_worker.transport.messages import Ack, Leaving, Reason

GOSSIP = {"peerTimeoutSeconds": 2}


class Guarded(dict):
    """A dict that asserts that the lock is held whenever it is modified."""

    def __init__(self, lock) -> None:
        super().__init__()
        self.lock, self.changes = lock, 0

    def _changed(self) -> None:
        assert self.lock._is_owned(), "edges were modified while the learner thread could be iterating over them"
        self.changes += 1

    def __setitem__(self, key, value) -> None:
        self._changed()
        super().__setitem__(key, value)

    def __delitem__(self, key) -> None:
        self._changed()
        super().__delitem__(key)


def test_edges_are_added_and_removed_under_the_lock():
    fleet = Fleet(small_plan(learners=3, gossip=GOSSIP))
    neighbours = fleet.learners[0].peer._neighbours
    outgoing, incoming = Guarded(neighbours.peer_state.lock), Guarded(neighbours.peer_state.lock)
    neighbours.out_peers.edges, neighbours.in_peers.edges = outgoing, incoming
    fleet.connect()
    assert (outgoing.changes, incoming.changes) == (1, 1)
    for rank in (1, 2):
        fleet.learners[rank].peer.close()
    neighbours.set_plan(small_plan(learners=1, gossip=GOSSIP, epoch=1))
    fleet.network.advance(1.0)
    assert (outgoing, incoming) == ({}, {})


def test_an_invalid_reply_is_reported_as_an_inbound_refusal(caplog):
    fleet = Fleet(small_plan(learners=2, gossip=GOSSIP))
    fleet.connect()
    peer = fleet.learners[0].peer
    peer.events()
    session = peer._neighbours.out_peers.edges[1].session
    assert session is not None
    session.link.receive(framing.encode(Ack(7)))  # of a message that was never sent
    assert peer.events() == [{"event": "refused", "peer": 1, "reason": "MALFORMED", "direction": "in"}]
    assert [line.split(":")[0] for line in caplog.messages] == ["refused rank 1"]
    assert "acknowledgement of message 7" in caplog.text
    assert peer.stats().refusals == {"MALFORMED": 1}
    assert fleet.network.run_until(lambda: not fleet.is_connected(), 1.0)
    assert fleet.network.run_until(fleet.is_connected, 6.0)


def test_a_refusal_by_an_out_peer_is_reported_with_its_rank(caplog):
    fleet = Fleet(small_plan(learners=2, gossip=GOSSIP))
    fleet.learners[1].peer.set_plan(small_plan(learners=2, gossip=GOSSIP, epoch=1))
    fleet.learners[0].peer.join()
    fleet.network.advance(0.5)
    refused = {"event": "refused", "peer": 1, "reason": "STALE_EPOCH", "direction": "out"}
    assert refused in fleet.learners[0].peer.events()
    assert any(line.startswith(f"refused by rank 1: {Reason.STALE_EPOCH.text}") for line in caplog.messages)


def test_a_closing_learner_rejects_streams_without_logging(caplog):
    fleet = Fleet(small_plan(learners=2, gossip=GOSSIP))
    fleet.connect()
    neighbours = fleet.learners[0].peer._neighbours
    neighbours.leave(Leaving.STOPPED)
    fleet.learners[0].peer.events()
    client = MemoryLink(fleet.network.transport(99))
    assert neighbours.accept(client, fleet.network.now) is None
    assert fleet.learners[0].peer.stats().refusals == {}
    assert fleet.learners[0].peer.events() == []
    assert caplog.messages == []
