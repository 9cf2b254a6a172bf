"""The share of convergent runs against the number of simulators, as in figure 1a of the GALA paper."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from gala.report.experiment import ConvergenceThreshold, Experiment, ReportedRun
from gala.report.render.canvas import Canvas, get_colour, get_line_style
from gala.report.render.formats import THIN, format_threshold
from gala.report.render.section import FigureSection, Table, slugify
from gala.report.series import build_mean_return
from gala.studies.analysis.statistics import Estimate, estimate_proportion
from gala.studies.figures.lines import Line, build_legend, describe_seeds_per, group_lines, list_points, tabulate
from gala.studies.figures.score_plots import get_final_score
from gala.support.plural import format_plural


def draw_sections(experiment: Experiment) -> Iterator[FigureSection]:
    """Yield one plot per environment that has a threshold and at least one ended run."""
    for environment in experiment.environments:
        threshold = experiment.thresholds.get(environment)
        if threshold is not None:
            yield from _draw_section(experiment, environment, threshold)


def has_converged(entry: ReportedRun, threshold: ConvergenceThreshold) -> bool | None:
    """Return whether a run reached the threshold; None if it has not ended."""
    if not entry.has_ended:
        return None
    # A failed run never counts as convergent, whatever return it had reached.
    return entry.state == "finished" and get_final_return(entry, threshold.measure) >= threshold.value


def get_final_return(entry: ReportedRun, measure: str) -> float:
    """Return the final model's greedy return or the last training return, by `measure`; NaN if unknown."""
    if entry.run is None:
        return math.nan
    if measure == "greedy":
        return get_final_score(entry, "greedy")
    return build_mean_return(entry.run.learners, "globalSteps").at_end


def _draw_section(experiment: Experiment, environment: str, threshold: ConvergenceThreshold) -> Iterator[FigureSection]:
    entries = experiment.get_entries(environment)
    drawn: list[tuple[Line, list[_ConvergencePoint]]] = []
    for line in group_lines(experiment, entries, lambda entry: entry.total_simulators):
        points = _count_convergent(line, threshold)
        if points:
            drawn.append((line, points))
    if not drawn:
        return
    places = sorted({point.simulators for _, points in drawn for point in points})
    title = f"Convergent runs against simulators, {environment}"
    caption = _build_caption(entries, threshold, drawn)
    yield FigureSection(
        name=f"convergence-{slugify(environment)}",
        plot=_draw_figure(drawn, places).to_plot(title, caption, build_legend([line for line, _ in drawn])),
        numbers=_build_numbers(environment, threshold, drawn),
        table=_build_table(drawn, places),
    )


@dataclass(frozen=True, slots=True)
class _ConvergencePoint:
    simulators: int
    runs: int
    converged: int
    failed: int

    @property
    def share(self) -> Estimate:
        return estimate_proportion(self.converged, self.runs)


def _count_convergent(line: Line, threshold: ConvergenceThreshold) -> list[_ConvergencePoint]:
    """Return one point per simulator count that has an ended run."""
    outcomes: defaultdict[int, list[tuple[ReportedRun, bool]]] = defaultdict(list)
    for entry in line.entries:
        reached = has_converged(entry, threshold)
        if reached is not None and entry.total_simulators > 0:
            outcomes[entry.total_simulators].append((entry, reached))
    return [
        _ConvergencePoint(
            simulators,
            runs=len(found),
            converged=sum(reached for _, reached in found),
            failed=sum(entry.state == "failed" for entry, _ in found),
        )
        for simulators, found in sorted(outcomes.items())
    ]


def _draw_figure(drawn: Sequence[tuple[Line, list[_ConvergencePoint]]], places: Sequence[int]) -> Canvas:
    figure = Canvas("share of convergent runs, %")
    axes = figure.panels[0]
    for i, (line, points) in enumerate(drawn):
        # Offset the lines so that equal intervals do not overlap. The axis is logarithmic.
        shift = 2 ** (0.07 * (i - (len(drawn) - 1) / 2))
        x = [point.simulators * shift for point in points]
        y = [100 * point.share.value for point in points]
        errors = (
            [100 * (point.share.value - point.share.low) for point in points],
            [100 * (point.share.high - point.share.value) for point in points],
        )
        axes.errorbar(
            x, y, yerr=errors, color=get_colour(line.index), linestyle=get_line_style(line.index),
            linewidth=1.8, marker="o", markersize=4.5, elinewidth=1, capsize=2.5,
        )  # fmt: skip
    axes.set_ylim(-4, 104)
    figure.set_log2_axis(places, "total simulators")
    return figure


def _build_caption(
    entries: Sequence[ReportedRun],
    threshold: ConvergenceThreshold,
    drawn: Sequence[tuple[Line, list[_ConvergencePoint]]],
) -> str:
    measured = "final greedy return" if threshold.measure == "greedy" else "return over the last 100 training episodes"
    caption = (
        f"Share of ended runs whose {measured} is at least {format_threshold(threshold.value)}, with 95 % Wilson "
        f"intervals. {describe_seeds_per('point', [point.runs for _, points in drawn for point in points])}"
    )
    failed = sum(point.failed for _, points in drawn for point in points)
    if failed:
        caption += f" {format_plural(failed, 'failed run')} {'counts' if failed == 1 else 'count'} as not convergent."
    waiting = sum(not entry.has_ended for entry in entries)
    if waiting:
        have, do = ("has", "does") if waiting == 1 else ("have", "do")
        caption += f" {waiting} of {format_plural(len(entries), 'run')} {have} not ended and {do} not count yet."
    return caption


def _build_numbers(
    environment: str, threshold: ConvergenceThreshold, drawn: Sequence[tuple[Line, list[_ConvergencePoint]]]
) -> dict[str, Any]:
    return {
        "environment": environment,
        "threshold": {"return": threshold.value, "measure": threshold.measure},
        "lines": list_points(
            drawn, lambda it: {**asdict(it), "share": it.share.value, "low": it.share.low, "high": it.share.high}
        ),
    }


def _build_table(drawn: Sequence[tuple[Line, list[_ConvergencePoint]]], places: Sequence[int]) -> Table:
    rows = (tabulate(line, {it.simulators: _format_cell(it) for it in points}, places) for line, points in drawn)
    head = ("Convergent runs", *(f"{place} simulators" for place in places))
    return Table(head, tuple(rows), "Convergent runs out of ended runs, with the 95 % Wilson interval.")


def _format_cell(point: _ConvergencePoint) -> str:
    share = point.share
    return f"{point.converged} of {point.runs} ({100 * share.low:.0f}–{100 * share.high:.0f}{THIN}%)"
