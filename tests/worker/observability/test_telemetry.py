"""A learner's /status response and train records."""

import pytest
import torch

from gala.formats.worker_status import WorkerStatus
from gala_worker.algorithms.optimizers.rmsprop import Step
from gala_worker.algorithms.updates.losses import A2CLoss
from gala_worker.algorithms.updates.result import Update
from gala_worker.checkpointing.state import Counters
from gala_worker.environments import Episode
from gala_worker.observability.telemetry import Telemetry
from gala_worker.transport.stats import EdgeStats, GossipStats


def make(num_acting: int = 1) -> Telemetry:
    return Telemetry(run="pong", uid="run-1", rank=2, incarnation=5, total_steps=100, num_acting=num_acting)


def test_the_status_identifies_the_learner_from_the_start() -> None:
    status = make().status()
    assert (status["run"], status["uid"], status["rank"], status["incarnation"]) == ("pong", "run-1", 2, 5)
    assert status["state"] == "starting"


@pytest.mark.parametrize(("num_acting", "episodes"), [(1, 100), (4, 25), (8, 12), (1000, 1)])
def test_the_recent_return_is_over_a_share_of_the_runs_last_hundred_episodes(num_acting: int, episodes: int) -> None:
    telemetry, counters = make(num_acting), Counters()
    telemetry.on_update(None, [Episode(float(number), 10) for number in range(300)], counters)
    record = telemetry.record(counters, GossipStats(), torch.zeros(1))
    assert record["meanReturn"] == sum(range(200, 300)) / 100
    assert record["recentReturn"] == sum(range(300 - episodes, 300)) / episodes


@pytest.mark.parametrize(("simulators", "is_independent"), [(1, False), (4, False), (1, True), (4, True)])
def test_of_few_long_episodes_the_run_shows_the_last_ones(simulators, is_independent) -> None:
    telemetry = Telemetry(
        run="r", uid="u", rank=0, incarnation=1, total_steps=1, num_acting=1, num_simulators=simulators
    )
    telemetry.window.by_simulator.is_balanced, counters = is_independent, Counters()
    for number in range(1, 13):
        counters.progress[0] = 192 * simulators * number
        telemetry.on_update(None, [Episode(float(number), 192, simulator=i) for i in range(simulators)], counters)
    telemetry.publish(counters, GossipStats())
    record = telemetry.record(counters, GossipStats(), torch.zeros(1))
    assert WorkerStatus.read(telemetry.status()).mean_return == record["latestReturn"] == 11.0
    # Callbacks, the choice of the final model and the studies keep their larger sample.
    assert sum(counters.returns) / len(counters.returns) == record["meanReturn"] == record["recentReturn"] == 6.5


def test_steps_from_before_a_restart_do_not_count_towards_the_rate() -> None:
    now = 0.0
    telemetry = Telemetry(
        run="pong", uid="run-1", rank=2, incarnation=5, total_steps=100, num_acting=1, clock=lambda: now
    )
    counters = Counters()
    telemetry.publish(counters, GossipStats())
    counters.adopt_steps(1_000_000)
    counters.steps += 100
    now = 1.0
    telemetry.publish(counters, GossipStats())
    status = telemetry.status()
    assert (status["steps"], status["stepsPerSecond"]) == (1_000_100, 100.0)


def test_the_rate_is_smoothed_with_a_half_life_of_five_seconds() -> None:
    clock = iter((0.0, 5.0, 15.0))
    telemetry = Telemetry(
        run="pong", uid="run-1", rank=2, incarnation=5, total_steps=100, num_acting=1, clock=lambda: next(clock)
    )
    speeds = []
    for steps in (0, 500, 3500):  # 100, then 300 a second
        telemetry.publish(Counters(steps=steps), GossipStats())
        speeds.append(telemetry.status()["stepsPerSecond"])
    assert speeds == [0.0, 100.0, 250.0]


def test_a_record_has_the_last_update_and_all_episodes() -> None:
    telemetry, counters = make(), Counters(skipped_updates=2)
    loss = A2CLoss(*map(torch.tensor, (9.0, 1.0, 2.0, 3.0)))
    telemetry.on_update(Update(loss, Step(0.5, 0.25), 0.1), [Episode(1.0, 10), Episode(5.0, 30)], counters)
    telemetry.on_update(Update(loss, Step(0.75, None), 0.2), [], counters)  # not every update is measured
    expected = {
        "policyLoss": 1.0,
        "valueLoss": 2.0,
        "entropy": 3.0,
        "gradientNorm": 0.75,
        "updateNorm": 0.25,
        "parameterNorm": 5.0,
        "learningRate": 0.2,
        "skippedUpdates": 2,
        "episodes": 2,
        "meanReturn": 3.0,
        "meanEpisodeSteps": 20.0,
    }
    assert telemetry.record(counters, GossipStats(), torch.tensor([3.0, 4.0])).items() >= expected.items()


def test_disagreement_is_null_before_the_first_mixing() -> None:
    recorded = [
        make().record(Counters(), GossipStats(mixes=mixes), torch.zeros(1))["gossip"]["relativeDisagreement"]
        for mixes in (0, 1)
    ]
    assert recorded == [None, 0.0]


def test_the_traffic_counts_the_out_edges_and_survives_the_removal_of_one() -> None:
    clock = iter((0.0, 5.0, 10.0))
    telemetry = Telemetry(
        run="pong", uid="run-1", rank=2, incarnation=5, total_steps=100, num_acting=1, clock=lambda: next(clock)
    )
    rates = []
    for sent in ({}, {1: 300, 3: 200}, {1: 800}):
        edges = [EdgeStats(peer, "out", "open", 1, size, 0, 0) for peer, size in sent.items()]
        telemetry.publish(Counters(), GossipStats(edges=(*edges, EdgeStats(0, "in", "live", 1, 9999, 0, 0))))
        rates.append(telemetry.status()["sentBytesPerSecond"])
    assert rates == [None, 100, 100]


def test_a_record_is_due_after_a_fiftieth_of_the_run() -> None:
    telemetry, counters = make(), Counters()
    counters.progress[0] = 10
    telemetry.record(counters, GossipStats(), torch.zeros(1))
    counters.progress[0] = 11
    assert not telemetry.has_advanced(counters)
    counters.progress[0] = 12
    assert telemetry.has_advanced(counters)
