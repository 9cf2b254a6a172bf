"""Slow and waiting learners, and the limit in bytes, in virtual time.

Every step of a learner adds 1 to its own entry of the vector and to the last. The last entry is thus the progress of
training, and the others show whose steps have arrived.
"""

from dataclasses import replace

import pytest

from doubles.fleet import Fleet, small_plan
from gala.spec.gossip import DEFAULT_BYTES_PER_SECOND
from gala_worker.algorithms.ring import MIN_CONTRIBUTORS
from gala_worker.gossip.history import History
from running_fleet import use_window

STEP = 0.1


def start(
    periods, *, frequent=True, relays=True, is_due=True, elements=9, trained=None, topology="Ring", sac=False, **gossip
):
    """Start learners that step every `periods[rank]` times `STEP`, until a test changes that."""
    plan = small_plan(learners=len(periods), topology={"type": topology}, gossip=gossip)
    if sac:
        plan = replace(plan, spec=plan.spec.model_copy(update={"algorithm": "GALA-SAC"}))
    fleet = Fleet(plan, num_elements=elements, num_parameters=trained)
    if frequent:
        use_window(fleet)
    fleet.connect()

    def step(learner):
        fleet.network.schedule(STEP * periods[learner.rank], lambda: step(learner))
        learner.vector[[learner.rank, -1]] += 1
        learner.updates += 1
        learner.peer.history.add_update(1, plan, 0.0, update_steps=1000)
        options = {"version": learner.updates * plan.spec.gossip.every_updates, "steps": learner.updates}
        learner.peer.exchange(learner.vector, **options, is_due=is_due)

    def poll(learner):
        fleet.network.schedule(learner.peer.relay.poll(), lambda: poll(learner))

    for rank, learner in fleet.learners.items():
        learner.peer.history = History(rank, {})
        fleet.network.schedule(STEP * (1 + rank / 10), lambda learner=learner: step(learner))
        if relays:
            poll(learner)
    return fleet


def count_sent(learner, field="messages"):
    return sum(getattr(edge, field) for edge in learner.peer.stats().edges if edge.direction == "out")


def measure(periods, **options):
    """Return the vector of the first learner after 100 steps."""
    fleet = start(periods, **options)
    fleet.network.advance(100 * STEP)
    return fleet.learners[0].vector


@pytest.mark.slow
@pytest.mark.parametrize("frequent", [True, False], ids=["window", "whole updates"])
@pytest.mark.parametrize("slowness", [3, 1000])
@pytest.mark.parametrize("fast", [1, 3])
def test_a_slow_learner_does_not_set_the_others_back(fast, slowness, frequent):
    without = measure([1] * fast, frequent=frequent)
    beside = measure([1] * fast + [slowness], frequent=frequent)
    # A second learner lengthens the steps by this factor. With more, forwarding delays the messages a little.
    assert beside[-1] >= (1 / MIN_CONTRIBUTORS if fast == 1 else 0.85) * without[-1]
    assert beside[fast - 1] >= 0.5 * without[fast - 1], "the training of the learner before the slow one arrives"
    assert slowness > 100 or beside[fast] > 0.03 * beside[-1], "so does the slow one's"


@pytest.mark.slow
@pytest.mark.parametrize("topology", ["Ring", "Complete"])
@pytest.mark.parametrize("slowness", [3, 10])
def test_without_the_relay_the_window_gives_a_slow_learner_the_share_that_whole_updates_do(slowness, topology):
    vectors = [measure([1, 1, slowness], frequent=each, relay=False, topology=topology) for each in (False, True)]
    whole, window = (vector[2] / vector[-1] for vector in vectors)
    assert window >= whole > 0.8 / (2 * slowness + 1)


@pytest.mark.slow
@pytest.mark.parametrize("relay", [True, False])
@pytest.mark.parametrize("topology", ["Complete", "Exponential"])
def test_more_in_peers_do_not_average_the_training_away(topology, relay):
    ring, denser = (measure([1] * 8, topology=each, relay=relay)[-1] for each in ("Ring", topology))
    assert denser > (0.8 if relay else 0.7) * ring


@pytest.mark.parametrize("frequent", [True, False], ids=["window", "whole updates"])
def test_without_the_relay_a_waiting_learner_cuts_the_ring(frequent):
    assert measure([1, 1, 1000], frequent=frequent, relays=False)[1] < 1
    assert measure([1, 1, 1000], frequent=frequent)[1] > 30


@pytest.mark.parametrize("may_differ", [False, True])
def test_a_late_learners_statistics_reach_the_ring_if_its_data_may_differ(may_differ):
    fleet = start([1, 1, 4], trained=2)
    for learner in fleet.learners.values():
        learner.peer.mode = replace(learner.peer.mode, boosts_late_steps=may_differ)
    fast = fleet.learners[0].vector
    fleet.network.advance(20 * STEP)
    before = float(fast[2])
    fleet.network.advance(80 * STEP)
    assert (fast[2] - before > 1) == may_differ


@pytest.mark.usefixtures("transfer_mode")
def test_a_late_learner_continues_from_the_ring_with_its_own_update():
    fleet = start([1, 30, 1], frequent=False)
    fast, slow, _ = fleet.learners.values()
    fleet.network.run_until(lambda: slow.updates == 2, 100)
    own = float(slow.vector[1])
    fleet.network.run_until(lambda: slow.updates == 3, 100)
    assert slow.vector[-1] == pytest.approx(float(fast.vector[-1]), abs=2)
    assert slow.vector[1] == pytest.approx(float(fast.vector[1]) + 1, abs=0.01)
    assert slow.vector[1] > own
    assert slow.peer.history.steps[0] >= fast.updates - 2


@pytest.mark.parametrize("topology", ["Ring", "Complete", "OnePeerExponential"])
def test_equal_learners_forward_nothing_and_messages_end_when_all_wait(topology):
    periods = [1, 1, 1, 1]
    fleet = start(periods, topology=topology)
    fleet.network.advance(20 * STEP)
    assert all(learner.peer._state.version == learner.updates for learner in fleet.learners.values())
    periods[1:] = [10**6] * 3
    fleet.network.advance(20 * STEP)
    assert fleet.learners[1].peer._state.version > fleet.learners[1].updates + 5, "it forwards"
    periods[0] = 10**6
    fleet.network.advance(20 * STEP)
    sent = [count_sent(learner) for learner in fleet.learners.values()]
    fleet.network.advance(20 * STEP)
    assert [count_sent(learner) for learner in fleet.learners.values()] == sent


def test_a_learner_that_exchanges_every_few_updates_is_not_late_in_between():
    fleet = start([1, 1], frequent=False, everyUpdates=5)
    fleet.network.advance(20 * STEP)
    assert all(count_sent(learner) <= learner.updates for learner in fleet.learners.values())


@pytest.mark.parametrize("frequent", [True, False], ids=["window", "whole updates"])
def test_a_limit_in_bytes_holds_for_offers_and_for_the_relay(frequent):
    fleet = start([1, 1000], frequent=frequent, elements=100, maxBytesPerSecond=800)
    fleet.network.advance(20.0)
    fast, waiting = (count_sent(learner, "bytes") / 20 for learner in fleet.learners.values())
    assert fast == pytest.approx(800, rel=0.1)
    assert 400 < waiting < 880


@pytest.mark.parametrize("is_due", [False, True])
def test_the_default_limit_holds_back_only_offers_that_are_not_due(is_due):
    fleet = start([1, 1], elements=DEFAULT_BYTES_PER_SECOND // 8, is_due=is_due)  # two messages a second
    fleet.network.advance(5.0)
    assert count_sent(fleet.learners[0]) == pytest.approx(50 if is_due else 10, abs=2)


def test_the_default_limit_of_gala_sac_allows_its_larger_messages():
    fleet = start([1, 1], elements=310_000 // 4, is_due=False, frequent=False, relays=False, sac=True)
    fleet.network.advance(5.0)
    assert count_sent(fleet.learners[0]) == pytest.approx(5 * 2_000_000 / 310_000, abs=2)


def test_a_late_learner_whose_offers_were_skipped_does_not_add_the_rings_steps_again():
    periods = [1, 1, 1]
    fleet = start(periods, frequent=False)
    fleet.network.advance(10 * STEP)
    late, exchange = fleet.learners[1], fleet.learners[1].peer.exchange
    late.peer.exchange = lambda vector, is_due, **options: exchange(
        vector, **options, is_due=False, is_affordable=False
    )
    fleet.network.advance(30 * STEP)
    periods[1] = 25
    assert fleet.network.run_until(lambda: late.peer.relay.was_late, 27 * STEP)
    assert late.vector[-1] < 1.1 * fleet.learners[0].updates
