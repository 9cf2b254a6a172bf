"""The gradient correlation figure: a heat map of the cosines between learners' gradients for each algorithm."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.patches import Rectangle

from gala.algorithms import ALGORITHMS, UNKNOWN
from gala.report.experiment import Experiment
from gala.report.render.canvas import BAD, INK, MUTED, SERIES, Canvas
from gala.report.render.formats import DASH, format_interval
from gala.report.render.section import FigureSection, Table, slugify
from gala.studies.analysis import statistics
from gala.studies.analysis.correlation import Correlation, average_correlations, compute_correlation
from gala.studies.analysis.statistics import Estimate
from gala.studies.figures.lines import Line, describe_omitted, describe_seeds_per, group_lines, measure_runs
from gala.support.plural import format_plural

TITLE = "Correlation of gradients, {}"
NAME = "gradient-correlation-{}"
"""The template of a section's file name."""

MAX_NUMBERED = 10
"""With more learners the cells are too small for a number."""


@dataclass(frozen=True, slots=True)
class _LineCorrelation:
    line: Line
    """The line with only its measured runs."""
    everything: Line
    """The line with all its runs."""
    correlation: Correlation
    """The mean over seeds."""
    means: tuple[float, ...]
    """Each seed's mean over all pairs of learners."""

    @property
    def seeds(self) -> int:
        return len(self.means)

    def estimate(self) -> Estimate:
        """Return the mean of `means` with its bootstrap interval."""
        return statistics.estimate_statistic(statistics.mean, [np.asarray(self.means)])


def draw_sections(experiment: Experiment) -> Iterator[FigureSection]:
    """Yield one plot per environment and learner count, with a heat map for each line that recorded gradients.

    If all recordings are damaged, yield a placeholder that lists the errors.
    """
    for environment in experiment.environments:
        drawn: list[_LineCorrelation] = []
        problems: list[str] = []
        for line in group_lines(experiment, experiment.get_entries(environment)):
            found, damaged = measure_runs(line, compute_correlation)
            problems += damaged
            if found:
                ranks, _ = Counter(one.ranks for _, one in found).most_common(1)[0]
                found = [(entry, one) for entry, one in found if one.ranks == ranks]
                measured = line.restrict_to([entry for entry, _ in found])
                means = tuple(one.mean() for _, one in found)
                drawn.append(_LineCorrelation(measured, line, average_correlations([one for _, one in found]), means))
        if problems and not drawn:
            yield _draw_placeholder(environment, problems)
        sizes = dict.fromkeys(len(measured.correlation.ranks) for measured in drawn)
        for size in sizes:
            alike = [measured for measured in drawn if len(measured.correlation.ranks) == size]
            name = f"{environment}, {size} learners" if len(sizes) > 1 else environment
            yield _draw_section(name, alike, problems)


def _draw_section(environment: str, drawn: Sequence[_LineCorrelation], problems: Sequence[str]) -> FigureSection:
    title = TITLE.format(environment)
    names = [f"{one.line.label}, mean over {format_plural(one.correlation.snapshots, 'snapshot')}" for one in drawn]
    figure = Canvas(*names, panel_height=240)
    brightest = max(abs(value) for measured in drawn for _, _, value in _iter_pairs(measured.correlation)) or 1.0
    for axes, measured in zip(figure.panels, drawn, strict=True):
        _draw_heat_map(axes, measured.correlation, brightest)
    figure.label_x("rank")
    missing = describe_omitted([one.everything for one in drawn], [one.line for one in drawn], "without all gradients")
    caption = (
        "Mean cosine between two learners' gradients at the same update count. Framed: neighbours. Strongest shade: "
        f"{brightest:.2g}. {_describe_minibatches(drawn)}{describe_seeds_per('map', [one.seeds for one in drawn])} "
        f"{missing} {_describe_problems(problems)}"
    ).strip()
    rows = []
    for measured in drawn:
        one, all_pairs = measured.correlation, measured.estimate()
        means = (one.mean(neighbours=True), one.mean(neighbours=False))
        interval = format_interval(all_pairs.low, all_pairs.high, 3)
        row = (measured.line.label, str(measured.seeds), str(one.snapshots), _format_cosine(all_pairs.value), interval)
        rows.append((*row, *map(_format_cosine, means)))
    head = ("Gradient cosine", "Seeds", "Snapshots", "All pairs", "95 % interval", "Neighbours", "Others")
    return FigureSection(
        NAME.format(slugify(environment)),
        figure.to_plot(title, caption),
        _build_numbers(environment, drawn),
        Table(
            head,
            tuple(rows),
            "Means over pairs of learners, snapshots and seeds. The interval is a bootstrap over the seeds; with "
            "fewer than about ten it is too narrow.",
        ),
    )


def _describe_minibatches(drawn: Sequence[_LineCorrelation]) -> str:
    is_there = any(ALGORITHMS.get(measured.line.algorithm, UNKNOWN).update == "PPO" for measured in drawn)
    return "GALA-PPO: the last minibatch of an update. " if is_there else ""


def _draw_placeholder(environment: str, problems: Sequence[str]) -> FigureSection:
    title = TITLE.format(environment)
    figure = Canvas("cosine of gradients", panel_height=90)
    figure.show_message("No cosine can be computed.")
    caption = f"No run has readable gradients. {_describe_problems(problems)}"
    plot = figure.to_plot(title, caption)
    return FigureSection(NAME.format(slugify(environment)), plot, _build_numbers(environment, ()))


def _describe_problems(problems: Sequence[str]) -> str:
    return " ".join(f"Left out: {problem}." for problem in problems)


def _iter_pairs(one: Correlation) -> Iterator[tuple[int, int, float]]:
    count = len(one.ranks)
    return ((i, j, float(one.cosines[i, j])) for i in range(count) for j in range(count) if i != j)


def _draw_heat_map(axes: Axes, one: Correlation, brightest: float) -> None:
    count = len(one.ranks)
    for i, j, value in _iter_pairs(one):
        colour = SERIES[0] if value >= 0 else BAD
        axes.add_patch(Rectangle((j, i), 1, 1, facecolor=colour, alpha=0.85 * abs(value) / brightest, linewidth=0))
        if count <= MAX_NUMBERED:
            size = 10.5 if count <= 5 else 8
            axes.text(j + 0.5, i + 0.5, f"{value:.2f}", ha="center", va="center", color=INK, fontsize=size)
        pair = (min(one.ranks[i], one.ranks[j]), max(one.ranks[i], one.ranks[j]))
        if pair in one.neighbours:
            axes.add_patch(Rectangle((j + 0.04, i + 0.04), 0.92, 0.92, fill=False, edgecolor=INK, linewidth=1.2))
    for i in range(count):
        axes.add_patch(Rectangle((i, i), 1, 1, facecolor=MUTED, alpha=0.18, linewidth=0))
    axes.set_xlim(0, count)
    axes.set_ylim(count, 0)
    axes.grid(visible=False)
    centres = [i + 0.5 for i in range(count)]
    axes.set_xticks(centres, [str(rank) for rank in one.ranks])
    axes.set_yticks(centres, [str(rank) for rank in one.ranks])


def _format_cosine(value: float) -> str:
    return DASH if math.isnan(value) else f"{value:.3f}".replace("-", "−")


def _build_numbers(environment: str, drawn: Sequence[_LineCorrelation]) -> dict[str, Any]:
    return {
        "environment": environment,
        "lines": [
            {
                "label": measured.line.label,
                "algorithm": measured.line.algorithm,
                "seeds": measured.seeds,
                "snapshots": measured.correlation.snapshots,
                "updates": list(measured.correlation.versions),
                "cosines": measured.correlation.cosines.tolist(),
                "mean": measured.correlation.mean(),
                "meanBySeed": list(measured.means),
                "meanOfNeighbours": measured.correlation.mean(neighbours=True),
                "meanOfOthers": measured.correlation.mean(neighbours=False),
            }
            for measured in drawn
        ],
    }
