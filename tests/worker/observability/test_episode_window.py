"""The training return is a fair sample of the episodes, also with thousands of simulators."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import numpy as np
import pytest
import torch

from batched_environments import describe
from gala.formats import worker_status
from gala_worker.checkpointing.state import Counters
from gala_worker.environments import Episode, make_simulators
from gala_worker.observability.episode_window import EpisodeWindow
from gala_worker.observability.telemetry import Telemetry
from gala_worker.transport.stats import GossipStats

FALLS = {"length": 25, "fall_rate": 0.008}
EXPECTED = (1 - 0.992**25) / 0.008


def train(counters: Counters, num: int, steps: int, **kwargs: Any) -> Iterator[Telemetry]:
    """Step `num` simulators of a `Course`, and yield the learner's telemetry after each step."""
    telemetry = Telemetry(run="r", uid="u", rank=0, incarnation=1, total_steps=1, num_acting=4, num_simulators=num)
    with closing(make_simulators(describe("scenes:Course", **kwargs), num)) as simulators:
        simulators.reset(1)
        for _ in range(steps):
            simulators.step(np.zeros(num, np.int64))
            counters.progress[0] = counters.global_steps + num
            telemetry.on_update(None, simulators.pop_episodes(), counters)
            telemetry.publish(counters, GossipStats())
            yield telemetry


@pytest.mark.slow
def test_the_return_is_level_between_the_time_limits_of_simulators_that_started_together() -> None:
    counters = Counters()
    for step, telemetry in enumerate(train(counters, 2048, 70, **FALLS), start=1):
        if step >= 25:
            status, record = telemetry.status(), telemetry.record(counters, GossipStats(), torch.zeros(1))
            of_run = worker_status.run_mean_return([worker_status.recent_returns(status)])
            shown = [of_run, status["meanReturn"], record["recentReturn"], record["meanEpisodeSteps"]]
            assert shown == pytest.approx([EXPECTED] * 4, abs=0.5)
    assert np.mean([episode.return_ for episode in telemetry.window.sample()]) == pytest.approx(EXPECTED, abs=2)
    assert [steps for steps, _ in status["recentReturns"]] == [counters.global_steps]


@pytest.mark.parametrize("terrain", ["blocks", "cycles"])
def test_the_success_rate_covers_all_simulators(terrain) -> None:
    *_, telemetry = train(Counters(), 1600, 2, length=2, terrain=terrain)
    assert (telemetry.status()["successRate"], telemetry.status()["meanReturn"]) == (0.75, 1.5)
    sample = telemetry.window.sample()
    assert (len(sample), np.mean([episode.success for episode in sample])) == (100, pytest.approx(0.75, abs=0.15))


def test_a_restart_keeps_the_return_while_only_short_episodes_have_ended() -> None:
    shown = [each.status()["meanReturn"] for each in train(Counters(returns=deque([20.0])), 1024, 25, **FALLS)]
    assert shown == [20.0] * 24 + [pytest.approx(EXPECTED, abs=0.7)]


def test_independent_simulators_weigh_equally_however_many_episodes_each_ends():
    window, returns = EpisodeWindow(2), deque()
    window.by_simulator.is_balanced = True
    for fast, slow, mean in (
        (range(70), [], 44.5),
        ([], [1000], (69 + 1000) / 2),
        ([70], [2000], (69 + 70 + 3000) / 4),
    ):
        episodes = [Episode(each, 1, simulator=index) for index, found in enumerate((fast, slow)) for each in found]
        window.extend(episodes, returns)
        assert list(returns) == [mean]
