"""Synchronous rounds under churn.

A learner that ends up a round ahead or behind must resynchronise, so that no disruption slows the ring permanently.
"""

from __future__ import annotations

import random

import pytest

from doubles.fleet import Fleet, small_plan

pytestmark = [
    pytest.mark.slow,
    pytest.mark.parametrize("mixing", ["average", "push-sum"]),
    pytest.mark.parametrize(
        ("shape", "size"),
        [
            pytest.param({"type": "Ring"}, 2, id="pair"),
            pytest.param({"type": "Ring"}, 5, id="ring"),
            pytest.param({"type": "Ring", "peers": 2}, 6, id="ring-of-two"),
            pytest.param({"type": "Exponential"}, 8, id="exponential"),
            pytest.param({"type": "OnePeerExponential"}, 5, id="one-peer-of-5"),
            pytest.param({"type": "OnePeerExponential"}, 8, id="one-peer"),
            pytest.param({"type": "Complete"}, 4, id="complete"),
        ],
    ),
]


def synchronous_fleet(shape, size, mixing):
    """Return a connected synchronous fleet."""
    fleet = Fleet(small_plan(learners=size, topology=shape, gossip={"maxStaleness": 0, "mixing": mixing}))
    fleet.connect()
    fleet.to_mix = set()
    return fleet


def tick(fleet):
    """Let every learner that is not blocked mix and make its next update."""
    for learner in fleet.learners.values():
        rule = learner.peer._rule
        if learner in fleet.to_mix and learner.peer.wait(lambda _, rule=rule: rule.may_mix(), 0.0):
            learner.mix()
            fleet.to_mix.remove(learner)
        if learner not in fleet.to_mix and rule.may_offer():
            learner.offer()
            fleet.to_mix.add(learner)
    fleet.network.advance(0.1)


def assert_full_speed(fleet):
    """Assert that, after a settling period, every learner updates at every tick."""
    for _ in range(20):
        tick(fleet)
    before = [learner.updates for learner in fleet.learners.values()]
    for _ in range(20):
        tick(fleet)
    assert [learner.updates for learner in fleet.learners.values()] == [updates + 20 for updates in before]


def begin(fleet, learner):
    """Add a learner to a running fleet: fetch a neighbour's state and join."""
    others = [other for other in fleet.learners.values() if other is not learner]
    fleet.network.schedule(0.1, lambda: [other.peer.answer_state_requests(lambda: b"state") for other in others])
    assert learner.peer.fetch_state(5.0) == b"state"
    learner.updates = 5
    learner.peer.join(version=5)
    for _ in range(100):
        if fleet.is_connected():
            break
        tick(fleet)
    assert fleet.is_connected()


@pytest.mark.parametrize("missed", [1, 4])
def test_a_restarted_learner_does_not_slow_the_others_permanently(shape, size, mixing, missed):
    fleet = synchronous_fleet(shape, size, mixing)
    for _ in range(5):
        tick(fleet)
    fleet.kill(1)
    fleet.learners.pop(1)
    fleet.network.advance(1.0)
    for _ in range(missed):
        tick(fleet)
    begin(fleet, fleet.restart(1))
    assert_full_speed(fleet)


def test_a_lost_connection_costs_no_pause_and_no_speed(shape, size, mixing):
    fleet = synchronous_fleet(shape, size, mixing)
    for _ in range(3):
        before = slowest(fleet)
        fleet.network.sever(0, fleet.plan.learner(0).out_peers[0])
        for _ in range(10):
            tick(fleet)
        assert slowest(fleet) >= before + 8
        assert_full_speed(fleet)


def test_an_added_learner_costs_no_pause_and_no_speed(shape, size, mixing):
    fleet = synchronous_fleet(shape, size, mixing)
    gossip = {"maxStaleness": 0, "mixing": mixing}
    fleet.plan = small_plan(learners=size + 1, topology=shape, gossip=gossip, epoch=1)
    before = slowest(fleet)
    for learner in list(fleet.learners.values()):  # they receive the plan at different times
        learner.peer.set_plan(fleet.plan)
        tick(fleet)
    for _ in range(10):
        tick(fleet)
    assert slowest(fleet) >= before + 8
    begin(fleet, fleet.restart(size))
    assert_full_speed(fleet)


def slowest(fleet):
    return min(learner.updates for learner in fleet.learners.values())


def test_all_learners_return_to_full_speed_after_random_disruptions(shape, size, mixing):
    fleet = synchronous_fleet(shape, size, mixing)
    rng = random.Random(f"{shape}{size}{mixing}")
    gossip = {"maxStaleness": 0, "mixing": mixing}

    def time_passes(most):
        for _ in range(rng.randrange(1, most)):
            tick(fleet)

    for epoch in range(1, 7):
        time_passes(15)
        rank = rng.randrange(size)
        match rng.choice(["a lost connection", "a plan", "a restart", "a pause"]):
            case "a lost connection":
                if peers := fleet.learners[rank].peer.stats().out_peers:
                    fleet.network.sever(rank, peers[0])
            case "a plan":
                fleet.plan = small_plan(learners=size, topology=shape, gossip=gossip, epoch=epoch)
                for learner in fleet.learners.values():
                    learner.peer.set_plan(fleet.plan)
            case "a restart":
                fleet.kill(rank)
                fleet.to_mix.discard(fleet.learners.pop(rank))
                time_passes(60)
                fleet.restart(rank, incarnation=epoch + 1).peer.join(version=5)
            case "a pause":
                fleet.hang(rank)
                paused = fleet.learners.pop(rank)
                time_passes(60)
                fleet.learners[rank] = paused
                fleet.resume(rank)
    for _ in range(400):
        if fleet.is_connected():
            break
        tick(fleet)
    assert_full_speed(fleet)
