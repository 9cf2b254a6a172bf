"""Successor selection and reconnection back-off."""

from __future__ import annotations

import random

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gala_worker.transport import ring


@pytest.mark.slow
@given(size=st.integers(2, 12), peers=st.integers(1, 4), data=st.data())
def test_the_healed_ring_uses_live_ranks_once_and_the_nearest_first(size, peers, data):
    members = list(range(0, 3 * size, 3))  # ranks may have gaps
    rank = data.draw(st.sampled_from(members))
    gone = set(data.draw(st.lists(st.sampled_from(members)))) - {rank}
    here = members.index(rank)
    nominal = [members[(here + o) % size] for o in range(1, min(peers, size - 1) + 1)]
    chosen = ring.choose_successors(nominal, members, rank, gone)
    live = [peer for peer in chosen if peer is not None]
    assert len(set(live)) == len(live)
    assert not {rank, *gone} & set(live)
    after = [members[(here + o) % size] for o in range(1, size)]
    assert set(live) == set([peer for peer in after if peer not in gone][: len(nominal)])
    tried = ring.skipped_ranks(nominal, chosen, members, rank)
    assert tried <= gone
    assert {peer for peer in nominal if peer in gone} <= tried


def test_retries_back_off_with_jitter():
    def attempts(seed: int) -> list[float]:
        backoff, now, times = ring.Backoff(random.Random(seed)), 0.0, []
        while now < 100:
            if backoff.is_due(now):
                times.append(now)
                backoff.record_failure(now)
            now += 0.01
        return times

    first, second = attempts(1), attempts(2)
    assert first[1] <= ring.FIRST_RETRY_SECONDS + 0.01
    assert max(np.diff(first)) <= ring.MAX_RETRY_SECONDS + 0.01
    assert 20 <= len(first) <= 60
    assert first != second
