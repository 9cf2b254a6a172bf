"""Exchanges after every optimiser step: their stability on the in-memory network, and their pacing."""

import random

import pytest
import torch

from doubles.fleet import Fleet, small_plan
from gala_worker.gossip import pacing
from gala_worker.gossip.pacing import ExchangePacer
from running_fleet import use_window

PERIOD = 0.01


def start_fleet(learners, topology, mixing, delay, update):
    """Start learners whose periods differ up to fourfold. `delay` is the latency, in the shortest period."""
    plan = small_plan(learners=learners, topology={"type": topology}, gossip={"mixing": mixing})
    fleet, draw = Fleet(plan, num_elements=4, latency_seconds=delay * PERIOD), random.Random(0)
    if learners > 2:  # some links are slow, whatever the others are
        fleet.network.slowness[0] = max(1.0, 3 / delay)
    use_window(fleet)
    fleet.connect(seconds=20.0)

    def run(learner, period):
        fleet.network.schedule(period * draw.uniform(0.5, 1.5), lambda: run(learner, period))
        update(learner)
        learner.updates += 1
        if mixed := learner.peer.exchange(learner.vector, version=learner.updates, steps=learner.updates):
            learner.mixings.append(mixed)

    for rank, learner in fleet.learners.items():
        learner.vector.copy_(torch.tensor([draw.uniform(-1, 1) for _ in range(4)]))
        run(learner, PERIOD * (1, 1, 2, 4)[rank % 4])
    return fleet


@pytest.mark.slow
@pytest.mark.parametrize("delay", [0.01, 2, 20])
@pytest.mark.parametrize(
    ("learners", "topology", "mixing"),
    [
        (2, "Ring", "average"),
        (8, "Ring", "average"),
        (8, "Ring", "push-sum"),
        (8, "Exponential", "average"),
        (24, "OnePeerExponential", "average"),
    ],
)
def test_mixing_never_leaves_the_range_of_the_learners_at_any_delay(learners, topology, mixing, delay):
    """The range cannot grow, so no delay can make the learners oscillate."""
    extremes = []
    fleet = start_fleet(learners, topology, mixing, delay, lambda learner: extremes.append(learner.vector.clone()))
    first = torch.stack(extremes[:learners])
    fleet.network.advance(PERIOD * (60 + 12 * delay))
    seen = torch.stack(extremes)
    assert (seen <= first.amax(0) + 1e-6).all()
    assert (seen >= first.amin(0) - 1e-6).all()
    last = torch.stack([learner.vector for learner in fleet.learners.values()])
    assert (last.std(0) < 0.6 * first.std(0)).all()
    for learner in fleet.learners.values():
        assert {version for mixed in learner.mixings for version in mixed.own_versions} == {None}, "no correction"


@pytest.mark.slow
@pytest.mark.parametrize("delay", [0.01, 2, 8])
@pytest.mark.parametrize("removed", [0.1, 1.0, 1.9], ids="step of {}".format)
def test_every_step_size_that_is_stable_alone_is_stable_in_a_ring(removed, delay):
    """Between two exchanges, the local steps remove that share of the error; rare exchanges make it large."""
    fleet = start_fleet(6, "Ring", "average", delay, lambda learner: learner.vector.mul_(1 - removed))
    fleet.network.advance(PERIOD * 250)
    assert max(float(learner.vector.abs().max()) for learner in fleet.learners.values()) < 0.01
    assert all(len(learner.mixings) > 5 for learner in fleet.learners.values())


def test_an_offer_is_not_queued_behind_one_that_has_not_been_taken():
    fleet = Fleet(small_plan(learners=2), latency_seconds=0.1)
    use_window(fleet)
    fleet.connect()
    sender, receiver = fleet.learners.values()
    for version in (1, 2, 3):
        sender.peer.exchange(sender.vector, version=version, steps=version)
        fleet.network.advance(0.01)
    fleet.network.advance(1.0)
    assert receiver.mix().versions == (1,)
    fleet.network.advance(1.0)
    sender.peer.exchange(sender.vector, version=4, steps=4)
    fleet.network.advance(1.0)
    assert receiver.mix().versions == (4,)


def count_exchanges(*, learners, step, cost, transport_cost=0.0, steps=4000):
    """Return the exchanges of a learner, and the share of its time that they and their transport took."""
    now = cpu = transport = exchanges = 0
    on_transport = False
    pacer = ExchangePacer(lambda: now, lambda: transport if on_transport else cpu)
    for index in range(steps):
        now += step
        if pacer.is_due(pacing.choose_share(learners, is_frequent=True)):
            with pacer.charging():
                now, cpu, transport, exchanges = now + cost, cpu + cost, transport + transport_cost, exchanges + 1
        if index % 50 == 0:
            on_transport = True
            pacer.read_transport_clock()
            on_transport = False
    return exchanges, (cpu + transport) / now


@pytest.mark.parametrize(("learners", "share"), [(2, 0.05), (4, 0.1), (64, pacing.MAX_SHARE)])
@pytest.mark.parametrize(("cost", "transport_cost"), [(3e-4, 0), (0.02, 0), (3e-4, 1e-3)])
def test_exchanges_take_their_share_of_the_time_whatever_they_cost(learners, share, cost, transport_cost):
    taken = count_exchanges(learners=learners, step=1e-3, cost=cost, transport_cost=transport_cost)[1]
    assert taken == pytest.approx(share, rel=0.12)


def test_a_learner_with_slow_simulators_exchanges_at_every_step():
    assert count_exchanges(learners=2, step=0.15, cost=1e-3, steps=100)[0] == 100
