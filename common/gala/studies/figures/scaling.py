"""Steps per learner to reach a return, against the number of learners.

With a core or GPU for each learner, steps per learner are proportional to wall-clock time. Unlike time, they can be
measured on a machine that the learners share.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from gala.formats.worker_status import RECENT_EPISODES
from gala.report.experiment import Experiment, ReportedRun
from gala.report.metrics import RETURN
from gala.report.read import LearnerRecords
from gala.report.render.canvas import DOTTED, Canvas, get_colour, get_line_style
from gala.report.render.formats import format_compact, format_threshold
from gala.report.render.section import FigureSection, Table, slugify
from gala.report.series import EMPTY, Curve, build_curve
from gala.studies.figures.lines import Line, build_legend, describe_seeds_per, group_lines, list_points, tabulate
from gala.studies.figures.throughput import count_acting_ranks
from gala.support.plural import format_plural


@dataclass(frozen=True, slots=True)
class _ScalingPoint:
    learners: int
    steps: tuple[float, ...]
    """Each ended run's steps per learner to the threshold; infinite if it did not get there."""

    @property
    def reached(self) -> list[float]:
        return [steps for steps in self.steps if steps < math.inf]

    @property
    def median(self) -> float:
        """The median over all runs; NaN unless more than half of them reached the threshold."""
        median = float(np.median(self.steps))
        return median if median < math.inf else math.nan


_LinePoints = Sequence[tuple[Line, list[_ScalingPoint]]]


def draw_sections(experiment: Experiment) -> Iterator[FigureSection]:
    """Yield one plot per environment that has a threshold and at least one ended run."""
    for environment in experiment.environments:
        if (threshold := experiment.thresholds.get(environment)) is None:
            continue
        entries = experiment.get_entries(environment)
        lines = group_lines(experiment, entries, count_acting_ranks)
        drawn = [(line, points) for line in lines if (points := _measure_line(line, threshold.value))]
        if not drawn:
            continue
        places = sorted({point.learners for _, points in drawn for point in points})
        title = f"Steps per learner to a return of {format_threshold(threshold.value)}, {environment}"
        legend = build_legend([line for line, _ in drawn])
        yield FigureSection(
            name=f"scaling-{slugify(environment)}",
            plot=_draw_figure(drawn, places).to_plot(title, _build_caption(entries, drawn), legend),
            numbers=_build_numbers(environment, threshold.value, drawn),
            table=_build_table(drawn, places),
        )


def compute_steps_to_threshold(entry: ReportedRun, threshold: float) -> float:
    """Return the steps per acting learner at which the run's training return first reached `threshold`.

    The return is the mean over the learners, interpolated between records. Infinite if it never reached the threshold.
    """
    acting = max(1, count_acting_ranks(entry))
    window = max(1, round(RECENT_EPISODES / acting))
    learners = entry.run.learners if entry.run is not None else ()
    curves = [one for learner in learners if (one := _build_centred_curve(learner, window))]
    if not curves:
        return math.inf
    x = np.unique(np.concatenate([one.x for one in curves]))
    y = np.mean([np.interp(x, one.x, one.y) for one in curves], axis=0)
    above = np.flatnonzero(y >= threshold)
    if not above.size:
        return math.inf
    around = slice(max(0, above[0] - 1), above[0] + 1)
    return float(np.interp(threshold, y[around], x[around])) / acting


def _build_centred_curve(learner: LearnerRecords, window: int) -> Curve:
    """Return a learner's training return, each value placed at the global steps of its `window` episodes' middle.

    A mean of past episodes lags by the same total steps in a run of any size. Per learner, that would delay small runs
    more than large ones, and show a speed-up where there is none.
    """
    returns, episodes = (
        build_curve(learner, "globalSteps", RETURN).known,
        build_curve(learner, "globalSteps", "episodes"),
    )
    if not (returns and episodes):
        return EMPTY
    counts = episodes.known
    ended = np.interp(returns.x, counts.x, counts.y)
    middle = ended - np.minimum(window, ended) / 2
    return Curve(np.interp(middle, np.append(0, np.maximum.accumulate(counts.y)), np.append(0, counts.x)), returns.y)


def _measure_line(line: Line, threshold: float) -> list[_ScalingPoint]:
    """Return one point per number of acting learners that has an ended run."""
    found: defaultdict[int, list[float]] = defaultdict(list)
    for entry in line.entries:
        if entry.has_ended and count_acting_ranks(entry) > 0:
            found[count_acting_ranks(entry)].append(compute_steps_to_threshold(entry, threshold))
    return [_ScalingPoint(learners, tuple(steps)) for learners, steps in sorted(found.items())]


def _draw_figure(drawn: _LinePoints, places: Sequence[int]) -> Canvas:
    figure = Canvas("steps per learner", panel_height=230)
    axes = figure.panels[0]
    for i, (line, points) in enumerate(drawn):
        # Offset the lines so that their runs do not overlap. The axis is logarithmic.
        shift, colour = 2 ** (0.05 * (i - (len(drawn) - 1) / 2)), get_colour(line.index)
        for point in points:
            x = [point.learners * shift] * len(point.reached)
            axes.plot(x, point.reached, color=colour, linestyle="none", marker="o", markersize=3, alpha=0.45)
        axes.plot(
            [point.learners * shift for point in points], [point.median for point in points],
            color=colour, linestyle=get_line_style(line.index), linewidth=1.8, marker="o", markersize=4.5,
        )  # fmt: skip
    if (first := _find_reference(drawn)) is not None:
        ideal = np.geomspace(first.learners, places[-1])
        axes.plot(ideal, first.median * first.learners / ideal, **DOTTED)
    axes.set_ylim(bottom=0)
    figure.set_log2_axis(places, "learners")
    return figure


def _find_reference(drawn: _LinePoints) -> _ScalingPoint | None:
    """Return the first line's point of the fewest learners that has a median."""
    return next((point for point in drawn[0][1] if not math.isnan(point.median)), None)


def _build_caption(entries: Sequence[ReportedRun], drawn: _LinePoints) -> str:
    points = [point for _, each in drawn for point in each]
    missed = sum(len(point.steps) - len(point.reached) for point in points)
    waiting = sum(not entry.has_ended for entry in entries)
    parts = (
        "Lines: medians over seeds; lower is better. Small dots: single runs.",
        "Dotted: a speed-up in proportion to the learners." if _find_reference(drawn) is not None else "",
        describe_seeds_per("point", [len(point.steps) for point in points]),
        f"{format_plural(missed, 'run')} ended below the threshold; a median needs more than half of its runs above."
        if missed
        else "",
        f"Without {waiting} of {format_plural(len(entries), 'run')}, not yet ended." if waiting else "",
    )
    return " ".join(part for part in parts if part)


def _build_numbers(environment: str, threshold: float, drawn: _LinePoints) -> dict[str, Any]:
    def numbers(point: _ScalingPoint) -> dict[str, Any]:
        return {"learners": point.learners, "stepsPerLearner": point.steps, "median": point.median}

    return {"environment": environment, "threshold": threshold, "lines": list_points(drawn, numbers)}


def _build_table(drawn: _LinePoints, places: Sequence[int]) -> Table:
    rows = (tabulate(line, {it.learners: _format_cell(it) for it in points}, places) for line, points in drawn)
    head = ("Steps per learner", *(format_plural(place, "learner") for place in places))
    note = "Median over seeds (lowest to highest). The return is the centred mean of the run's 100 training episodes."
    return Table(head, tuple(rows), note)


def _format_cell(point: _ScalingPoint) -> str:
    reached, median = point.reached, format_compact(point.median)
    if len(reached) < len(point.steps):
        return f"{median} ({len(reached)} of {len(point.steps)} reached it)"
    return (
        f"{median} ({format_compact(min(reached))} to {format_compact(max(reached))})" if len(reached) > 1 else median
    )
