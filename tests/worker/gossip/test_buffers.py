"""Outboxes, inboxes and the snapshot pool."""

from __future__ import annotations

import torch
from hypothesis import given
from hypothesis import strategies as st

from gala_worker.gossip.buffers import Inbox, Outbox, ParameterSnapshot, ReceivedMessage, SnapshotPool
from gala_worker.transport.codec import BufferPool


def outbox() -> tuple[Outbox, SnapshotPool]:
    pool = SnapshotPool(lambda: ParameterSnapshot(torch.zeros(1)))
    return Outbox(), pool


def offer(box: Outbox, pool: SnapshotPool, version: int) -> None:
    snapshot = pool.acquire()
    snapshot.version = version
    box.put(snapshot)


def test_the_newest_queued_message_is_sent_and_only_one_is_in_flight():
    box, pool = outbox()
    offer(box, pool, 1)
    assert box.begin().version == 1
    for version in range(2, 50):
        offer(box, pool, version)
        assert box.begin() is None
    box.sent()
    assert box.begin() is None  # written, but not acknowledged
    box.acknowledge(1)
    assert box.begin().version == 49
    assert box.replaced == 47
    assert pool.allocated <= 3


def test_an_acknowledgement_of_something_older_does_not_open_the_edge():
    box, pool = outbox()
    for version in (1, 2):
        offer(box, pool, version)
        box.begin()
        box.sent()
        box.acknowledge(version)
    offer(box, pool, 3)
    box.begin()
    box.sent()
    box.acknowledge(2)
    offer(box, pool, 4)
    assert box.begin() is None


@given(st.lists(st.sampled_from(["offer", "begin", "sent", "ack", "reset"]), max_size=60))
def test_buffers_are_never_lost_and_never_more_than_three(steps):
    box, pool = outbox()
    version = 0
    for step in steps:
        if step == "offer":
            version += 1
            offer(box, pool, version)
        elif step == "begin":
            box.begin()
        elif step == "sent":
            box.sent()
        elif step == "ack":
            box.acknowledge(version)
        else:
            box.reset(0.0)
    assert pool.allocated <= 3
    box.reset(0.0)
    assert len(pool._free) == pool.allocated


def received(version: int, buffer: torch.Tensor, done: list[int]) -> ReceivedMessage:
    return ReceivedMessage(buffer, 1, version, 0, 1.0, 0.0, 0.0, 0, done.append)


def test_an_inbox_keeps_the_newest_message_and_acknowledges_the_replaced_one():
    done: list[int] = []
    box = Inbox(BufferPool(4))
    box.deliver(received(1, box.buffers.take(), done))
    box.deliver(received(2, box.buffers.take(), done))
    assert done == [1]
    assert box.take().version == 2
    assert done == [1, 2]
    assert (box.replaced, len(box.buffers.free)) == (1, 2)
