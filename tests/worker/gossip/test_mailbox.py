"""Mailboxes between learners on one machine: the frames that they save, and those still sent on the stream."""

from __future__ import annotations

import contextlib
import re

import pytest
import torch

from doubles.faults import FaultScript
from doubles.fleet import Fleet, small_plan
from doubles.network import MemoryNetwork
from gala.names import MAX_LEARNERS
from gala_worker.gossip import peer_state
from gala_worker.gossip.buffers import ParameterSnapshot
from gala_worker.gossip.mailbox import SenderMailbox, open_mailbox
from gala_worker.transport import framing
from gala_worker.transport.messages import Ack, Chunk, Header, SharedHandle

HEARTBEAT = 3.0
"""The longest gap between a sender's heartbeats: due after two seconds and checked every second."""


@pytest.fixture(autouse=True)
def on_one_machine(monkeypatch):
    monkeypatch.setattr(MemoryNetwork, "shares_memory", True)
    monkeypatch.setattr(peer_state, "ORDERED_STORES", True)


class FrameRecorder(FaultScript):
    """Records the messages and acknowledgements sent on streams, without injecting faults."""

    def __init__(self) -> None:
        super().__init__()
        self.frames: list[str] = []

    def deliver(self, source, target, frame):
        if isinstance(frame, (Chunk, SharedHandle, Ack)):
            self.frames.append(type(frame).__name__)
        return super().deliver(source, target, frame)


def pair(faults: FaultScript | None = None, **gossip) -> Fleet:
    fleet = Fleet(small_plan(learners=2, gossip=gossip), num_elements=4, faults=faults)
    fleet.connect()
    return fleet


def box_of(fleet: Fleet, sender: int = 0, receiver: int = 1) -> SenderMailbox:
    session = fleet.learners[sender].peer._neighbours.out_peers.edges[receiver].session
    assert session is not None
    assert isinstance(session._mailbox, SenderMailbox)
    return session._mailbox


def test_both_sides_read_what_the_other_one_writes():
    mailbox = SenderMailbox()
    found = open_mailbox(mailbox.address)
    assert (found.posted, mailbox.done, found.ack_is_awaited, mailbox.message_is_awaited) == (0, 0, False, False)
    mailbox.post(7, b"a frame", 12.5)
    mailbox.ack_is_awaited = True
    found.done = 5
    found.message_is_awaited = True
    assert (found.posted, found.read(), found.posted_at, found.ack_is_awaited) == (7, b"a frame", 12.5, True)
    assert (mailbox.done, mailbox.message_is_awaited) == (5, True)
    mailbox.post(8, b"short", 13.0)
    assert (found.posted, found.read()) == (8, b"short")


def test_the_handle_of_the_largest_run_fits():
    progress = dict.fromkeys(range(MAX_LEARNERS), (1 << 62) - 1)
    handle = SharedHandle((1 << 62) - 1, Header(1 << 40, 1 << 60, 0.123, 1e9, progress), 1 << 31, 1 << 62)
    mailbox = SenderMailbox()
    mailbox.post(handle.version, framing.encode(handle), 1.0)
    assert framing.decode(open_mailbox(mailbox.address).read()) == handle


def test_learners_in_step_mix_every_message_without_stream_frames():
    recorded = FrameRecorder()
    fleet = pair(recorded)
    for rank in fleet.learners:
        fleet.run(rank, period_seconds=0.02)
    fleet.network.advance(0.5)  # the first messages may use the stream
    recorded.frames.clear()
    before = {rank: (learner.updates, len(learner.mixings)) for rank, learner in fleet.learners.items()}
    fleet.network.advance(5.0)
    for rank, learner in fleet.learners.items():
        updates, mixings = before[rank]
        assert learner.updates - updates > 240
        assert len(learner.mixings) - mixings == learner.updates - updates
        versions = [mixing.versions[0] for mixing in learner.mixings[mixings:]]
        assert versions == sorted(set(versions))
        assert {mixing.staleness_updates for mixing in learner.mixings[mixings:]} <= {0, 1}
    assert recorded.frames == []


def test_without_ordered_stores_all_signalling_uses_the_stream(monkeypatch):
    monkeypatch.setattr(peer_state, "ORDERED_STORES", False)
    recorded = FrameRecorder()
    fleet = pair(recorded)
    for rank in fleet.learners:
        fleet.run(rank, period_seconds=0.02)
    fleet.network.advance(1.0)
    assert recorded.frames.count("SharedHandle") > 80
    assert recorded.frames.count("Ack") > 80


def test_a_waiting_learner_is_notified_immediately():
    fleet = pair(maxStaleness=0)
    waiting, other = fleet.learners[0], fleet.learners[1]
    other.vector.fill_(4.0)
    fleet.network.schedule(0.5, other.offer)
    waiting.offer()
    assert waiting.mix() is not None
    assert fleet.network.now - 0.5 == pytest.approx(0.01, abs=0.01)
    assert waiting.vector.tolist() == [2.0] * 4
    assert not box_of(fleet, 1, 0).message_is_awaited  # the flag is cleared afterwards


def test_a_learner_that_starts_to_wait_during_a_post_is_notified_immediately(monkeypatch):
    fleet = pair()
    sender, receiver = fleet.learners[0], fleet.learners[1]
    box, inbox = box_of(fleet), receiver.peer._neighbours.in_peers.edges[0].inbox
    post = box.post
    with contextlib.ExitStack() as waiting:

        def post_late(*message):
            """Start waiting after the sender has checked the flag, but before it posts."""
            waiting.enter_context(receiver.peer._awaiting_messages())
            assert not inbox.is_fresh
            post(*message)

        monkeypatch.setattr(box, "post", post_late)
        sender.offer()
        assert fleet.network.run_until(lambda: inbox.is_fresh, HEARTBEAT / 12)


def test_a_waiting_learner_is_notified_on_a_newly_opened_stream():
    fleet = pair()
    inbox = fleet.learners[0].peer._neighbours.in_peers.edges[1].inbox
    before = box_of(fleet, 1, 0)
    fleet.network.schedule(0.1, lambda: fleet.network.sever(1, 0))
    fleet.network.schedule(HEARTBEAT / 2, fleet.learners[1].offer)
    assert fleet.learners[0].peer.wait(lambda stats: inbox.is_fresh, HEARTBEAT / 2 + 0.1)
    assert box_of(fleet, 1, 0) is not before
    assert not box_of(fleet, 1, 0).message_is_awaited


def test_a_sender_with_a_queued_message_is_acknowledged_immediately():
    recorded = FrameRecorder()
    fleet = pair(recorded)
    sender, receiver = fleet.learners[0], fleet.learners[1]
    sender.offer()
    sender.offer()
    fleet.network.advance(HEARTBEAT / 6)
    recorded.frames.clear()
    assert receiver.mix() is not None
    fleet.network.advance(HEARTBEAT / 12)
    assert recorded.frames == ["Ack", "SharedHandle"]
    assert receiver.mix().versions == (2,)


def test_a_lost_acknowledgement_costs_one_heartbeat():
    fleet = pair(FaultScript().drop_ack(1, 0))
    sender, receiver = fleet.learners[0], fleet.learners[1]
    for _ in range(2):
        sender.offer()
    assert receiver.mix().versions == (1,)
    fleet.network.advance(HEARTBEAT)
    assert receiver.mix().versions == (2,)
    assert not fleet.network.faults.unfired()


def test_an_unpolled_message_arrives_with_the_next_heartbeat():
    fleet = pair()
    fleet.learners[0].vector.fill_(3.0)
    fleet.learners[0].offer()
    inbox = fleet.learners[1].peer._neighbours.in_peers.edges[0].inbox
    fleet.network.advance(HEARTBEAT / 6)
    assert not inbox.is_fresh
    fleet.network.advance(HEARTBEAT)
    assert inbox.is_fresh
    assert fleet.is_connected()
    assert fleet.learners[1].mix().versions == (1,)


def test_the_writer_is_not_woken_while_a_message_is_unread(monkeypatch):
    fleet = pair()
    sender = fleet.learners[0]
    sender.offer()
    session = sender.peer._neighbours.out_peers.edges[1].session
    assert session is not None
    monkeypatch.setattr(session.link, "wake", lambda: pytest.fail("woken"))
    for _ in range(3):
        sender.offer()


def test_a_buffer_that_was_read_before_its_stream_broke_is_used_again(monkeypatch):
    fleet = pair()
    sender, reader = fleet.learners[0], fleet.learners[1]
    made, make = [], sender.peer._state.buffers.pool._make
    monkeypatch.setattr(sender.peer._state.buffers.pool, "_make", lambda: made.append(1) or make())
    for _ in range(20):
        sender.offer()
        assert reader.mix() is not None
        fleet.network.sever(0, 1)
        assert fleet.network.run_until(fleet.is_connected, 10.0)
    assert len(made) <= 3


@pytest.mark.parametrize(
    ("post", "error_text"),
    [
        (lambda box, handle: box.post(50, b"\xff" * 40, 0.0), "cannot parse 40 bytes"),
        (lambda box, handle: box.post(50, b"", 0.0), "frame is empty"),
        (lambda box, handle: box.post(50, framing.encode(Ack(50)), 0.0), "unexpected Ack"),
        (lambda box, handle: box.post(50, framing.encode(handle), 0.0), "not a learner's shared-memory|cannot be read"),
        (lambda box, handle: box._numbers.__setitem__(slice(2, 6), memoryview(b"\xff" * 32).cast("Q")), "Frame"),
    ],
    ids=["garbage", "empty", "wrong-frame-type", "invalid-handle", "out-of-range-fields"],
)
def test_an_invalid_mailbox_ends_only_that_stream(post, error_text, caplog):
    fleet = pair()
    sender, receiver = fleet.learners[0], fleet.learners[1]
    receiver.vector.fill_(1.0)
    post(box_of(fleet), SharedHandle(50, Header(16, 0, 1.0, 0.0), 0, 1))
    assert receiver.mix() is None
    assert receiver.vector.tolist() == [1.0] * 4
    fleet.network.advance(0.1)
    assert receiver.peer.stats().refusals == {"MALFORMED": 1}
    assert len([line for line in caplog.messages if line.startswith("refused rank 0")]) == 1
    assert re.search(error_text, caplog.text)
    assert fleet.network.run_until(fleet.is_connected, 10.0)
    sender.offer()
    assert receiver.mix() is not None


def test_a_message_posted_on_an_ended_stream_is_not_mixed():
    fleet = pair()
    sender, receiver = fleet.learners[0], fleet.learners[1]
    edge = receiver.peer._neighbours.in_peers.edges[0]
    session = edge.session
    assert session is not None
    sender.vector.fill_(9.0)
    sender.offer()
    edge.session = None  # the transport thread ended the stream first
    session.poll_mailbox(fleet.network.now)
    assert not edge.inbox.is_fresh


def test_a_message_for_which_there_is_no_more_memory_travels_in_chunks(monkeypatch):
    recorded = FrameRecorder()
    fleet = pair(recorded)
    sender, receiver = fleet.learners[0], fleet.learners[1]
    monkeypatch.setattr(sender.peer._state.buffers.pool, "_make", lambda: ParameterSnapshot(torch.empty(4)))
    sender.vector.fill_(2.0)
    for number in range(1, 4):
        sender.offer()
        fleet.network.advance(0.1)
        assert receiver.mix().versions == (number,)
    assert recorded.frames.count("Chunk") == 3
