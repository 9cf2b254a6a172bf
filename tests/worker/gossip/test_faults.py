"""Fault injection: the other learners continue in bounded memory, and each test checks that its fault fired."""

from __future__ import annotations

import pytest
import torch

from doubles.faults import FaultScript
from doubles.fleet import Fleet, small_plan
from gala_worker.gossip import out_peers

pytestmark = pytest.mark.usefixtures("transfer_mode")

PERIOD = 0.02
SLOW_PERIOD = 0.2
"""A longer period for tests that need few messages, since each costs real CPU time."""
TIMEOUT = 2.0
FOUR_CHUNKS = 900_000
"""The elements in a four-chunk message, for testing the order and loss of chunks."""


def running_fleet(
    faults: FaultScript | None = None, learners: int = 4, num_elements: int = 8, period: float = PERIOD, **gossip
) -> Fleet:
    plan = small_plan(learners=learners, gossip={"peerTimeoutSeconds": TIMEOUT, **gossip})
    fleet = Fleet(plan, faults=faults, num_elements=num_elements)
    fleet.connect()
    for rank in plan.ranks:
        fleet.run(rank, period_seconds=period)
    return fleet


def mixes(fleet: Fleet) -> dict[int, int]:
    return {rank: len(learner.mixings) for rank, learner in fleet.learners.items()}


def edge(fleet: Fleet, rank: int, peer: int, direction: str):
    return next(e for e in fleet.learners[rank].peer.stats().edges if (e.peer, e.direction) == (peer, direction))


def assert_memory_is_bounded(fleet: Fleet) -> None:
    for learner in fleet.learners.values():
        neighbours = learner.peer._neighbours
        assert all(
            len(edge.inbox.buffers.free) + edge.inbox.is_fresh <= 2 for edge in neighbours.in_peers.edges.values()
        )
        assert learner.peer._state.buffers.pool.allocated <= 2 * max(1, len(neighbours.out_peers.edges)) + 2
        assert len(neighbours.in_peers.sessions) <= len(fleet.learners) + 1


def assert_all_mix(fleet: Fleet, ranks, seconds: float = 1.0) -> None:
    """Assert that each rank keeps updating and mixes after at least half of its updates."""
    before, updates = mixes(fleet), {rank: fleet.learners[rank].updates for rank in ranks}
    fleet.network.advance(seconds)
    after = mixes(fleet)
    for rank in ranks:
        made = fleet.learners[rank].updates - updates[rank]
        assert made >= 4, f"rank {rank} has stopped"
        assert after[rank] - before[rank] >= 0.5 * made, f"rank {rank} has stopped mixing"


@pytest.mark.parametrize(
    ("script", "num_elements", "refused"),
    [
        pytest.param(lambda: FaultScript().drop(0, 1, version=5), 8, True, id="drop"),
        pytest.param(lambda: FaultScript().drop(0, 1, version=5), FOUR_CHUNKS, True, id="drop-one-chunk-of-four"),
        pytest.param(lambda: FaultScript().delay(0, 1, seconds=0.5, times=3), 8, False, id="delay"),
        pytest.param(lambda: FaultScript().duplicate(0, 1, version=5), 8, True, id="duplicate"),
        pytest.param(lambda: FaultScript().duplicate(0, 1), FOUR_CHUNKS, True, id="duplicate-one-chunk-of-four"),
        pytest.param(lambda: FaultScript().truncate(0, 1, version=5), 8, True, id="truncate"),
        pytest.param(lambda: FaultScript().garbage(0, 1, data=b"\xff" * 100), 8, True, id="garbage"),
        pytest.param(lambda: FaultScript().garbage(0, 1, data=b""), 8, True, id="nothing"),
    ],
)
@pytest.mark.parametrize("transfer_mode", ["chunks", "handles"], indirect=True)
def test_the_ring_recovers_from_a_bad_message(script, num_elements, refused, transfer_mode):
    faults = script()
    fleet = running_fleet(faults, num_elements=num_elements, period=SLOW_PERIOD)
    fleet.network.advance(3.0)
    assert not faults.unfired()
    assert (edge(fleet, 1, 0, "in").refused > 0) == refused
    assert fleet.is_connected()
    assert_all_mix(fleet, range(4))
    assert_memory_is_bounded(fleet)
    assert all(torch.isfinite(learner.vector).all() for learner in fleet.learners.values())


@pytest.mark.slow
@pytest.mark.parametrize("transfer_mode", ["chunks"], indirect=True)
def test_the_ring_recovers_from_a_message_corrupted_in_transit(transfer_mode):
    faults = FaultScript().nan(0, 1, times=3)
    fleet = running_fleet(faults)
    fleet.network.advance(3.0)
    assert not faults.unfired()
    assert edge(fleet, 1, 0, "in").refused == 3
    assert_all_mix(fleet, range(4))
    assert all(torch.isfinite(learner.vector).all() for learner in fleet.learners.values())


@pytest.mark.slow
def test_non_finite_parameters_do_not_spread():
    fleet = running_fleet()
    fleet.learners[0].vector[-1] = float("nan")
    fleet.network.advance(1.0)
    refused_by_receiver, refused_at_sender = edge(fleet, 1, 0, "in").refused, edge(fleet, 0, 1, "out").refused
    assert refused_by_receiver > 10
    assert refused_by_receiver - refused_at_sender <= 1
    assert mixes(fleet)[1] == 0
    assert_all_mix(fleet, [0, 2, 3])
    assert_memory_is_bounded(fleet)
    events = [event for event in fleet.learners[1].peer.events() if event["event"] == "refused"]
    assert events == [{"event": "refused", "peer": 0, "direction": "in", "reason": "NOT_FINITE"}]  # reported once
    fleet.learners[0].vector[-1] = 0.0  # the learner recovers
    assert_all_mix(fleet, range(4))


def test_a_learner_with_another_schema_is_refused_until_it_matches():
    faults = FaultScript().wrong_schema(0, 1, times=3)
    plan = small_plan(gossip={"peerTimeoutSeconds": TIMEOUT})
    fleet = Fleet(plan, faults=faults)
    fleet.connect(seconds=30.0)
    assert faults.faults[0].fired == 3
    events = fleet.learners[0].peer.events()
    assert [e for e in events if e["event"] == "refused"] == [
        {"event": "refused", "peer": 1, "direction": "out", "reason": "WRONG_SCHEMA"}
    ]
    assert fleet.learners[1].peer.stats().refusals == {"WRONG_SCHEMA": 3}


def test_while_a_learner_is_refused_its_parameters_go_to_the_next_one():
    faults = FaultScript().wrong_schema(0, 1, times=None)
    fleet = Fleet(small_plan(gossip={"peerTimeoutSeconds": TIMEOUT}), faults=faults)
    for learner in fleet.learners.values():
        learner.peer.join()
    fleet.network.advance(1.0)
    assert fleet.learners[0].peer.stats().out_peers == (2,)
    assert not faults.unfired()


@pytest.mark.slow
def test_a_slow_peer_throttles_its_edge_but_not_the_other_learners():
    fleet = Fleet(small_plan(gossip={"peerTimeoutSeconds": TIMEOUT}))
    fleet.network.slowness[2] = 10.0
    fleet.connect()
    for rank in range(4):
        fleet.run(rank, period_seconds=PERIOD * (10 if rank == 2 else 1))
    fleet.network.advance(10.0)
    updates = {rank: learner.updates for rank, learner in fleet.learners.items()}
    assert updates[2] < updates[0] / 9
    assert updates[0] == updates[1] == updates[3]
    to_slow, to_fast = edge(fleet, 1, 2, "out"), edge(fleet, 0, 1, "out")
    assert to_slow.messages <= updates[2] + 2  # throttled to what the slow one takes
    assert to_slow.replaced > 8 * to_slow.messages
    assert to_fast.messages > 0.5 * updates[0]
    assert mixes(fleet)[2] > 0.9 * updates[2]
    assert_memory_is_bounded(fleet)


@pytest.mark.slow
def test_the_ring_closes_without_a_dead_peer_at_once_and_takes_it_back():
    fleet = running_fleet()
    fleet.network.advance(1.0)
    fleet.kill(2)
    fleet.network.advance(0.5)
    assert fleet.learners[1].peer.stats().out_peers == (3,)
    assert fleet.learners[3].peer.stats().in_peers == (1,)
    assert_all_mix(fleet, [0, 1, 3])
    assert {"event": "peer-gone", "peer": 2, "direction": "out", "reason": "unavailable"} in fleet.learners[
        1
    ].peer.events()

    restarted = fleet.restart(2)
    assert restarted.peer.fetch_state(2.0) in (b"state of 1", b"state of 3")
    restarted.peer.join()
    fleet.run(2, period_seconds=PERIOD)
    assert fleet.network.run_until(fleet.is_connected, 6.0)
    assert_all_mix(fleet, range(4))
    assert {"event": "peer-back", "peer": 2, "direction": "out"} in fleet.learners[1].peer.events()
    assert {"event": "peer-back", "peer": 2, "direction": "in"} in fleet.learners[3].peer.events()
    assert_memory_is_bounded(fleet)


@pytest.mark.slow
def test_a_hung_peer_times_out_on_both_sides():
    fleet = running_fleet(period=SLOW_PERIOD)
    fleet.network.advance(1.0)
    fleet.hang(2)
    hung_at = fleet.network.now

    def healed() -> bool:
        return fleet.learners[1].peer.stats().out_peers == (3,) and fleet.learners[3].peer.stats().in_peers == (1,)

    assert fleet.network.run_until(healed, 1.5 * TIMEOUT)
    assert fleet.network.now - hung_at > 0.5 * TIMEOUT  # detected by timeout, not by a broken connection
    assert_all_mix(fleet, [0, 1, 3])
    assert_memory_is_bounded(fleet)
    assert "silent" in [event.get("reason") for event in fleet.learners[1].peer.events()]
    assert "silent" in [event.get("reason") for event in fleet.learners[3].peer.events()]

    fleet.network.advance(5 * TIMEOUT)
    fleet.resume(2)
    fleet.run(2, period_seconds=SLOW_PERIOD)
    assert fleet.network.run_until(fleet.is_connected, 10.0)
    assert_all_mix(fleet, range(4))


@pytest.mark.slow
@pytest.mark.parametrize("how", ["kill", "hang"])
def test_synchronous_learners_wait_for_a_lost_one_no_longer_than_the_timeout(how):
    fleet = Fleet(small_plan(gossip={"peerTimeoutSeconds": TIMEOUT, "maxStaleness": 0}))
    fleet.connect()
    fleet.lockstep(3)
    getattr(fleet, how)(2)
    others = [fleet.learners[rank] for rank in (0, 1, 3)]
    longest = 0.0
    for _ in range(200):
        for learner in others:
            learner.offer()
        fleet.network.advance(0.001)  # let the ring close; learners with messages do not advance the clock
        for learner in others:
            began = fleet.network.now
            learner.mix()
            longest = max(longest, fleet.network.now - began)
    assert longest <= TIMEOUT + 1e-9
    assert others[0].peer.stats().mixes > 150
    assert fleet.learners[3].peer.stats().in_peers == (1,)


def test_a_learner_that_hangs_while_its_process_lives_is_waited_for_once():
    """Its heartbeats continue, but it sends no messages."""
    fleet = Fleet(small_plan(learners=2, gossip={"peerTimeoutSeconds": TIMEOUT, "maxStaleness": 0}))
    fleet.connect()
    fleet.lockstep(2)
    alone = fleet.learners[0]
    for _ in range(100):
        alone.offer()
        alone.mix()
        fleet.network.advance(0.01)
    assert alone.peer.stats().in_peers == (1,)  # live all the time
    assert fleet.network.now < 3 * TIMEOUT
    fleet.learners[1].offer()
    fleet.network.advance(0.1)
    alone.offer()
    assert alone.mix() is not None  # and is mixed with again when it sends


def test_a_receiver_that_takes_nothing_is_waited_for_once():
    fleet = Fleet(small_plan(learners=3, gossip={"peerTimeoutSeconds": TIMEOUT, "maxStaleness": 0}))
    fleet.connect()
    fleet.lockstep(2)
    sender, feeder = fleet.learners[0], fleet.learners[2]  # learner 1, between them, makes no more updates
    for _ in range(50):
        for learner in (sender, feeder):
            learner.offer()
            fleet.network.advance(0.01)
        for learner in (sender, feeder):
            learner.mix()
    assert sender.peer.stats().out_peers == (1,)  # live all the time
    assert sender.mixings[-1].versions == (52,)
    assert fleet.network.now < 4 * TIMEOUT


@pytest.mark.slow
def test_half_of_the_ring_may_die_at_once():
    fleet = running_fleet(learners=8)
    fleet.network.advance(1.0)
    for rank in (1, 2, 3, 6):
        fleet.kill(rank)
    fleet.network.advance(1.0)
    rings = {rank: fleet.learners[rank].peer.stats().out_peers for rank in (0, 4, 5, 7)}
    assert rings == {0: (4,), 4: (5,), 5: (7,), 7: (0,)}
    assert_all_mix(fleet, [0, 4, 5, 7])


@pytest.mark.slow
def test_more_lost_peers_than_are_dialled_at_once_do_not_keep_the_ring_open(monkeypatch):
    monkeypatch.setattr(out_peers, "MAX_DIALS", 2)
    fleet = Fleet(small_plan(learners=8, topology={"type": "Ring"}))
    fleet.connect()
    for rank in range(1, 7):
        fleet.network.hang(rank)
    fleet.network.advance(600)
    assert fleet.learners[0].peer.stats().out_peers == (7,)


def test_the_last_learner_continues_alone():
    fleet = running_fleet(learners=3)
    fleet.network.advance(0.5)
    fleet.kill(0)
    fleet.kill(1)
    fleet.network.advance(0.5)
    before = fleet.learners[2].updates
    fleet.network.advance(1.0)
    assert fleet.learners[2].updates - before >= 45
    assert fleet.learners[2].peer.stats().out_peers == ()


@pytest.mark.slow
def test_two_identical_runs_have_identical_histories():
    def history():
        faults = FaultScript().drop(0, 1, version=5).truncate(2, 3, times=2)
        fleet = running_fleet(faults)
        fleet.network.advance(2.0)
        fleet.kill(1)
        fleet.network.advance(2.0)
        return [learner.mixings for learner in fleet.learners.values()]

    assert history() == history()


@pytest.mark.parametrize(("ticks", "gone"), [((5.0,), False), ((0.4, 0.8, 1.2), True)])
def test_a_local_stall_does_not_time_out_the_neighbours(ticks, gone):
    fleet = Fleet(small_plan(gossip={"peerTimeoutSeconds": TIMEOUT}))
    fleet.connect()
    fleet.network.advance(TIMEOUT)
    learner, now = fleet.learners[0], fleet.network.now
    learner.peer.events()
    for timeouts in ticks:
        learner.peer._neighbours.tick(now + timeouts * TIMEOUT)
    fleet.network.advance(0.01)
    recorded = [event for event in learner.peer.events() if event["event"] != "ring"]
    expected = [{"event": "peer-gone", "peer": 3, "direction": "in", "reason": "silent"}] if gone else []
    assert [event for event in recorded if event["direction"] == "in"] == expected
    assert [event["reason"] for event in recorded if event["direction"] == "out"] == ["silent"] * gone


def test_a_receiver_that_takes_messages_again_is_waited_for_again():
    fleet = Fleet(small_plan(learners=3, gossip={"peerTimeoutSeconds": TIMEOUT, "maxStaleness": 0}))
    fleet.connect()
    fleet.lockstep(2)
    sender, receiver, feeder = fleet.learners.values()
    for _ in range(5):  # the receiver makes no updates
        for learner in (sender, feeder):
            learner.offer()
            fleet.network.advance(0.01)
        for learner in (sender, feeder):
            learner.mix()
    for _ in range(3):
        receiver.offer()
        receiver.mix()
        fleet.network.advance(0.1)
    before = fleet.network.now
    for _ in range(3):  # one is in flight, one is queued, and the third would replace it
        sender.offer()
    assert fleet.network.now - before >= TIMEOUT
