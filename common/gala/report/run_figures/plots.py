"""The plots of a single run. Each plot function returns None if there is nothing to draw yet.

Only static text and numbers are drawn. User-chosen names stay in the HTML, where they are escaped.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.ticker import NullLocator

from gala.algorithms import A3C, IMPALA
from gala.formats.worker_status import INFO, LATEST_RETURN, SUCCESS_RATE
from gala.report.disagreement_bound import DisagreementBound
from gala.report.facts import evaluation_records, get_frames_per_step, get_info_keys
from gala.report.read import Record, Run, get_integer, get_number, get_numbers
from gala.report.render.canvas import BAD, INK, MUTED, SERIES, Canvas, Plot, get_colour
from gala.report.render.formats import format_compact
from gala.report.run_figures import ring
from gala.report.series import (
    EMPTY,
    Array,
    Curve,
    add_curves,
    build_curve,
    build_spread,
    smooth_curve,
)
from gala.support.plural import format_plural
from gala.support.safe_json import mapping, text

MAX_THIN_LINES = 32
"""With more learners, only every k-th gets a line. The mean and the band always cover all learners."""
MAX_DOTTED_EVALUATIONS = 200
"""With more evaluations, only every k-th shows its episodes. The line covers all."""
NOISY_POINTS, SMOOTH_POINTS = 80, 300
"""The points of a long curve. One whose values are means already gets about one per pixel."""

MAX_MEASURES = 12
"""The largest number of custom trainer metrics that are plotted; metrics.jsonl has all of them."""


@dataclass(frozen=True, slots=True)
class Quantity:
    """A quantity in the learners' train records."""

    path: tuple[str, ...]
    axis: str
    """The y axis label, with its unit."""
    log: bool = False
    noisy: bool = True
    """Whether values are of single updates. If so, lines are smoothed, while the band keeps the extremes."""
    adds_up: bool = False
    """Whether a run's value is the sum over its learners instead of the mean."""


RETURN = Quantity((LATEST_RETURN,), "training return", noisy=False)
THROUGHPUT = Quantity(("stepsPerSecond",), "steps per second", adds_up=True)
DISAGREEMENT = Quantity(("gossip", "disagreement"), "‖x − m‖, logarithmic", log=True)
RELATIVE_DISAGREEMENT = Quantity(("gossip", "relativeDisagreement"), "‖x − m‖ / ‖x‖, logarithmic", log=True)
STALENESS_UPDATES = Quantity(("gossip", "stalenessUpdates"), "staleness, updates")
STALENESS_MAX = Quantity(("gossip", "stalenessMaxUpdates"), "largest, updates")
STALENESS_SECONDS = Quantity(("gossip", "stalenessSeconds"), "staleness, seconds")
POLICY_LOSS = Quantity(("policyLoss",), "policy loss")
VALUE_LOSS = Quantity(("valueLoss",), "value loss")
ENTROPY = Quantity(("entropy",), "policy entropy, nats")
GRADIENT_NORM = Quantity(("gradientNorm",), "gradient norm")
PPO_STEPS = (
    Quantity(("approxKl",), "approximate KL"),
    Quantity(("updateKl",), "KL with momentum"),
    Quantity(("clipFraction",), "clip fraction"),
)
PPO_FIT = (Quantity(("explainedVariance",), "explained variance"), Quantity(("actionStd",), "action noise"))


def plot_ppo(run: Run) -> Iterator[Plot | None]:
    """Plot those of PPO's diagnostics that the run has recorded."""
    for title, quantities, caption in (
        (
            "Size of PPO's updates",
            PPO_STEPS,
            "The KL divergence from the acting policy, and the share of probability ratios outside the clip range.",
        ),
        (
            "Critic and exploration",
            PPO_FIT,
            "Explained variance is 1 for a perfect critic and 0 for a constant one. The action noise is the mean"
            " standard deviation of continuous actions, whose bounds count as −1 and 1.",
        ),
    ):
        recorded = [q for q in quantities if any(build_curve(one, "globalSteps", *q.path) for one in run.learners)]
        if recorded:
            yield plot_learners(run, title, recorded, "globalSteps", caption)


def plot_learners(
    run: Run, title: str, quantities: Sequence[Quantity], x: str, caption: str, bound: Curve = EMPTY
) -> Plot | None:
    """Plot a panel per recorded quantity: a thin line per learner, and a thick sum, or a mean and the range's band.

    The caption gets an explanation of these lines. `bound` is that of the epsilon-ball.
    """
    drawn = [build_curves(run, quantity, x) for quantity in quantities]
    if not (reporting := {i for curves in drawn for i, one in enumerate(curves) if one}):
        return None
    panels = [(quantity, curves) for quantity, curves in zip(quantities, drawn, strict=True) if any(curves)]
    figure = Canvas(*(quantity.axis for quantity, _ in panels), panel_height=190 if len(panels) == 1 else 105)
    for axes, (quantity, curves) in zip(figure.panels, panels, strict=True):
        draw_learner_lines(axes, quantity, curves)
        if sum(map(bool, curves)) > 1:
            _draw_together(axes, run, quantity, x, curves)
        if bound:
            axes.plot(bound.x, bound.y, color=BAD, linewidth=1.6, linestyle=(0, (5, 3)))
        set_y_axis(axes, quantity, [*curves, bound])
    set_x_axis(figure, x, [one for curves in drawn for one in curves])
    legend = _build_legend(run, "all together" if quantities[0].adds_up else "mean", reporting)
    caption = f"{caption} {_describe_lines(len(reporting), quantities[0])} {describe_frames(run)}"
    return figure.to_plot(title, caption, (*legend, ("bound", "ε-ball bound")) if bound else legend)


def build_curves(run: Run, quantity: Quantity, x: str) -> list[Curve]:
    """Return each learner's curve. A central rank has no simulators, and so no part in a sum."""
    omitted = 0 if quantity.adds_up and run.centre is not None else None
    curves = [EMPTY if one.rank == omitted else build_curve(one, x, *quantity.path) for one in run.learners]
    return list(map(_mask_non_positive, curves)) if quantity.log else curves


def plot_disagreement(run: Run, bound: DisagreementBound | None) -> Plot | None:
    """Plot each learner's distance from its neighbours' messages, with the epsilon-ball bound."""
    limit = _mask_non_positive(bound.bound) if bound else EMPTY
    caption = "Distance of parameters x from neighbours' messages m."
    caption += f" {_describe_bound(bound)}" if bound and limit else ""
    return plot_learners(run, "Disagreement and the ε-ball", [DISAGREEMENT], "wallSeconds", caption, limit)


def _describe_bound(bound: DisagreementBound) -> str:
    period = "" if bound.period == 1 else f", period {bound.period}"
    every = "" if bound.every_updates == 1 else f", every {bound.every_updates} updates"
    return f"Dashed: bound for synchronous mixing only (n = {bound.num_learners}, β = {bound.beta:.3f}{period}{every})."


def plot_staleness(run: Run) -> Plot | None:
    """Plot the age of received data when it was used; None if the run has no gossip and no staleness."""
    title, what = _STALENESS.get(
        run.algorithm,
        (
            "Staleness",
            "Age of the neighbours' parameters when mixed: local updates since they arrived and, below, seconds since "
            "they were sent.",
        ),
    )
    quantities = [STALENESS_UPDATES, STALENESS_SECONDS]
    curves = [build_curve(learner, "wallSeconds", *STALENESS_UPDATES.path) for learner in run.learners]
    if not run.gossips and not any((one.y > 0).any() for one in curves):
        return None
    if run.algorithm == IMPALA:
        quantities.insert(1, STALENESS_MAX)
    return plot_learners(run, title, quantities, "wallSeconds", what)


_STALENESS = {
    A3C: (
        "Staleness of gradients",
        "Server updates between sending parameters and applying the resulting gradient; below, the seconds that "
        "gradients waited at the server.",
    ),
    IMPALA: (
        "Policy lag",
        "Learner updates between a rollout's policy and its use in training (mean and largest); below, the seconds "
        "that rollouts waited at the learner.",
    ),
}


def plot_evaluations(run: Run) -> Plot | None:
    """Plot greedy and sampled evaluation scores against steps: a dot per episode and a line through the means."""
    records = evaluation_records(run)
    if not any(records.values()):
        return None
    figure = Canvas("score" if run.has_trainer else "raw return of an evaluation episode")
    axes = figure.panels[0]
    legend: list[tuple[str, str]] = []
    for mode, series, marker in (("greedy", 0, "o"), ("sampled", 1, "s")):
        found = records[mode]
        if not found:
            continue
        legend.append((f"series-{series}", f"{mode}, mean"))
        stride = math.ceil(len(found) / MAX_DOTTED_EVALUATIONS)
        for record in found[::-stride]:  # from the last one
            _draw_episode_dots(axes, record, get_colour(series))
        means = build_evaluation_curve(found)
        style: dict[str, Any] = {"marker": marker, "markersize": 4.5} if stride == 1 else {}
        axes.plot(means.x, means.y, color=get_colour(series), linewidth=2, **style)
    # Start the axis at 0, so that a single evaluation does not get a tiny range.
    furthest = max(float(build_evaluation_curve(found).x.max()) for found in records.values() if found)
    furthest = max(float(run.global_steps), furthest, 1.0)
    axes.set_xlim(-0.01 * furthest, 1.03 * furthest)
    figure.set_steps_axis()
    if run.has_trainer:
        caption = (
            "Score of one learner's model from the trainer's evaluate(). The last point of a finished run is the final "
            "model, the average of all learners."
        )
        return figure.to_plot("Evaluation", caption)
    counts = {count for found in records.values() for record in found if (count := get_integer(record, "episodes"))}
    episodes = " to ".join(str(count) for count in sorted({min(counts), max(counts)})) if counts else "some"
    caption = (
        f"Raw returns of one learner's policy, {episodes} episodes per evaluation; dots: single episodes. The last "
        f"point of a finished run is the final model, the average of all learners. {describe_frames(run)}"
    )
    return figure.to_plot("Evaluation", caption, tuple(legend))


def find_trainer_metrics(*runs: Run) -> dict[str, Quantity]:
    """Return the metrics that the runs' custom trainers report, by name."""
    last = [record for run in runs for learner in run.learners for record in learner.train[-1:]]
    notes = sorted({name for record in last for name in mapping(record, "measures")})
    return {name: Quantity(("measures", name), "value") for name in notes[:MAX_MEASURES]}


def plot_trainer_metrics(run: Run) -> Iterator[Plot | None]:
    """Yield one plot per custom trainer metric."""
    for name, what in find_trainer_metrics(run).items():
        caption = "Reported by the trainer's last update() before each record."
        yield plot_learners(run, name, [what], "globalSteps", caption)


def plot_episode_values(run: Run) -> Iterator[Plot | None]:
    """Yield the plots of the success rate and of each `info` value in training."""
    success = Quantity((SUCCESS_RATE,), "share of episodes with is_success", noisy=False)
    values = [(key, Quantity((INFO, key), "mean", noisy=False)) for key in get_info_keys(run)]
    for name, what in (("Success rate", success), *values):
        caption = "From info at the end of each learner's latest training episodes."
        yield plot_learners(run, name, [what], "globalSteps", caption)


def plot_topology(run: Run) -> Plot | None:
    """Plot the learners and their edges as last reported."""
    drawing = ring.draw_topology(run)
    if drawing is None or (not run.gossips and not any(edge.sender_state for edge in ring.collect_edges(run))):
        return None
    states = {edge.css_class for edge in ring.collect_edges(run)}
    names = {"live": "live", "healed": "live, around a gap", "done": "ended", "gone": "gone", "unknown": "not opened"}
    legend = tuple((f"edge-{state}", name) for state, name in names.items() if state in states)
    labels_note = (
        "labels count messages and bytes. A dashed circle is a learner that has been silent for over a minute."
    )
    if not run.gossips:
        roles = f"Rank 0, the {run.centre}, has no simulators. " if run.centre else "All ranks are equal. "
        caption = f"{run.algorithm} on {format_plural(run.num_learners, 'rank')}, as last reported. {roles}"
        caption += f"An arrow is a stream of parameters, gradients or rollouts; {labels_note}"
        return Plot("Connections", drawing, caption, legend)
    kind = text(run.spec, "topology", "type") or "Ring"
    caption = (
        f"{kind} of {run.num_learners} learners, as last reported. An arrow is a stream of parameters; {labels_note}"
    )
    return Plot("The ring" if kind == "Ring" else "The topology", drawing, caption, legend)


def _build_legend(run: Run, centre: str, reporting: Collection[int]) -> tuple[tuple[str, str], ...]:
    """Return the legend entries of the thick line, and of the learners with the indices `reporting`."""
    if len(run.learners) > len(SERIES):
        return (("thin", "a learner"), ("thick", centre))
    each = tuple(
        (f"series-{i}", f"{_name_rank(run, learner.rank)} {learner.rank}")
        for i, learner in enumerate(run.learners)
        if i in reporting
    )
    return (*each, ("thick", centre)) if len(each) > 1 else each


def _name_rank(run: Run, rank: int) -> str:
    """Return a rank's name in a legend: "server" or "actor" in centralised algorithms, otherwise "learner"."""
    return run.role(rank) if run.centre is not None and run.role(rank) in ("server", "actor") else "learner"


def _describe_lines(count: int, quantity: Quantity) -> str:
    """Return the caption's explanation of the lines of `count` learners."""
    if count == 1:
        return "One learner. Smoothed if long." if quantity.noisy else "One learner."
    some = f" ({math.ceil(count / _compute_stride(count))} of them drawn)" if _compute_stride(count) > 1 else ""
    thick = "the sum over the active learners" if quantity.adds_up else "mean; band: range"
    return f"Thin: each of {count} learners{some}{', smoothed if long' if quantity.noisy else ''}; thick: {thick}."


def describe_frames(*runs: Run) -> str:
    """Return a sentence with the frames per step; "" if the runs have no frames or differ in them."""
    skips = {get_frames_per_step(run) for run in runs}
    return f"1 step = {skip} frames." if len(skips) == 1 and (skip := skips.pop()) else ""


def draw_learner_lines(axes: Axes, quantity: Quantity, curves: Sequence[Curve]) -> None:
    """Draw a line per learner, in distinct colours if there are enough."""
    many, alone = len(curves) > len(SERIES), len(curves) == 1
    for i in range(0, len(curves), _compute_stride(len(curves))):
        drawn = smooth_curve(curves[i], NOISY_POINTS if quantity.noisy else SMOOTH_POINTS)
        style: dict[str, Any] = {"linewidth": 1.8} if alone else {"linewidth": 1.0, "alpha": 0.4 if many else 0.85}
        axes.plot(
            drawn.x,
            drawn.y,
            color=MUTED if many else get_colour(i),
            marker=_choose_marker(drawn),
            markersize=4,
            **style,
        )


def _choose_marker(drawn: Curve) -> str | None:
    """Return a marker for a single-point line, which would otherwise be invisible."""
    return "o" if drawn.known.x.size == 1 else None


def _compute_stride(count: int) -> int:
    return math.ceil(count / MAX_THIN_LINES) or 1


def draw_aggregate_line(axes: Axes, drawn: Curve, quantity: Quantity, colour: str, dash: str = "-") -> None:
    """Draw the mean or sum of several learners."""
    drawn = smooth_curve(drawn, NOISY_POINTS) if quantity.noisy else drawn
    axes.plot(drawn.x, drawn.y, color=colour, linewidth=2.2, linestyle=dash, marker=_choose_marker(drawn), markersize=5)


def _draw_together(axes: Axes, run: Run, quantity: Quantity, x: str, curves: Sequence[Curve]) -> None:
    if quantity.adds_up:
        axes.plot((total := add_curves(curves)).x, total.y, color=INK, linewidth=2)
        return
    mean, low, high = build_spread(run.learners, x, *quantity.path)
    for one in curves if quantity.noisy else ():  # a spike may lie between two points of the mean
        nearest = np.searchsorted((mean.x[:-1] + mean.x[1:]) / 2, one.x)
        np.fmin.at(low, nearest, one.y)
        np.fmax.at(high, nearest, one.y)
    axes.fill_between(mean.x, low, high, color=INK, alpha=0.12, linewidth=0)
    draw_aggregate_line(axes, mean, quantity, INK)


def set_y_axis(axes: Axes, quantity: Quantity, curves: Sequence[Curve]) -> None:
    """Make the y axis logarithmic, or let it begin at 0, if the quantity asks for that."""
    if quantity.log:
        set_log_axis(axes, curves)
    elif quantity.adds_up:
        axes.set_ylim(bottom=0)


def set_log_axis(axes: Axes, curves: Sequence[Curve]) -> None:
    """Make the y axis logarithmic, with ticks at decades, and also at 2 and 5 if there are few decades."""
    values = np.concatenate([one.known.y[one.known.y > 0] for one in curves])
    if not values.size:
        return
    low, high = float(values.min()) / 1.4, float(values.max()) * 1.4
    axes.set_yscale("log")
    axes.set_ylim(low, high)
    decades = range(math.floor(math.log10(low)), math.ceil(math.log10(high)) + 1)
    ticks = [lead * 10.0**decade for decade in decades for lead in ((1, 2, 5) if len(decades) <= 4 else (1,))]
    ticks = [tick for tick in ticks if low <= tick <= high]
    axes.set_yticks(ticks, [format_compact(tick) for tick in ticks])
    axes.yaxis.set_minor_locator(NullLocator())


def _mask_non_positive(one: Curve) -> Curve:
    """Replace values <= 0, which a log axis cannot show, by gaps. Identical learners have a disagreement of 0."""
    return Curve(one.x, np.where(one.y > 0, one.y, np.nan))


def set_x_axis(figure: Canvas, x: str, curves: Sequence[Curve]) -> None:
    """Set the x axis ("globalSteps", "wallSeconds" or energy) from 0 to the end of the longest curve."""
    longest = max((float(one.x[-1]) for one in curves if one), default=1.0) or 1.0
    figure.panels[-1].set_xlim(-0.01 * longest, 1.01 * longest)
    if x == "wallSeconds":
        figure.set_wall_clock_axis(longest)
    elif x == "globalSteps":
        figure.set_steps_axis()
    else:
        figure.set_linear_axis("energy, kJ")


def build_evaluation_curve(records: Sequence[Record]) -> Curve:
    """Return the evaluations' mean returns over global steps."""
    x: Array = np.array([get_number(record, "globalSteps") for record in records])
    return Curve(x, np.array([get_number(record, "meanReturn") for record in records]))


def _draw_episode_dots(axes: Axes, record: Record, colour: str) -> None:
    returns = get_numbers(record, "returns")
    steps = get_number(record, "globalSteps")
    style: dict[str, Any] = {"linestyle": "none", "marker": "o", "markersize": 3, "markeredgewidth": 0, "alpha": 0.3}
    axes.plot([steps] * len(returns), returns, color=colour, **style)
