"""The contribution queue, actor records and buffer pools of the hub, without a network."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from gala_worker.baselines.hub.contributions import Contribution, ContributionQueue
from gala_worker.baselines.hub.messages import (
    MAX_UNPROCESSED,
)
from gala_worker.baselines.hub.server import ActorRecord
from gala_worker.transport.codec import BufferPool, as_bytes

# ------------------------------------------------------------------ queue order


def contribution(rank: int, serial: int, at: float, incarnation: int = 1) -> Contribution:
    return Contribution(rank, incarnation, serial, 0, 1, memoryview(b""), at)


@given(st.lists(st.integers(1, 4), max_size=60), st.randoms(use_true_random=False))
def test_turns_are_fair_and_an_actor_s_own_order_is_kept(arrivals, rng):
    queue, taken, serials = ContributionQueue(), [], dict.fromkeys(range(1, 5), 0)
    for at, rank in enumerate(arrivals):
        if len(queue.held(rank, 1)) < MAX_UNPROCESSED:
            serials[rank] += 1
            queue.put(contribution(rank, serials[rank], at))
        if rng.random() < 0.4 and len(queue):
            taken.append(queue.take())
    while len(queue):
        taken.append(queue.take())
    for rank in serials:
        assert [c.serial for c in taken if c.rank == rank] == list(range(1, serials[rank] + 1))


def test_between_two_turns_of_an_actor_every_other_that_waits_has_one():
    queue, at = ContributionQueue(), 0.0
    served: list[int] = []
    serials = dict.fromkeys((1, 2, 3), 0)
    for _ in range(30):
        for rank in serials:  # every actor always uses its full credit
            while len(queue.held(rank, 1)) < MAX_UNPROCESSED:
                at, serials[rank] = at + 1.0, serials[rank] + 1
                queue.put(contribution(rank, serials[rank], at))
        served.append(queue.take().rank)
    assert served == [1, 2, 3] * 10


def test_contributions_of_dead_processes_are_evicted():
    queue = ContributionQueue()
    for incarnation in range(1, 6):
        for serial in (1, 2):
            queue.put(contribution(1, serial, incarnation + serial / 10, incarnation))
    assert len(queue) == MAX_UNPROCESSED
    assert queue.held(1, 5) == (1, 2)
    assert queue.held(1, 4) == ()


def test_a_newer_incarnation_is_remembered_only_until_the_timeout():
    actor = ActorRecord(1)
    actor.incarnation, actor.ended_at = 9, 100.0
    assert [actor.is_stale_incarnation(8, now, 10.0) for now in (109.0, 111.0)] == [True, False]
    assert not actor.is_stale_incarnation(9, 109.0, 10.0)


# ------------------------------------------------------------------ buffers


@pytest.mark.parametrize(
    "view",
    [
        lambda buffer: buffer.view(torch.float32)[1:],
        lambda buffer: as_bytes(buffer)[4:],
        lambda buffer: np.frombuffer(as_bytes(buffer)[4:], np.float32).reshape(1, -1),
        lambda buffer: torch.frombuffer(as_bytes(buffer), dtype=torch.float32)[1:],
    ],
)
def test_a_buffer_is_used_again_once_and_only_after_its_last_view_is_dropped(view):
    pool = BufferPool(12)
    first = pool.take()
    address, held = first.data_ptr(), view(first)
    del first
    second = pool.take()
    assert second.data_ptr() != address
    del held
    third = pool.take()
    assert third.data_ptr() == address
    assert pool.take().data_ptr() not in (address, second.data_ptr())
