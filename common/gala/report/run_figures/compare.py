"""Plots that compare several runs, with one line per run."""

from __future__ import annotations

import math
from collections.abc import Sequence

from gala.report.facts import evaluation_records
from gala.report.read import Run, get_number
from gala.report.render.canvas import Canvas, Plot, get_colour, get_line_style, get_swatch_class
from gala.report.run_figures.plots import (
    Quantity,
    build_curves,
    build_evaluation_curve,
    draw_aggregate_line,
    set_x_axis,
    set_y_axis,
)
from gala.report.series import add_curves, build_spread


def plot_quantity(
    runs: Sequence[Run], labels: Sequence[str], title: str, what: Quantity, x: str, caption: str
) -> Plot | None:
    """Plot a logged quantity as each run's mean or sum over its learners."""
    lines = [
        add_curves(build_curves(run, what, x)) if what.adds_up else build_spread(run.learners, x, *what.path)[0]
        for run in runs
    ]
    if not any(lines):
        return None
    figure = Canvas(what.axis + ", all learners" * what.adds_up)
    for i, line in enumerate(lines):
        draw_aggregate_line(figure.panels[0], line, what, get_colour(i), get_line_style(i))
    set_y_axis(figure.panels[0], what, lines)
    set_x_axis(figure, x, lines)
    return figure.to_plot(title, caption, _build_legend(labels))


def plot_evaluations(runs: Sequence[Run], labels: Sequence[str], mode: str) -> Plot | None:
    """Plot the mean evaluation score against steps, with one standard deviation over the episodes."""
    found = [evaluation_records(run)[mode] for run in runs]
    if not any(found):
        return None
    have_trainers = all(run.has_trainer for run in runs)
    figure = Canvas("score" if have_trainers else "mean raw return of an evaluation")
    for i, records in enumerate(found):
        if records:
            means = build_evaluation_curve(records)
            deviations = [get_number(record, "stdReturn") for record in records]
            figure.panels[0].errorbar(
                means.x, means.y, yerr=[0.0 if math.isnan(d) else abs(d) for d in deviations], color=get_colour(i),
                linewidth=1.8, linestyle=get_line_style(i), marker="o", markersize=4, elinewidth=0.8,
            )  # fmt: skip
    furthest = max(float(build_evaluation_curve(records).x.max()) for records in found if records) or 1.0
    figure.panels[0].set_xlim(-0.01 * furthest, 1.03 * furthest)
    figure.set_steps_axis()
    action = "the most likely action" if mode == "greedy" else "sampled actions"
    caption = f"Mean raw return with {action}. Bars: one standard deviation over the episodes. One seed per run."
    title = f"Evaluation, {mode}"
    if have_trainers:
        title, caption = "Evaluation", "Score of a learner's model from the trainer's evaluate(). One seed per run."
    return figure.to_plot(title, caption, _build_legend(labels))


def _build_legend(labels: Sequence[str]) -> tuple[tuple[str, str], ...]:
    return tuple((get_swatch_class(i), label) for i, label in enumerate(labels))
