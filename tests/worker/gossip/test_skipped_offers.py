"""Learners that update faster than their links or their CPU time can carry messages, in virtual time."""

import random
from types import SimpleNamespace
from unittest import mock

import pytest

from doubles.fleet import Fleet, small_plan
from gala_worker.algorithms.ring import DUE_UPDATES, Ring
from gala_worker.checkpointing.state import Counters
from gala_worker.gossip.copies import Copies
from gala_worker.gossip.pacing import ExchangePacer

PERIOD, UPDATES = 0.01, 120


def run(learners, round_trip, *, is_affordable=True, **gossip):
    """Let each update add 1 to the vector. Return its mean's growth, the copies and the messages, all per update."""
    fleet = Fleet(small_plan(learners=learners, gossip=gossip), latency_seconds=round_trip * PERIOD / 2)
    draw, loop = random.Random(0), SimpleNamespace(call_soon=lambda function: None)

    def update(learner, ring):
        fleet.network.schedule(PERIOD * draw.uniform(0.9, 1.1), lambda: update(learner, ring))
        learner.vector += 1
        learner.updates += 1
        ring.add_steps(1, update_steps=1000)
        ring.end_update()
        ring.exchange(is_due=False)

    for learner in fleet.learners.values():
        learner.peer.relay.start = lambda: None  # its thread has no virtual time
        setup = SimpleNamespace(me=learner, flat=learner, loop=loop, make_state=bytes, stopping=lambda: False)
        learner.ring = Ring(setup, learner.peer, Counters(), None)
    assert fleet.network.run_until(fleet.is_connected, 5.0)
    for learner in fleet.learners.values():
        fleet.network.schedule(PERIOD * draw.random(), lambda learner=learner: update(learner, learner.ring))
    with (
        mock.patch.object(Copies, "fill", autospec=True, side_effect=Copies.fill) as fill,
        mock.patch.object(ExchangePacer, "is_due", return_value=is_affordable),
    ):
        counts = []
        for length in (3 * round_trip, UPDATES):  # it takes two messages to time a link
            fleet.network.advance(length * PERIOD)
            edges = [edge for learner in fleet.learners.values() for edge in learner.peer.stats().edges]
            messages = sum(edge.messages for edge in edges if edge.direction == "out")
            updates = sum(learner.updates for learner in fleet.learners.values())
            counts.append((updates, float(fleet.mean()[0]) * learners, fill.call_count, messages))
    updates, *others = (after - before for before, after in zip(*counts, strict=True))
    return [each / updates for each in others]


@pytest.mark.parametrize(("round_trip", "is_affordable", "every"), [(3.5, True, 4), (9, True, 10), (0.01, False, 10)])
def test_a_ring_of_eight_keeps_its_progress_and_copies_only_what_it_sends(round_trip, is_affordable, every):
    """Averaging its late messages plainly would undo a quarter of the progress, and take a sixth more steps."""
    progress, copies, messages = run(8, round_trip, is_affordable=is_affordable)
    assert messages == pytest.approx(1 / every, rel=0.2)
    assert copies <= messages
    assert progress == pytest.approx(1, abs=0.07)


def test_a_link_that_keeps_up_gets_every_offer():
    assert run(3, 0.3)[1] == 1


@pytest.mark.parametrize(("gossip", "least"), [({"maxStaleness": 1000}, 1), ({"mixing": "plain-average"}, 0.9)])
def test_the_cpu_time_holds_back_no_offer_of_an_exact_rule(gossip, least):
    assert run(2, 0.01, is_affordable=False, **gossip)[1] >= least > 1 / DUE_UPDATES


def test_with_a_staleness_bound_a_slow_link_gets_the_newest_offer():
    assert run(2, 9, maxStaleness=1000)[1] == 1
