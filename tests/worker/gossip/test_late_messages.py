"""Late messages: those sent before the receiver's last update, about half of all in asynchronous gossip."""

from __future__ import annotations

import random

import pytest
import torch

from doubles.fleet import Fleet, FleetLearner, small_plan

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("transfer_mode")]

PERIOD = 0.02


def running(update, *, learners=4, mixing="average", topology=None, latency=0.0, **kwargs) -> Fleet:
    """Return a fleet after 50 staggered updates, in which each learner updates just before its in-peer."""
    plan = small_plan(learners=learners, topology=topology, gossip={"mixing": mixing})
    fleet = Fleet(plan, latency_seconds=latency * PERIOD, **kwargs)
    fleet.connect()
    for rank in plan.ranks:
        start = PERIOD * (learners - rank) / learners
        fleet.network.schedule(start, lambda rank=rank: fleet.run(rank, period_seconds=PERIOD, update=update))
    fleet.network.advance(50 * PERIOD)
    return fleet


def apart(fleet: Fleet) -> float:
    vectors = torch.stack([learner.vector.double() for learner in fleet.learners.values()])
    return float((vectors - fleet.mean()).norm())


def one_step(learner: FleetLearner) -> None:
    learner.vector += 1.0


@pytest.mark.parametrize("kind", ["Ring", "Exponential", "Complete"])
def test_late_messages_undo_little_of_the_progress(kind):
    pace = {}
    for mixing in ("average", "plain-average"):
        fleet = running(one_step, topology={"type": kind}, mixing=mixing)
        updates = [learner.updates for learner in fleet.learners.values()]
        pace[mixing] = float(fleet.mean()[0]) / (sum(updates) / len(updates))
    assert abs(pace["average"] - 1) < 0.15
    assert pace["plain-average"] < 0.75


def test_plain_averaging_mixes_messages_that_are_half_an_update_old_when_updates_take_uneven_times():
    """The ring then advances by 1 / (1 + 0.5 / 2) of its updates. Queued ones are a whole update old, for 2 / 3."""
    fleet = Fleet(small_plan(learners=4, gossip={"mixing": "plain-average"}), latency_seconds=0)
    generator = random.Random(0)
    fleet.connect()

    def update(learner: FleetLearner) -> None:
        fleet.network.schedule(PERIOD * generator.uniform(0.6, 1.4), lambda: update(learner))
        one_step(learner)
        learner.offer()
        learner.mix()

    for learner in fleet.learners.values():
        update(learner)
    fleet.network.advance(150 * PERIOD)
    updates = sum(learner.updates for learner in fleet.learners.values())
    assert sum(len(learner.mixings) for learner in fleet.learners.values()) > 0.75 * updates
    assert float(fleet.mean()[0]) / (updates / 4) == pytest.approx(0.8, abs=0.03)


@pytest.mark.parametrize("learners", [2, 3, 8])
def test_late_messages_do_not_cause_oscillation(learners):
    generator = torch.Generator().manual_seed(0)
    scatter = [1.0]

    def update(learner: FleetLearner) -> None:
        learner.vector += scatter[0] * torch.randn(learner.vector.shape, generator=generator)

    fleet = running(update, learners=learners, latency=0.9, num_elements=64)
    before, scatter[0] = apart(fleet), 0.0
    fleet.network.advance(50 * PERIOD)
    assert apart(fleet) < 0.8 * before


def test_non_trainable_elements_are_averaged_plainly_however_late():
    """Adding the difference to an earlier value must not make a rapidly falling variance negative."""

    def update(learner: FleetLearner) -> None:
        assert learner.vector[1:].min() >= 0
        learner.vector[1:] = 1e6 * 0.1 ** (learner.updates + learner.rank)

    fleet = running(update, learners=3, num_elements=8, num_parameters=1)
    mixings = [mixing for learner in fleet.learners.values() for mixing in learner.mixings]
    assert any(own is not None for mixing in mixings for own in mixing.own_versions), "no message was late"
