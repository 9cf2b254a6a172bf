"""Throughput and hardware use against the number of learners on one machine.

Only learners with simulators count; A3C and IMPALA have one more rank, which holds the parameters.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Final

import numpy as np
from matplotlib.axes import Axes

from gala.algorithms import ALGORITHMS, UNKNOWN
from gala.report.experiment import Experiment, ReportedRun
from gala.report.hardware import HARDWARE_MEASURES, Measure
from gala.report.read import Run, get_number
from gala.report.render.canvas import DOTTED, Canvas, get_colour, get_line_style
from gala.report.render.formats import format_compact, format_count
from gala.report.render.section import FigureSection, Table, slugify
from gala.report.run_figures.plots import describe_frames
from gala.studies.figures.lines import (
    Line,
    build_legend,
    describe_omitted,
    describe_seeds_per,
    describe_shared_machine,
    group_lines,
    list_points,
)

WARM_UP: Final = 0.1
"""The fraction of a run's time that is ignored, because simulators and kernels are still starting."""


def draw_sections(experiment: Experiment) -> Iterator[FigureSection]:
    """Yield two plots per environment: steps per second with the speed-up, and hardware use."""
    for environment in experiment.environments:
        everything = group_lines(experiment, experiment.get_entries(environment), count_acting_ranks)
        measured = [(line, _measure_line(line)) for line in everything]
        if drawn := _select_lines(measured, [RATE]):
            omitted = describe_omitted(everything, [line for line, _ in drawn], "with too few records")
            yield _draw_throughput(experiment, environment, drawn, omitted)
        if drawn := _select_lines(measured, HARDWARE_MEASURES):
            omitted = describe_omitted(everything, [line for line, _ in drawn], "with too few measurements")
            yield _draw_hardware(experiment, environment, drawn, omitted)


def compute_steps_per_second(run: Run) -> float:
    """Return the run's total steps per wall-clock second after the warm-up; NaN if there are too few records.

    This uses the global step count. Summing the learners' rates would count a parameter server's steps twice.
    """
    points = np.array(_accumulate_steps(run))  # [K, 2]
    if len(points) < 3:
        return math.nan
    wall, steps = points.T
    start = wall[0] + WARM_UP * (wall[-1] - wall[0])
    # The run ends with its last step, even if a learner writes another record.
    passed = wall[np.searchsorted(steps, steps[-1])] - start
    # Interpolate: in a short run, the next record may be the last.
    made = steps[-1] - np.interp(start, wall, steps)
    return float(made / passed) if passed > 0 else math.nan


def _accumulate_steps(run: Run) -> list[tuple[float, float]]:
    """Return (wall-clock seconds, total steps so far) for each train record, including steps lost in a crash.

    A killed run continues counting from its last checkpoint. If a single learner restarts with a lower count while
    another still has the higher one, no steps are lost.
    """
    records = (
        (get_number(record, "time"), get_number(record, "wallSeconds"), get_number(record, "globalSteps"), one.rank)
        for one in run.learners
        for record in one.train
    )
    points = []
    latest: dict[int, float] = {}
    known = lost = 0.0
    for _, wall, steps, rank in sorted(record for record in records if not math.isnan(sum(record))):
        before, fell = known, steps < latest.get(rank, 0.0)
        latest[rank] = steps
        known = max(latest.values()) if fell else max(known, steps)
        lost += max(0.0, before - known)
        points.append((wall, known + lost))
    return points


RATE: Final = Measure("decisionsPerSecond", "Steps/s", "steps per second, all learners", compute_steps_per_second)

_Measurements = Mapping[str, float]
"""A run's measurements, by `Measure.key`."""


@dataclass(frozen=True, slots=True)
class _ThroughputPoint:
    """The runs of a line that have the same number of learners."""

    learners: int
    runs: tuple[_Measurements, ...]

    def get_values(self, use: Measure) -> list[float]:
        """Return the measured value of each run that has one."""
        return [run[use.key] for run in self.runs if use.key in run]


_LinePoints = Sequence[tuple[Line, list[_ThroughputPoint]]]


def count_acting_ranks(entry: ReportedRun) -> int:
    """Return the number of ranks that have simulators."""
    return ALGORITHMS.get(entry.algorithm, UNKNOWN).count_acting_ranks(entry.learners)


def _measure_line(line: Line) -> list[tuple[ReportedRun, _Measurements]]:
    """Return the runs that have enough records, with their measurements."""
    each = [(entry, _measure_run(entry.run)) for entry in line.entries if entry.run is not None]
    return [(entry, known) for entry, known in each if RATE.key in known]


def _measure_run(run: Run) -> _Measurements:
    return {use.key: value for use in (RATE, *HARDWARE_MEASURES) if not math.isnan(value := use.compute(run))}


def _select_lines(
    measured: Iterable[tuple[Line, Sequence[tuple[ReportedRun, _Measurements]]]], uses: Sequence[Measure]
) -> _LinePoints:
    """Return each line with its points, restricted to runs that have any of `uses`. Empty lines are dropped."""
    drawn = []
    for line, everything in measured:
        if runs := [(entry, known) for entry, known in everything if any(use.key in known for use in uses)]:
            drawn.append((line.restrict_to([entry for entry, _ in runs]), _group_by_learners(runs)))
    return drawn


def _group_by_learners(runs: Sequence[tuple[ReportedRun, _Measurements]]) -> list[_ThroughputPoint]:
    by_learners: defaultdict[int, list[_Measurements]] = defaultdict(list)
    for entry, known in runs:
        by_learners[count_acting_ranks(entry)].append(known)
    return [_ThroughputPoint(learners, tuple(found)) for learners, found in sorted(by_learners.items())]


def _draw_throughput(experiment: Experiment, environment: str, drawn: _LinePoints, omitted: str) -> FigureSection:
    figure = Canvas(RATE.axis, "ratio to the fewest learners", panel_height=150)
    rates, ratios = figure.panels
    _draw_measure(rates, RATE, drawn)
    ratios.axhline(1.0, **DOTTED)
    for line, points in drawn:
        x, y = [point.learners for point in points], [_compute_speedup(point, points) for point in points]
        ratios.plot(
            x, y, color=get_colour(line.index), linestyle=get_line_style(line.index), linewidth=2, marker="o", ms=4
        )
    ratios.set_ylim(bottom=0)
    entries = experiment.get_entries(environment)
    notes = (
        "Steps per second on one machine, after warm-up. Dots: single runs; line: their mean. Below: the ratio to the "
        "line's leftmost point.",
        describe_seeds_per("point", [len(point.runs) for _, points in drawn for point in points]),
        omitted,
        describe_frames(*(entry.run for entry in entries if entry.run is not None)),
        describe_shared_machine(entries),
    )
    return _build_section("Throughput", environment, figure, notes, drawn, [RATE], _build_table(drawn, omitted))


def _draw_hardware(experiment: Experiment, environment: str, drawn: _LinePoints, omitted: str) -> FigureSection:
    known = _find_measured_uses(drawn)
    figure = Canvas(*(use.axis for use in known), panel_height=130)
    for axes, use in zip(figure.panels, known, strict=True):
        _draw_measure(axes, use, drawn)
    missing = [use.name for use in HARDWARE_MEASURES if use not in known]
    notes = (
        "Processor cores used by the learners, and the machine's power including idle power. Dots: means of single "
        "runs; line: their mean.",
        describe_seeds_per("point", [len(point.runs) for _, points in drawn for point in points]),
        omitted,
        describe_shared_machine(experiment.get_entries(environment)),
        f"Not measured: {', '.join(missing)}." if missing else "",
    )
    return _build_section("Hardware use", environment, figure, notes, drawn, known)


def _build_section(
    what: str, environment: str, figure: Canvas, notes: Iterable[str], drawn: _LinePoints, uses: Sequence[Measure],
    table: Table | None = None,
) -> FigureSection:  # fmt: skip
    figure.set_log2_axis(
        sorted({point.learners for _, points in drawn for point in points}), "acting learners on the machine"
    )
    plot = figure.to_plot(
        f"{what} against learners, {environment}",
        " ".join(filter(None, notes)),
        build_legend([line for line, _ in drawn]),
    )
    numbers = list_points(
        drawn, lambda it: {"learners": it.learners, **{use.key: found for use in uses if (found := it.get_values(use))}}
    )
    name = f"{what.partition(' ')[0].lower()}-{slugify(environment)}"
    return FigureSection(name, plot, {"environment": environment, "lines": numbers}, table)


def _find_measured_uses(drawn: _LinePoints) -> list[Measure]:
    return [use for use in HARDWARE_MEASURES if any(point.get_values(use) for _, points in drawn for point in points)]


def _draw_measure(axes: Axes, use: Measure, drawn: _LinePoints) -> None:
    """Draw a dot for each run and a line through the means."""
    for line, points in drawn:
        known = [(point.learners, values) for point in points if (values := point.get_values(use))]
        dots = [(learners, value) for learners, values in known for value in values]
        axes.plot(
            *zip(*dots, strict=True), color=get_colour(line.index), linestyle="none", marker="o", markersize=4,
            markeredgewidth=0, alpha=0.45,
        )  # fmt: skip
        axes.plot(
            [learners for learners, _ in known], [fmean(values) for _, values in known],
            color=get_colour(line.index), linestyle=get_line_style(line.index), linewidth=2,
        )  # fmt: skip
    axes.set_ylim(bottom=0)


def _compute_speedup(point: _ThroughputPoint, points: Sequence[_ThroughputPoint]) -> float:
    return fmean(point.get_values(RATE)) / fmean(points[0].get_values(RATE))


def _build_table(drawn: _LinePoints, omitted: str) -> Table:
    known = _find_measured_uses(drawn)
    rows = tuple(
        (
            line.label,
            str(point.learners),
            str(len(point.runs)),
            format_count(fmean(point.get_values(RATE))),
            f"{_compute_speedup(point, points):.2f}",
            *(format_compact(fmean(point.get_values(use) or [math.nan])) for use in known),
        )
        for line, points in drawn
        for point in points
    )
    head = ("Throughput", "Learners", "Runs", RATE.name, "Ratio", *(use.name for use in known))
    return Table(head, rows, f"Means over runs. Ratio: to the same line's fewest learners. {omitted}".strip())
