"""Parameters that are far behind are never mixed in, and the learner that is behind takes a neighbour's."""

from __future__ import annotations

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from doubles.fleet import Fleet, FleetLearner, small_plan
from gala_worker.gossip.history import History, Standing
from gala_worker.gossip.pacing import Transit
from gala_worker.transport.messages import CHUNK_BYTES, Chunk

PERIOD = 0.05
MIXINGS = ["average", "plain-average", "push-sum"]


def train(fleet: Fleet, rank: int, *, period: float = PERIOD, coordinate: int = 0) -> None:
    """Run a learner whose every update adds 1 to one coordinate, so that the vector shows how far it is trained."""
    learner = fleet.learners[rank]
    history = learner.peer.history = learner.peer.history or History(rank, {})
    clock = learner.peer._transport.now

    def update(learner: FleetLearner) -> None:
        learner.vector[coordinate] += 1
        history.add_update(1, fleet.plan, clock())

    fleet.run(rank, period_seconds=period, update=update)


def ring(learners: int, mixing: str = "average", **topology: object) -> Fleet:
    plan = small_plan(learners=learners, topology=topology, gossip={"mixing": mixing, "peerTimeoutSeconds": 2})
    fleet = Fleet(plan)
    fleet.connect()
    return fleet


def replacements(fleet: Fleet) -> set[int]:
    return {rank for rank, learner in fleet.learners.items() if any(m.is_replacement for m in learner.mixings)}


def lowest_while_advancing(fleet: Fleet, ranks: list[int], seconds: float) -> float:
    lowest = torch.inf
    for _ in range(round(seconds / PERIOD * 2)):
        fleet.network.advance(PERIOD / 2)
        lowest = min(lowest, *(float(fleet.learners[rank].vector[0]) for rank in ranks))
    return lowest


def spread(fleet: Fleet) -> float:
    vectors = torch.stack([learner.vector for learner in fleet.learners.values()])
    return float((vectors - vectors.mean(0)).abs().max())


@pytest.mark.slow
@pytest.mark.parametrize("mixing", MIXINGS)
@pytest.mark.parametrize(("learners", "topology"), [(2, "Ring"), (8, "Ring"), (16, "OnePeerExponential")])
def test_a_working_ring_of_uneven_learners_only_mixes(learners, topology, mixing):
    fleet = ring(learners, mixing, type=topology)
    for rank in fleet.learners:
        train(fleet, rank, period=PERIOD * (1 + rank % 2))
    fleet.network.advance(4)
    assert not replacements(fleet)
    assert min(len(learner.mixings) for learner in fleet.learners.values()) > 25


@pytest.mark.slow
@pytest.mark.parametrize("mixing", MIXINGS)
@pytest.mark.parametrize("lost", [[1], [1, 2]], ids=["one", "two neighbours"])
def test_learners_that_start_from_the_seed_set_nobody_back(lost, mixing):
    fleet = ring(4, mixing)
    for rank in fleet.learners:
        train(fleet, rank)
    fleet.network.advance(5)
    survivors = [rank for rank in fleet.learners if rank not in lost]
    before = min(float(fleet.learners[rank].vector[0]) for rank in survivors)
    for rank in lost:
        fleet.kill(rank)
    for rank in lost:
        fleet.restart(rank).peer.join()
        train(fleet, rank)
    assert lowest_while_advancing(fleet, survivors, 3) > before - 5 > 50
    assert replacements(fleet) == set(lost)
    assert spread(fleet) < 10


@pytest.mark.parametrize(("seconds", "is_replaced"), [(2, False), (10, True)])
def test_learners_that_train_apart_while_their_edges_open_are_left_alone(seconds, is_replaced):
    fleet = Fleet(small_plan(learners=2))
    for rank in fleet.learners:
        train(fleet, rank)
    fleet.network.advance(seconds)
    fleet.connect()
    fleet.network.advance(1)
    assert bool(replacements(fleet)) == is_replaced
    assert all(learner.mixings for learner in fleet.learners.values())


def test_without_a_history_the_same_start_sets_the_ring_back():
    fleet = ring(2)
    fleet.learners[0].vector[0] = 100
    for rank in fleet.learners:
        fleet.run(rank, period_seconds=PERIOD)
    assert lowest_while_advancing(fleet, [0], 1) < 80


@pytest.mark.slow
@pytest.mark.parametrize("mixing", MIXINGS)
def test_a_learner_that_was_frozen_for_a_small_part_of_a_long_run_sets_nobody_back(mixing):
    fleet = ring(3, mixing)
    for rank in fleet.learners:
        train(fleet, rank)
    fleet.network.advance(40)
    fleet.hang(1)
    fleet.network.advance(10)
    before = min(float(fleet.learners[rank].vector[0]) for rank in (0, 2))
    assert before > fleet.learners[1].vector[0] + 100
    fleet.resume(1)
    train(fleet, 1)
    assert lowest_while_advancing(fleet, [0, 2], 8) > before - 5
    assert replacements(fleet) == {1}
    assert spread(fleet) < 10


@pytest.mark.parametrize(("learners", "mixing"), [(2, "average"), (4, "push-sum"), (8, "average")])
@pytest.mark.parametrize("lead", [-60, -30, -15, -8, 0, 8, 15, 30, 60])
def test_halves_that_trained_apart_end_with_the_parameters_of_one(learners, lead, mixing):
    """Whatever the difference between their steps, and although each sees the other's messages late."""
    fleet = ring(learners, mixing)
    halves = [range(learners // 2), range(learners // 2, learners)]
    for side, ranks in enumerate(halves):
        for rank in ranks:
            steps = {peer: 1000 + (lead if side and peer == ranks[0] else 0) for peer in ranks}
            fleet.learners[rank].peer.history = History(rank, steps)
            fleet.learners[rank].vector[1 + side] = 1000
            train(fleet, rank)
    fleet.network.advance(2)
    assert spread(fleet) < 10
    assert sorted(fleet.mean()[1:3].round().tolist()) == [0, 1000]
    mixed = [len(learner.mixings) for learner in fleet.learners.values()]
    assert min(mixed) > 10


def test_the_larger_side_of_a_partition_wins():
    fleet = ring(4)
    for rank, learner in fleet.learners.items():
        learner.peer.history = History(rank, {0: 1000} if rank == 0 else dict.fromkeys((1, 2, 3), 1000))
        learner.vector[1] = rank == 0
        train(fleet, rank)
    fleet.network.advance(2)
    assert replacements(fleet) == {0}
    assert fleet.mean()[1] == 0


def test_push_sum_keeps_the_weight_of_messages_that_are_not_mixed():
    fleet = ring(4, "push-sum")
    for rank, learner in fleet.learners.items():
        learner.peer.history = History(rank, {0: 1000} if rank < 2 else {})
        train(fleet, rank)
    fleet.network.advance(2)
    assert replacements(fleet) == {2, 3}
    assert fleet.owned()[1] == pytest.approx(4)


def test_push_sum_takes_back_only_the_weight_of_an_own_message_that_is_far_behind():
    fleet = ring(2, "push-sum")
    sender = fleet.learners[0]
    history = sender.peer.history = History(0, {0: 1})
    sender.offer()
    fleet.network.advance(0.1)
    assert sender.peer.stats().weight == 0.5
    history.replace({0: 1, 1: 1000})
    sender.vector.fill_(7.0)
    fleet.kill(1)
    fleet.network.advance(5)
    sender.mix()
    assert sender.peer.stats().weight == 1.0
    assert sender.vector.tolist() == [7.0] * fleet.num_elements


def test_messages_of_a_release_without_histories_are_mixed():
    fleet = ring(2)
    fleet.learners[0].peer.history = History(0, {0: 1000})
    train(fleet, 0)
    fleet.run(1, period_seconds=PERIOD)
    fleet.network.advance(1)
    assert len(fleet.learners[0].mixings) > 10
    assert fleet.learners[0].peer.history.steps[1] > 10


histories = st.dictionaries(st.integers(0, 3), st.integers(0, 2000))


@pytest.mark.slow
@given(histories, histories)
def test_two_learners_never_both_drop_each_others_parameters(one, other):
    plan, learners = small_plan(learners=4), [History(0, one), History(1, other)]
    for history in learners:
        history.add_update(1, plan, 1.0)
    verdicts = {learners[0].compare(learners[1].steps, 1), learners[1].compare(learners[0].steps, 0)}
    assert verdicts in ({Standing.NEAR}, {Standing.AHEAD}, {Standing.AHEAD, Standing.BEHIND})


def test_a_checkpoints_history_leaves_out_the_steps_that_it_missed():
    assert History.estimate(0, {0: 100, 1: 900, 2: 0}, missed=800).steps == {0: 20, 1: 180}
    assert History.estimate(0, {0: 0}, missed=0).total == 0


def test_a_message_that_is_merely_old_does_not_replace_more_training():
    history = History(1, {0: 10, 1: 10})
    history.add_update(1, small_plan(learners=2), 1.0)
    assert history.compare({0: 16, 1: 1}, 0) is Standing.BEHIND


@pytest.mark.slow
@pytest.mark.parametrize("mixing", MIXINGS)
@pytest.mark.parametrize("slow", [[0], [0, 1, 2, 3]], ids=["one", "all"])
def test_slow_links_replace_nobodys_parameters(slow, mixing):
    fleet = Fleet(small_plan(learners=4, gossip={"mixing": mixing}))
    fleet.connect()
    for rank in slow:
        fleet.network.faults.delay(rank, (rank + 1) % 4, seconds=5.4, times=None)
    for rank in fleet.learners:
        train(fleet, rank, period=0.2)
    fleet.network.advance(60)
    assert not fleet.network.faults.unfired()
    assert not replacements(fleet)
    assert all(learner.peer.history.steps[rank] > 50 for learner in fleet.learners.values() for rank in range(4))


@pytest.mark.parametrize(("share", "standing"), [(0.2, Standing.NEAR), (0.45, Standing.BEHIND)])
def test_very_late_parameters_are_mixed_only_while_the_run_has_steps_left_to_recover(share, standing):
    plan = small_plan(learners=2)
    history = History(0, {0: (steps := int(share * plan.total_steps))})
    history.delay_seconds = 5
    for seconds in (9, 10):
        history.add_update(1, plan, seconds)
    assert history.compare({1: steps}, 1) is standing


def test_equal_sides_of_a_partition_unite_over_a_slow_link():
    fleet = Fleet(small_plan(learners=2))
    fleet.network.faults.delay(0, 1, seconds=3, times=None).delay(1, 0, seconds=3, times=None)
    for rank in fleet.learners:
        train(fleet, rank, period=0.2, coordinate=rank)
    fleet.network.advance(100)
    fleet.connect()
    fleet.network.advance(30)
    assert not fleet.network.faults.unfired()
    assert replacements(fleet) == {1}
    assert spread(fleet) < 50


def test_a_large_messages_time_is_known_before_it_is_complete_and_leaves_out_a_pause():
    transit, payload = Transit(0.0), bytes(CHUNK_BYTES)
    for index, (now, seconds) in enumerate([(20.0, 0), (21.0, 7), (22.0, 7)]):
        transit.add(Chunk(1, index, 7, payload), 7 * CHUNK_BYTES, now)
        assert transit.seconds == seconds
