"""Turns records into the data of a run's plot and events, and into the comparison of several runs. No I/O."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean
from typing import Final, NamedTuple

from gala.dashboard.model import Mark, RunDetail, RunHistory, RunRow
from gala.display.bottleneck import find_bottleneck
from gala.formats.run_events import RunEvent
from gala.report import comparison, metrics
from gala.report.events import RunEvents
from gala.report.facts import average_usage, count_simulator_restarts, evaluation_records, get_code
from gala.report.metrics import MAX_POINTS, Point
from gala.report.read import Run, get_number

MAX_EVENTS: Final = 200
MAX_LABEL_FIELDS: Final = 3
_EVALUATED: Final = {metrics.RETURN: "meanReturn", "successRate": "successRate"}
"""The key of an evaluation record that measures the same as a train record's."""
_SCORES: Final = {"evaluation.greedy": "Greedy score", "evaluation.sampled": "Sampled score"}
"""The titles of the metrics that come from evaluations, by a key that ends with their mode."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Setting:
    """The runs of a comparison that differ only in their seed."""

    label: str
    fields: Mapping[str, str]
    """The fields in which the compared settings differ."""
    runs: Sequence[RunRow]
    curve: Sequence[Point]
    """The mean and the range over the runs."""
    score: float | None
    sampled_score: float | None
    rank: int | None = None
    """Its place among the scored settings of its environment, if there are several."""
    standing: str = ""
    """One of `comparison.STANDINGS`' texts."""


class Compared(NamedTuple):
    """A run to compare."""

    detail: RunDetail
    records: Run | None


@dataclass(frozen=True, kw_only=True, slots=True)
class Comparison:
    """Several runs, by setting."""

    settings: Sequence[Setting]
    metrics: Mapping[str, str]
    missing: Sequence[str] = ()
    """The ids of the selected runs that their source does not have."""


def build_history(run: Run, reported: Sequence[RunEvent], metric: str, x: str) -> RunHistory:
    """Return the curve and the events of a run that `gala.report.clock.load_run` has read."""
    account = RunEvents(run, reported)
    losses = account.losses[-MAX_EVENTS:]
    places = account.locate([loss.time for loss in losses], x)
    greedy = [record for record in run.evaluations if record.get("mode") == "greedy" and metric in _EVALUATED]
    scores = [Mark(get_number(record, x), get_number(record, _EVALUATED[metric])) for record in greedy]
    bottleneck = find_bottleneck(list(filter(None, map(average_usage, run.learners))), run.spec)
    return RunHistory(
        curve=_build_curve(run, metric, x),
        evaluations=sorted(mark for mark in scores if math.isfinite(sum(mark)))[:: 1 + len(scores) // MAX_POINTS],
        losses=[Mark(at, loss.rank) for at, loss in zip(places, losses, strict=False)],
        events=account.events[-MAX_EVENTS:][::-1],
        metrics=_list_metrics([run]),
        time_shares=bottleneck.shares._asdict() if bottleneck else {},
        bottleneck=str(bottleneck or ""),
        simulator_restarts=(tally := count_simulator_restarts(run)).restarts,
        cut_share=tally.share,
    )


def build_comparison(runs: Sequence[Compared], metric: str, x: str) -> Comparison:
    """Group the runs by setting, and average the curves and scores of each over its seeds."""
    settings: list[Setting] = []
    scores: dict[str, dict[int, comparison.Scores]] = {}
    described = ({**it.detail.settings, comparison.CODE: get_code(it.records) if it.records else ""} for it in runs)
    groups = comparison.group_seeds(zip(runs, described, strict=True))
    names = [run.detail.row.name for run in runs]
    for fields, members in groups:
        rows = [run.detail.row for run in members]
        label = ", ".join(f"{path.rpartition('.')[2]} {value or 'unset'}" for path, value in fields.items())
        is_ambiguous = sum(fields == other for other, _ in groups) > 1
        if is_ambiguous or comparison.CODE in fields or not 0 < len(fields) <= MAX_LABEL_FIELDS:
            label = rows[0].name if names.count(rows[0].name) == 1 else rows[0].id
            label += f" and {len(rows) - 1} more" if rows[1:] else ""
        greedy = [row.score for row in rows if row.score is not None]
        sampled = [row.sampled_score for row in rows if row.sampled_score is not None]
        scores.setdefault(rows[0].environment, {})[len(settings)] = comparison.Scores(label, greedy, sampled)
        curves = [_build_curve(run.records, metric, x) for run in members if run.records]
        settings.append(
            Setting(
                label=label,
                fields=fields,
                runs=rows,
                curve=_average(list(filter(None, curves)), waits_for_all=metric not in _SCORES),
                score=fmean(greedy) if greedy else None,
                sampled_score=fmean(sampled) if sampled else None,
            )
        )
    for by_index in scores.values():
        for place, standing, ranked in comparison.rank_settings(by_index.values()):
            index = next(index for index, each in by_index.items() if each is ranked)
            settings[index] = replace(settings[index], rank=place, standing=comparison.STANDINGS[standing])
    return Comparison(settings=settings, metrics=_list_metrics([run.records for run in runs if run.records]))


def _list_metrics(runs: Sequence[Run]) -> dict[str, str]:
    """Return the titles of the runs' metrics by key: the training return, the evaluations' scores, and the rest."""
    modes = {f"evaluation.{mode}" for run in runs for mode, records in evaluation_records(run).items() if records}
    trained = metrics.list_metrics(learner for run in runs for learner in run.learners)
    return {metrics.RETURN: ""} | {key: title for key, title in _SCORES.items() if key in modes} | trained


def _build_curve(run: Run, metric: str, x: str) -> list[Point]:
    if metric not in _SCORES:
        return [it for it in metrics.build_run_curve(run.learners, x, metric) if not math.isnan(it.mean)]
    # The final model's evaluation has no time.
    records = (
        {metrics.SECONDS: run.wall_seconds, **each} for each in evaluation_records(run)[metric.partition(".")[2]]
    )
    scores = {get_number(record, x): get_number(record, "meanReturn") for record in records}
    points = sorted(Point(at, score, score, score) for at, score in scores.items() if math.isfinite(at + score))
    return points[:: -1 - len(points) // MAX_POINTS][::-1]


def _average(seeds: Sequence[Sequence[Point]], *, waits_for_all: bool) -> list[Point]:
    """Return the mean and range at the points of the shortest curve, after which it would jump. Others interpolate."""

    def interpolate(curve: Sequence[Point], at: float) -> float:
        after = min(bisect_left(curve, at, key=lambda point: point.x), len(curve) - 1)
        left, right = curve[max(0, after - 1)], curve[after]
        return left.mean + (right.mean - left.mean) * (min(1, (at - left.x) / (right.x - left.x)) if after else 0)

    places = [point.x for point in min(seeds, key=lambda curve: curve[-1].x, default=())]
    if waits_for_all and places:  # until each has begun
        places = places[min(bisect_left(places, max(curve[0].x for curve in seeds)), len(places) - 1) :]
    values = [[interpolate(curve, at) for curve in seeds] for at in places]
    return [Point(at, fmean(each), min(each), max(each)) for at, each in zip(places, values, strict=True)]
