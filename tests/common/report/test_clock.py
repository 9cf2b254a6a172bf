"""The wall-clock shared by the learners of a run."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from gala.report import clock, read, series
from gala.report.facts import count_restarts
from synthetic_run import STARTED, SyntheticRun


def test_the_shared_clock_pauses_while_the_whole_run_is_stopped() -> None:
    """Learner 1 crashes at second 100 and resumes at 160 with its clock at 90. Later, all stop for an hour."""

    def records(*spans: tuple[int, int, int]) -> tuple[dict[str, Any], ...]:
        return tuple(
            {"time": STARTED + trained + shift, "wallSeconds": float(trained), "globalSteps": trained + shift}
            for start, stop, shift in spans
            for trained in range(start, stop + 1, 5)
        )

    steady = read.LearnerRecords(rank=0, train=records((0, 200, 0), (200, 300, 3600)))
    crashed = read.LearnerRecords(rank=1, train=records((0, 100, 0), (90, 130, 70), (130, 230, 3670)))
    first, second = clock.align_clocks([steady, crashed])
    assert first.last["wallSeconds"] == pytest.approx(300)
    assert second.last["wallSeconds"] == pytest.approx(300)
    assert [record["wallSeconds"] for record in second.train[20:22]] == [100, 160]
    x = series.build_curve(second, "wallSeconds", "globalSteps")
    assert list(x.x) == sorted(x.x)
    assert int(np.isnan(x.y).sum()) == 1  # the crash is a gap; the stop of the whole run is not


def test_the_shared_clock_omits_short_stops_but_not_silences() -> None:
    """Both stop at second 10 and are back at 20; learner 1 crashes at 30 and is back at 38, learner 0 ends at 40."""

    def records(*incarnations: tuple[int, ...]) -> tuple[dict[str, Any], ...]:
        return tuple(
            {"time": STARTED + second, "incarnation": i, "wallSeconds": 0.0}
            for i, seconds in enumerate(incarnations)
            for second in seconds
        )

    steady = read.LearnerRecords(rank=0, train=records((0, 10), (20, 28, 40)))
    crashed = read.LearnerRecords(rank=1, train=records((1, 10), (21, 30), (38, 39), (47, 50)))
    first, second = clock.align_clocks([steady, crashed])
    assert [record["wallSeconds"] for record in first.train] == [0, 10, 10, 18, 30]
    assert [record["wallSeconds"] for record in second.train] == [1, 10, 11, 20, 28, 29, 30, 33]


@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_clock_set_back_does_not_shorten_the_run(tmp_path: Path, is_restarted: bool) -> None:
    """The clock goes back two days halfway through, within a process or between two processes."""
    run = SyntheticRun(tmp_path, learners=2, seconds=600)
    expected = clock.load_run(run.directory).wall_seconds
    for metrics in run.directory.glob("learner-*/metrics.jsonl"):
        records = [json.loads(line) for line in metrics.read_text().splitlines()]
        for record in records:
            record["incarnation"] = 2
            if record["wallSeconds"] > 300:
                record |= {"time": record["time"] - 172_800, "incarnation": 2 - is_restarted}
        metrics.write_text("".join(json.dumps(record) + "\n" for record in records))
    found = clock.load_run(run.directory)
    assert found.wall_seconds == pytest.approx(expected, abs=6)
    assert [count_restarts(found, one) for one in found.learners] == [int(is_restarted)] * 2


def test_the_shared_clock_counts_slow_updates_but_not_machine_sleep() -> None:
    """A slow update of 84 s; then its machine sleeps for an hour, and works for 20 s before the next record."""
    moments = [(0, 0), (5, 5), (10, 10), (94, 94), (99, 99), (3719, 119), (3724, 124)]
    train = tuple({"time": STARTED + second, "incarnation": 1, "wallSeconds": trained} for second, trained in moments)
    (learner,) = clock.align_clocks([read.LearnerRecords(rank=0, train=train)])
    assert [record["wallSeconds"] for record in learner.train] == [trained for _, trained in moments]
