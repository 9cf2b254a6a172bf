"""The plots of GALA-MB's model of the simulator: its errors, and the gain that it predicts beside the real one."""

from __future__ import annotations

import math

from gala.report.facts import evaluation_records, get_comparison
from gala.report.read import Run, get_number
from gala.report.render.canvas import MUTED, Canvas, Plot, get_colour
from gala.report.run_figures import plots
from gala.report.series import build_spread

ERRORS = (plots.Quantity(("stateError",), "error of states"), plots.Quantity(("rewardError",), "error of rewards"))


def plot_errors(run: Run) -> Plot | None:
    """Plot the errors on held-out steps."""
    caption = (
        "Errors of one step, on steps that the model has not learned from: 0 is exact, and 1 is no better than "
        "untrained. A simulator's own noise counts too."
    )
    return plots.plot_learners(run, "Errors of the learned model", ERRORS, "globalSteps", caption)


def plot_gain(run: Run) -> Plot | None:
    """Plot the predicted gain over the controller and, once the controller has a score, that of the evaluations."""
    if not (predicted := build_spread(run.learners, "globalSteps", "predictedGain")[0]):
        return None
    figure, legend = Canvas("return minus the controller's"), [("series-0", "predicted")]
    axes, curves = figure.panels[0], [predicted]
    axes.axhline(0, color=MUTED, linewidth=1)
    axes.plot(predicted.x, predicted.y, color=get_colour(0), linewidth=2)
    if not math.isnan(controller := get_number(get_comparison(run), "meanReturn")):
        real = plots.build_evaluation_curve(evaluation_records(run)["greedy"])
        axes.plot(real.x, real.y - controller, color=get_colour(1), linestyle="none", marker="o", markersize=5)
        legend.append(("series-1", "real"))
        curves.append(real)
    plots.set_x_axis(figure, "globalSteps", curves)
    caption = (
        "Predicted: the imagined gain of correcting one step, times an episode's steps; the learners' mean. "
        "Real: the greedy evaluations less the controller's final score. Only the last has the controller's episodes."
    )
    return figure.to_plot("Predicted and real gain", caption, tuple(legend))
