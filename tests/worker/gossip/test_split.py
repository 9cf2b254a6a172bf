"""The verdict on a split ring, from the reports of real peers in virtual time."""

import random

import pytest

from doubles.fleet import Fleet, small_plan
from firewall import block
from gala.formats.ring_split import describe_split
from gala.formats.worker_status import WorkerStatus

GRAPHS = ("Ring", "Exponential", "OnePeerExponential", "Complete")


def connect(learners, graph="Ring"):
    fleet = Fleet(small_plan(learners=learners, topology={"type": graph}))
    fleet.connect()
    return fleet


def poll(fleet, rank):
    stats = fleet.learners[rank].peer.stats()
    return WorkerStatus(rank=rank, state="training", in_peers=stats.in_peers, unreachable_peers=stats.unreachable_peers)


def judge_after(fleet, seconds):
    fleet.network.advance(seconds)
    running = [rank for rank, learner in fleet.learners.items() if not learner.stopped]
    return describe_split([poll(fleet, rank) for rank in running], "host{}:1".format)


@pytest.mark.parametrize("seed", range(8))
def test_any_partition_is_reported_within_a_minute_and_until_it_heals(seed, monkeypatch):
    source = random.Random(seed)
    fleet = connect(size := source.randint(3, 6), GRAPHS[seed % 4])
    dead, *ranks = source.sample(range(size), size)
    side = set(ranks[: source.randint(1, size - 2)])
    if seed >= 4:
        fleet.kill(dead)
    refused = block(monkeypatch, lambda sender, receiver: (sender in side) != (receiver in side))
    for rank in side:
        for other in set(fleet.learners) - side:
            fleet.network.sever(rank, other)
    assert "the ring is split" in judge_after(fleet, 60)
    assert refused
    side.clear()
    assert not judge_after(fleet, 10)


@pytest.mark.parametrize(("graph", "is_split"), [("Ring", True), ("Complete", False)])
def test_one_blocked_edge_is_reported_unless_the_steps_have_another_way(graph, is_split, monkeypatch):
    fleet, refused = connect(3, graph), block(monkeypatch, lambda *edge: edge == (0, 1))
    fleet.network.sever(0, 1)
    assert ("learner 0 cannot reach learner 1 at host1:1" in judge_after(fleet, 60)) == is_split
    assert refused


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 13))
def test_learners_that_die_pause_and_return_are_no_split_however_old_the_answers(seed):
    source, fleet = random.Random(seed), connect(5, GRAPHS[seed % 4] if seed < 4 else "Ring")
    answers, paused, has_missed = {}, set(), False
    for turn in range(2, 14):
        if (rank := source.randrange(5)) in paused:
            paused.remove(rank)
            fleet.resume(rank)
        elif fleet.learners[rank].stopped:
            fleet.restart(rank, turn).peer.join()
        elif source.random() < 0.5:
            paused.add(rank)
            fleet.hang(rank)
        else:
            fleet.kill(rank)
        for _ in range(source.choice([2, 20, 90])):
            fleet.network.advance(1)
            for rank, learner in fleet.learners.items():
                if learner.stopped:
                    answers.pop(rank, None)
                elif source.random() < (0.03, 1)[rank % 2]:
                    answers[rank] = poll(fleet, rank)
            assert not describe_split(answers.values(), str)
            has_missed |= any(answer.unreachable_peers for answer in answers.values())
    assert has_missed
