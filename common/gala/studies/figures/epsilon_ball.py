"""The epsilon-ball figure: the measured radius and its bounds over a run, one panel per topology.

Only gossip runs are drawn, because the bounds depend on a topology.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from gala.report.experiment import Experiment, ReportedRun
from gala.report.render.canvas import BAD, INK, SERIES, Canvas, get_colour
from gala.report.render.formats import DASH
from gala.report.render.section import FigureSection, Table, slugify
from gala.report.run_figures.plots import set_log_axis
from gala.report.series import Array, Curve
from gala.studies.analysis.radius import EpsilonBall, compute_epsilon_ball
from gala.studies.figures.lines import (
    Line,
    describe_omitted,
    describe_seeds_per,
    group_lines,
    is_one_to_one,
    measure_runs,
)

TITLE = "‖X − x̄‖, logarithmic: {}"


@dataclass(frozen=True, slots=True)
class _LineBalls:
    """The epsilon-balls of one line's runs, and the errors of runs that could not be read."""

    line: Line
    balls: tuple[tuple[ReportedRun, EpsilonBall], ...]
    problems: tuple[str, ...]


def draw_sections(experiment: Experiment) -> Iterator[FigureSection]:
    """Yield one plot per environment and group of lines that differ only in the topology."""
    for environment in experiment.environments:
        groups: dict[tuple[str, ...], list[_LineBalls]] = {}
        for line in group_lines(experiment, experiment.get_entries(environment)):
            measured = _compute_balls(line)
            if measured.balls or measured.problems:
                groups.setdefault(_get_other_levels(experiment, line.entries[0]), []).append(measured)
        for levels, group in groups.items():
            yield _draw_section(environment, levels if len(groups) > 1 else (), group)


def _compute_balls(line: Line) -> _LineBalls:
    balls, problems = measure_runs(line, lambda run: compute_epsilon_ball(run) if run.gossips else None)
    return _LineBalls(line, tuple((entry, ball) for entry, ball in balls if len(ball.versions)), tuple(problems))


def _get_other_levels(experiment: Experiment, entry: ReportedRun) -> tuple[str, ...]:
    """Return an entry's factor levels, except those of constant factors, the seed and the topology."""
    levels = []
    for factor, level in entry.factors.items():
        pairs = {(other.factors.get(factor), other.topology) for other in experiment.entries}
        seeds = {(other.factors.get(factor), other.seed) for other in experiment.entries}
        if len({level for level, _ in pairs}) == 1 or is_one_to_one(pairs) or is_one_to_one(seeds):
            continue
        levels.append(f"{level} {factor}" if level[:1].isdigit() else level)
    return tuple(levels)


def _draw_section(environment: str, levels: Sequence[str], group: Sequence[_LineBalls]) -> FigureSection:
    title = f"The ε-ball, {', '.join([environment, *levels])}"
    drawn = [measured for measured in group if measured.balls]
    names = _name_panels(drawn)
    figure = Canvas(*[TITLE.format(name) for name in names] or [TITLE.format("nothing")], panel_height=170)
    everything: list[Curve] = []
    for axes, measured in zip(figure.panels, drawn, strict=False):
        for _, ball in measured.balls:
            thin: dict[str, Any] = {"linewidth": 1.8} if len(measured.balls) == 1 else {"linewidth": 1.1, "alpha": 0.8}
            for values, colour, dash in (
                (ball.synchronous_bound, INK, (0, (1, 1.6))),
                (ball.bound, BAD, (0, (5, 3))),
                (ball.radius, get_colour(measured.line.index), "-"),
            ):
                shown = np.where(np.isnan(values), math.nan, np.maximum(values, ball.rounding))
                everything.append(Curve(ball.versions, shown))
                axes.plot(ball.versions, shown, color=colour, linestyle=dash, **thin)
    for axes in figure.panels[: len(drawn)]:
        set_log_axis(axes, everything)  # a shared scale makes the topologies comparable
    if drawn:
        figure.set_linear_axis("updates per learner")
    else:
        figure.show_message("No bound can be computed.")
    plot = figure.to_plot(title, _build_caption(group), _build_legend(drawn))
    name = f"epsilon-ball-{'-'.join(slugify(part) for part in (environment, *levels))}"
    return FigureSection(name, plot, _build_numbers(environment, group), _build_table(drawn))


def _name_panels(drawn: Sequence[_LineBalls]) -> list[str]:
    """Return the topology names, or the line labels if two panels have the same topology."""
    names = [measured.line.entries[0].topology or "Ring" for measured in drawn]
    return names if len(set(names)) == len(names) else [measured.line.label for measured in drawn]


def _build_legend(drawn: Sequence[_LineBalls]) -> tuple[tuple[str, str], ...]:
    names = zip(_name_panels(drawn), drawn, strict=True)
    # Each panel has a single, solid line.
    legend = [(f"series-{measured.line.index % len(SERIES)}", f"measured, {name}") for name, measured in names]
    if any(np.isfinite(ball.bound).any() for measured in drawn for _, ball in measured.balls):
        legend.append(("bound", "bound, measured delays"))
    if any(np.isfinite(ball.synchronous_bound).any() for measured in drawn for _, ball in measured.balls):
        legend.append(("dotted", "bound, synchronous"))
    return tuple(legend)


def _build_caption(group: Sequence[_LineBalls]) -> str:
    balls = [ball for measured in group for _, ball in measured.balls]
    counts = sorted({len(ball.ranks) for ball in balls})
    drawn = [measured for measured in group if measured.balls]
    parts = [
        f"Solid: distance of {' or '.join(map(str, counts)) or 'no'} learners from their mean.",
        "Dashed: bound from measured delays.",
        "Dotted: synchronous bound." if any(np.isfinite(ball.synchronous_bound).any() for ball in balls) else "",
        describe_seeds_per("panel", [len(measured.balls) for measured in drawn]) if drawn else "",
        _describe_violations(balls),
    ]
    notes = dict.fromkeys(note for ball in balls for note in ball.notes)
    problems = dict.fromkeys(problem for measured in group for problem in measured.problems)
    parts += [f"{note[0].upper()}{note[1:]}." for note in notes]
    shown = [measured.line.restrict_to([entry for entry, _ in measured.balls]) for measured in drawn]
    parts.append(describe_omitted([measured.line for measured in drawn], shown, "without snapshots"))
    parts += [f"Left out: {problem}." for problem in problems]
    return " ".join(part for part in parts if part)


def _describe_violations(balls: Sequence[EpsilonBall]) -> str:
    points = sum(int(np.isfinite(ball.bound).sum()) for ball in balls)
    above = sum(int(ball.above.sum()) for ball in balls)
    if not points:
        return ""
    return f"The radius is {'below' if not above else 'ABOVE'} the bound at {above or points} of {points} points."


def _build_numbers(environment: str, group: Sequence[_LineBalls]) -> dict[str, Any]:
    return {
        "environment": environment,
        "lines": [
            {
                "label": measured.line.label,
                "topology": measured.line.entries[0].topology,
                "problems": list(measured.problems),
                "runs": [
                    {
                        "seed": entry.seed,
                        "learners": len(ball.ranks),
                        "beta": ball.beta,
                        "updates": ball.versions.tolist(),
                        "radius": ball.radius.tolist(),
                        "bound": ball.bound.tolist(),
                        "synchronousBound": ball.synchronous_bound.tolist(),
                        "above": int(ball.above.sum()),
                        "notes": list(ball.notes),
                    }
                    for entry, ball in measured.balls
                ],
            }
            for measured in group
        ],
    }


def _build_table(drawn: Sequence[_LineBalls]) -> Table:
    rows = []
    for measured in drawn:
        balls = [ball for _, ball in measured.balls]
        radius = np.concatenate([ball.radius for ball in balls])
        bound = np.concatenate([ball.bound for ball in balls])
        synchronous = np.concatenate([ball.synchronous_bound for ball in balls])
        points = int(np.isfinite(bound).sum())
        rows.append(
            (
                measured.line.label,
                str(len(balls)),
                str(len(balls[0].ranks)),
                f"{balls[0].beta:.3f}",
                _format_median(radius),
                _format_median(bound),
                _format_median(bound / np.where(radius > 0, radius, math.nan)),
                _format_median(synchronous),
                f"{points - sum(int(ball.above.sum()) for ball in balls)} of {points}",
            )
        )
    head = (
        "ε-ball", "Seeds", "Learners", "β", "Radius", "Bound", "Bound / radius", "Synchronous bound", "Below the bound",
    )  # fmt: skip
    return Table(head, tuple(rows), "Medians over the points of all seeds; the last column counts points.")


def _format_median(values: Array) -> str:
    known = values[np.isfinite(values)]
    return f"{float(np.median(known)):.3g}" if known.size else DASH
