"""Shared parts of the score figures: the final scores of a line, and interval plots with one row per line."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
from matplotlib.axes import Axes

from gala import scores
from gala.report.experiment import ReportedRun
from gala.report.facts import get_final_evaluation
from gala.report.read import get_number
from gala.report.render.canvas import GRID, get_colour
from gala.report.series import Array
from gala.studies.analysis.statistics import Estimate
from gala.studies.figures.lines import Line

MODES: Final = ("greedy", "sampled")

NO_SCORE: Final = "without a final score"
"""The caption's description of finished runs that a score figure omits."""

ROW_HEIGHT: Final = 20
"""The height of a row in pixels."""


@dataclass(frozen=True, slots=True)
class LineScores:
    """A line's final scores."""

    line: Line
    values: Mapping[tuple[str, str], Array]
    """(environment, mode) -> raw scores of its runs, [n]."""

    def get_raw(self, environment: str, mode: str = "greedy") -> Array:
        """Return the raw scores in one environment; empty if there are none."""
        return self.values.get((environment, mode), np.empty(0))

    def normalised(self, games: Sequence[str]) -> list[Array]:
        """Return the human-normalised greedy scores, one array per game."""
        return [
            np.array([scores.human_normalised(game, score) for score in self.get_raw(game)], dtype=float)
            for game in games
        ]


def collect_scores(line: Line) -> LineScores:
    """Collect the final scores of a line's runs. Runs without a final model are dropped from the line."""
    found: dict[tuple[str, str], list[float]] = {}
    kept: dict[str, ReportedRun] = {}
    for entry in line.entries:
        for mode in MODES:
            score = get_final_score(entry, mode)
            if not math.isnan(score):
                found.setdefault((entry.environment, mode), []).append(score)
                kept[entry.name] = entry
    return LineScores(line.restrict_to(list(kept.values())), {key: np.array(values) for key, values in found.items()})


def get_final_score(entry: ReportedRun, mode: str) -> float:
    """Return the final model's mean raw return; NaN if there is no final model."""
    if entry.run is None:
        return math.nan
    return get_number(get_final_evaluation(entry.run).get(mode, {}), "meanReturn")


def compute_panel_height(rows: int, row: int = ROW_HEIGHT) -> int:
    """Return the height in pixels of a panel with `rows` rows."""
    return max(row * rows + 10, 40)


def draw_interval_rows(
    axes: Axes, drawn: Sequence[Line], estimates: Sequence[Estimate], runs: Sequence[Array] = ()
) -> None:
    """Draw one row per line: the estimate, its interval and, behind them, the individual runs."""
    for row, (line, value) in enumerate(zip(drawn, estimates, strict=True)):
        colour = get_colour(line.index)
        if runs:
            axes.plot(
                runs[row], [row] * runs[row].size, color=colour, linestyle="none", marker="o", markersize=5,
                markeredgewidth=0, alpha=0.3,
            )  # fmt: skip
        if math.isfinite(value.low):
            axes.hlines(row, value.low, value.high, color=colour, linewidth=5, alpha=0.4)
        axes.plot([value.value] * 2, [row - 0.28, row + 0.28], color=colour, linewidth=2.4, solid_capstyle="butt")
    axes.set_ylim(len(drawn) - 0.4, -0.6)
    axes.set_yticks([])
    axes.grid(visible=False)
    axes.grid(axis="x", color=GRID, linewidth=0.8)
    axes.margins(x=0.06)
