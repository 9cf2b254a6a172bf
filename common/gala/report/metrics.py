"""A run's curve of any metric, from its learners' train records. The report and the dashboard both draw these.

Pure, and without numpy, which the dashboard does not require.
"""

from __future__ import annotations

import itertools
import math
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from gala.formats.metric_records import RECENT_RETURN
from gala.formats.worker_status import LATEST_RETURN
from gala.report.read import RECENT_GAPS, LearnerRecords, Record, get_number

RETURN: Final = RECENT_RETURN
STEPS: Final = "globalSteps"
SECONDS: Final = "wallSeconds"
MAX_POINTS: Final = 600
METRICS: Final = {
    RETURN: "Training return",
    "successRate": "Success rate",
    "meanEpisodeSteps": "Episode length",
    "policyLoss": "Policy loss",
    "valueLoss": "Value loss",
    "entropy": "Entropy",
    "approxKl": "KL divergence",
    "updateKl": "KL divergence of an update",
    "clipFraction": "Clip fraction",
    "explainedVariance": "Explained variance",
    "actionStd": "Action standard deviation",
    "temperature": "Temperature",
    "stateError": "Model's error of states",
    "rewardError": "Model's error of rewards",
    "predictedGain": "Predicted gain over the controller",
    "gradientSteps": "Gradient steps",
    "bufferSteps": "Steps in the replay buffer",
    "gradientNorm": "Gradient norm",
    "updateNorm": "Update norm",
    "parameterNorm": "Parameter norm",
    "learningRate": "Learning rate",
    "stepsPerSecond": "Steps per second of a learner",
    "gpuUtilization": "GPU utilisation",
    "gossip.relativeDisagreement": "Disagreement",
    "gossip.stalenessUpdates": "Staleness",
}
"""Titles by the key in a train record. A dot leads into an object, as it does for the user's `measures` and `info`."""


class Point(NamedTuple):
    """The mean, the lowest and the highest of several values at `x`."""

    x: float
    mean: float
    low: float
    high: float


class _Series(NamedTuple):
    """Values over ascending x. Each holds until the next, but not beyond its `until`."""

    x: Sequence[float]
    y: Sequence[float]
    until: Sequence[float]


def list_metrics(learners: Iterable[LearnerRecords]) -> dict[str, str]:
    """Return the titles of the metrics that the learners have recently recorded, by key. The return is always there."""
    records = [record for learner in learners for record in learner.train[-RECENT_GAPS:]]
    custom = {
        f"{group}.{name}": name if group == "measures" else f"{name} (info)"
        for record, group in itertools.product(records, ("measures", "info"))
        if isinstance(record.get(group), dict)
        for name in record[group]
    }
    return {
        key: title
        for key, title in (METRICS | custom).items()
        if key == RETURN or not all(math.isnan(get_number(record, *key.split(".", 1))) for record in records)
    }


def select_current(records: Sequence[Record], x: str) -> list[tuple[float, Record]]:
    """Return (x, record) for the records that later ones do not supersede.

    A learner that resumes from a checkpoint repeats steps. Keeping the records of the lost progress would make the
    curve run backwards, so the later records win.
    """
    kept, least = [], math.inf
    for index in reversed(range(len(records))):
        at = get_number(records[index], x)
        # In older runs, a restarted actor logged 0 steps until it received the global count.
        if at < least and (at or not index):
            kept.append((least := at, records[index]))
    return kept[::-1]


def combine_learners(learners: Sequence[LearnerRecords], x: str, metric: str, limit: int) -> list[Point]:
    """Return a metric over `x` (`STEPS` or `SECONDS`), at no more than `limit` of the records' places.

    A learner's value counts until the next record of its process, however slow that is. A process that has no later
    value has ended or receives non-finite rewards, and drops out after a few intervals. A point is NaN if none counts.
    """
    path = metric.split(".", 1)
    current = (select_current(learner.train, x) for learner in learners)
    valued = [
        (points, known)
        for points in current
        if (
            known := [(at, y, it.get("incarnation")) for at, it in points if not math.isnan(y := get_number(it, *path))]
        )
    ]
    places = sorted({at for points, _ in valued for at, _ in points})
    if not places:
        return []
    # When the simulators slow down, the first learner to report shows how long the others may take.
    least = max(places[-1] / 20, *(3 * _find_interval([at for at, _ in it[-2:]]) for it, _ in valued))
    series = []
    for _, known in valued:
        xs, ys, processes = zip(*known, strict=True)
        until = [
            math.inf
            if processes[i + 1 : i + 2] == (process,)
            else xs[i] + max(least, 3 * _find_interval(xs[max(0, i - RECENT_GAPS) : i + 1]))
            for i, process in enumerate(processes)
        ]
        series.append(_Series(xs, ys, until))
    # The curve begins when the learners that report at about the same time have all done so. Their order means nothing.
    first = min(series, key=lambda each: each.x[0])
    second = first.x[1] if len(first.x) > 1 else math.inf
    start = max(each.x[0] for each in series if each.x[0] < second)
    places = [at for at in places if not first.x[0] <= at < start]
    points = []
    for at in places[:: -math.ceil(len(places) / limit)][::-1]:  # evenly spaced, and with the last
        values = [it.y[i] for it in series if (i := bisect_right(it.x, at) - 1) >= 0 and at <= it.until[i]]
        values = values or [math.nan]
        points.append(Point(at, math.fsum(values) / len(values), min(values), max(values)))
    return points


def build_run_curve(learners: Sequence[LearnerRecords], x: str, metric: str = RETURN) -> list[Point]:
    """Return the curve that every view of a run draws. Its return is the one that the terminal shows."""
    return combine_learners(learners, x, LATEST_RETURN if metric == RETURN else metric, MAX_POINTS)


def _find_interval(places: Sequence[float]) -> float:
    """Return the longest distance between successive records. That of a first record is from the run's start."""
    return max((after - before for before, after in itertools.pairwise(places)), default=places[0])
