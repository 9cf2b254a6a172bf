"""Return against steps, wall-clock and energy over seeds, as in figures 1b to 1g of the GALA paper."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

import numpy as np

from gala.report import metrics
from gala.report.energy import KILOJOULES, add_energy, describe_sources
from gala.report.experiment import ConvergenceThreshold, Experiment, ReportedRun
from gala.report.read import Run, get_number
from gala.report.render.canvas import DOTTED, Canvas, get_colour, get_line_style
from gala.report.render.formats import DASH, format_compact, format_interval, format_score, format_threshold
from gala.report.render.section import FigureSection, Table, slugify
from gala.report.run_figures.plots import RETURN, describe_frames, set_x_axis
from gala.report.series import EMPTY, Curve, build_mean_return, sample_step_function
from gala.studies.analysis.statistics import estimate_band, estimate_statistic, iqm
from gala.studies.figures.lines import (
    Line,
    build_legend,
    describe_omitted,
    describe_seeds,
    describe_shared_machine,
    describe_unfinished,
    group_lines,
)

GRID: Final = 120
"""Points per line; more would not be visible in a plot."""

FEW_SEEDS: Final = 3
"""Up to this many runs are also drawn individually, because a band over so few says little."""

MAX_NAMED: Final = 5
"""The largest number of runs that a caption names."""


@dataclass(frozen=True, slots=True)
class Axis:
    """An x axis for return curves."""

    name: str
    """The suffix of the figure's file name."""
    key: str
    """The key in the train records."""
    title: str
    unit: str
    """The key of the x values in summary.json."""
    meaning: str
    """The quantity's name in a caption."""
    lacking: str = "a return"
    """The data that a run without a curve is missing, for the caption."""


# "decisions" is the name of steps in file names and in summary.json, which are stable formats.
STEPS: Final = Axis("decisions", "globalSteps", "Return against steps", "decisions", "steps")
WALL_CLOCK: Final = Axis("wall-clock", "wallSeconds", "Return against wall-clock", "seconds", "wall-clock time")
ENERGY: Final = Axis("energy", KILOJOULES, "Return against energy", "kJ", "energy", lacking="an energy measurement")

AXES: Final = (STEPS, WALL_CLOCK, ENERGY)


def draw_sections(experiment: Experiment) -> Iterator[FigureSection]:
    """Yield three plots per environment: return against steps, wall-clock time and energy."""
    for environment in experiment.environments:
        drawn = [_build_curves(line) for line in group_lines(experiment, experiment.get_entries(environment))]
        for axis in AXES:
            section = _draw_section(experiment, environment, axis, drawn)
            if section is not None:
                yield section


def build_run_curve(entry: ReportedRun, x: str) -> Curve:
    """Return the run's mean return over `x`; empty if the run has not started."""
    return EMPTY if entry.run is None else build_mean_return(entry.run.learners, x)


def is_recorded_to_end(entry: ReportedRun, x: str) -> bool:
    """Return whether `x` is recorded with each learner's last return. An energy counter may fail earlier."""
    learners = entry.run.learners if entry.run is not None else ()
    returns = ([it for it in one.train if not math.isnan(get_number(it, metrics.RETURN))] for one in learners)
    return not any(math.isnan(get_number(record, x)) for each in returns for record in each[-1:])


def find_first_crossing(one: Curve, threshold: float) -> float:
    """Return the first x at which the curve reaches `threshold`; NaN if it never does."""
    above = np.flatnonzero(one.y >= threshold)
    return float(one.x[above[0]]) if above.size else math.nan


@dataclass(frozen=True, slots=True)
class _LineCurves:
    line: Line
    runs: tuple[tuple[ReportedRun, dict[str, Curve]], ...]

    def curves(self, axis: Axis) -> list[tuple[ReportedRun, Curve]]:
        return [(entry, found[axis.name]) for entry, found in self.runs if found[axis.name]]

    def line_on(self, axis: Axis) -> Line:
        """Return the line restricted to the runs that have a curve on `axis`."""
        return self.line.restrict_to([entry for entry, _ in self.curves(axis)])


def _build_curves(line: Line) -> _LineCurves:
    runs = []
    for entry in line.entries:
        measured = add_energy(entry)
        runs.append((measured, {axis.name: build_run_curve(measured, axis.key) for axis in AXES}))
    return _LineCurves(line, tuple(runs))


def _draw_section(
    experiment: Experiment, environment: str, axis: Axis, everything: Sequence[_LineCurves]
) -> FigureSection | None:
    drawn = [one for one in everything if one.curves(axis)]
    if not drawn:
        only_energy_is_missing = axis is ENERGY and any(one.curves(STEPS) for one in everything)
        return _draw_energy_placeholder(experiment, environment) if only_energy_is_missing else None
    figure = Canvas(RETURN.axis, panel_height=230)
    numbers = [_draw_line(figure, each, axis) for each in drawn]
    set_x_axis(figure, axis.key, [one for each in drawn for _, one in each.curves(axis)])
    shown = [one.line_on(axis) for one in drawn]
    omitted = describe_omitted([one.line for one in everything], shown, f"without {axis.lacking}")
    runs = f"{omitted} {describe_unfinished(shown)}".strip()
    caption = _build_caption(axis, experiment.get_entries(environment), shown, runs)
    threshold = experiment.thresholds.get(environment)
    if threshold is not None:
        figure.panels[0].axhline(threshold.value, **DOTTED)
        caption += f" Dotted: {format_threshold(threshold.value)}, the convergence threshold."
    title = _build_title(axis, environment)
    return FigureSection(
        _build_name(axis, environment),
        figure.to_plot(title, caption, build_legend([one.line for one in drawn])),
        {"environment": environment, "measured": True, "x": axis.unit, "lines": numbers},
        _build_table(drawn, threshold, runs) if axis is STEPS else None,
    )


def _draw_energy_placeholder(experiment: Experiment, environment: str) -> FigureSection:
    """Return a placeholder for the energy plot that says why energy was not measured."""
    title = _build_title(ENERGY, environment)
    figure = Canvas("return against energy", panel_height=90)
    figure.show_message("Energy was not measured for these runs.")
    caption = (
        f"No energy counter was readable. {describe_sources(_get_runs(experiment.get_entries(environment)))}".strip()
    )
    return FigureSection(_build_name(ENERGY, environment), figure.to_plot(title, caption), {"measured": False})


def _build_title(axis: Axis, environment: str) -> str:
    return f"{axis.title}, {environment}"


def _build_name(axis: Axis, environment: str) -> str:
    return f"curves-{slugify(environment)}-{axis.name}"


def _draw_line(figure: Canvas, drawn: _LineCurves, axis: Axis) -> dict[str, Any]:
    """Draw one line with its band and return its numbers for summary.json."""
    axes, line = figure.panels[0], drawn.line
    found = drawn.curves(axis)
    ends = max(float(one.x[-1]) for _, one in found)
    grid = np.linspace(0, ends, GRID)
    # An ended run keeps its last return while other runs continue, provided that its x is recorded to the end.
    values = np.stack(
        [
            sample_step_function(one, grid, ends if entry.has_ended and is_recorded_to_end(entry, axis.key) else 0.0)
            for entry, one in found
        ]
    )
    value, low, high = estimate_band(values)
    enough = np.isfinite(values).sum(axis=0) * 2 >= len(found)
    value, low, high = (np.where(enough, part, math.nan) for part in (value, low, high))
    colour = get_colour(line.index)
    if 1 < len(found) <= FEW_SEEDS:
        for row in values:
            axes.plot(grid, row, color=colour, linewidth=0.8, alpha=0.45)
    axes.fill_between(grid, low, high, color=colour, alpha=0.16, linewidth=0)
    axes.plot(grid, value, color=colour, linestyle=get_line_style(line.index), linewidth=2)
    return {
        "label": line.label,
        "algorithm": line.algorithm,
        "seeds": drawn.line_on(axis).seeds,
        "runs": len(found),
        axis.unit: grid.tolist(),
        "iqm": value.tolist(),
        "low": low.tolist(),
        "high": high.tolist(),
    }


def _build_caption(axis: Axis, entries: Sequence[ReportedRun], drawn: Sequence[Line], runs: str) -> str:
    parts = [
        "Training return: interquartile mean over seeds, with a 95 % bootstrap band.",
        describe_frames(*_get_runs(entries)) if axis is STEPS else "",
        describe_seeds(drawn),
        runs,
        "Thin lines: single runs." if any(1 < line.seeds <= FEW_SEEDS for line in drawn) else "",
        describe_sources(_get_runs(entries)) if axis is ENERGY else "",
        _describe_truncated(
            [entry for line in drawn for entry in line.entries if not is_recorded_to_end(entry, axis.key)], axis
        ),
        describe_shared_machine(entries) if axis is not STEPS else "",
    ]
    return " ".join(part for part in parts if part)


def _describe_truncated(entries: Sequence[ReportedRun], axis: Axis) -> str:
    """Return a note on the runs whose curves end early because x was not recorded to the end."""
    if not entries:
        return ""
    named = ", ".join(entry.name for entry in entries[:MAX_NAMED])
    more = f" and {len(entries) - MAX_NAMED} more" if len(entries) > MAX_NAMED else ""
    return f"Curves end early where {axis.meaning} could not be measured: {named}{more}."


def _build_table(drawn: Sequence[_LineCurves], threshold: ConvergenceThreshold | None, runs: str) -> Table:
    """Return the table of final training returns and of the steps, time and energy needed to reach the threshold.

    Args:
        runs: a note on the runs that are omitted or unfinished.
    """
    head = ["Training return", "Seeds", "At the end: IQM", "95 % interval"]
    if threshold is not None:
        at = format_threshold(threshold.value)
        head += [f"Reached {at}", "after steps", "after seconds", "after kJ"]
    rows = []
    for each in drawn:
        last = np.array([one.last for _, one in each.curves(STEPS)])
        end = estimate_statistic(iqm, [last])
        row = [
            each.line.label,
            str(each.line_on(STEPS).seeds),
            format_score(end.value),
            format_interval(end.low, end.high),
        ]
        if threshold is not None:
            steps, seconds, kilojoules = (
                [find_first_crossing(one, threshold.value) for _, one in each.curves(axis)] for axis in AXES
            )
            reached = sum(not math.isnan(value) for value in steps)
            row += [f"{reached} of {len(steps)}", *map(_format_median, (steps, seconds, kilojoules))]
        rows.append(tuple(row))
    note = "Raw returns, mean of the run's last 100 training episodes."
    if threshold is not None:
        note += " Steps, seconds and kJ: medians over the runs that reached the threshold."
    return Table(tuple(head), tuple(rows), f"{note} {runs}".strip())


def _get_runs(entries: Sequence[ReportedRun]) -> list[Run]:
    return [entry.run for entry in entries if entry.run is not None]


def _format_median(values: Sequence[float]) -> str:
    known = [value for value in values if not math.isnan(value)]
    return format_compact(float(np.median(known))) if known else DASH
