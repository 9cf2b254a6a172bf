"""Human-normalised scores, aggregated over the Atari games that have reference scores.

The figures are those that Agarwal et al. 2021 (arXiv 2108.13264) recommend for few runs: aggregates with stratified
bootstrap intervals, performance profiles and the probability of improvement.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import numpy as np

from gala import scores
from gala.report.experiment import Experiment
from gala.report.render.canvas import DOTTED, Canvas, get_colour, get_line_style
from gala.report.render.formats import format_interval
from gala.report.render.section import FigureSection, Table
from gala.studies.analysis import statistics
from gala.studies.analysis.statistics import Estimate
from gala.studies.figures.lines import build_legend, describe_omitted, describe_seeds_per, group_lines
from gala.studies.figures.score_plots import (
    NO_SCORE,
    LineScores,
    collect_scores,
    compute_panel_height,
    draw_interval_rows,
    get_final_score,
)
from gala.support.plural import format_plural

AGGREGATES: Final[Mapping[str, statistics.Statistic]] = {
    "IQM": statistics.iqm,
    "median": statistics.median,
    "mean": statistics.mean,
    "optimality gap": statistics.optimality_gap,
}


def draw_sections(experiment: Experiment) -> Iterator[FigureSection]:
    """Yield aggregates, profiles and comparisons of the lines that have a score in every game, if there are any."""
    games = [
        environment
        for environment in experiment.environments
        if scores.atari_title(environment) is not None
        and any(not math.isnan(get_final_score(entry, "greedy")) for entry in experiment.get_entries(environment))
    ]
    everything = [
        line.restrict_to([entry for entry in line.entries if entry.environment in games])
        for line in group_lines(experiment, experiment.entries)
    ]
    scored = [collect_scores(line) for line in everything]
    complete = {one.line.label: one for one in scored if games and all(one.get_raw(game).size for game in games)}
    if not complete:
        return
    shown = list(complete.values())
    omitted = describe_omitted(
        [line for line in everything if line.label in complete], [one.line for one in shown], NO_SCORE
    )
    incomplete = [line.label for line in everything if line.label not in complete]
    runs = f"{_describe_seeds(shown, games)} {omitted}".strip()
    yield _draw_aggregates(shown, games, incomplete, runs)
    yield _draw_profiles(shown, games, runs)
    if len(shown) > 1:
        yield _draw_improvement(shown, games, runs)


def _describe_seeds(scored: Sequence[LineScores], games: Sequence[str]) -> str:
    """Return a note on the runs per line and game. It names games with a single run, which cannot be resampled."""
    counts = {game: [one.get_raw(game).size for one in scored] for game in games}
    together = [size for sizes in counts.values() for size in sizes]
    note = describe_seeds_per("line and game", together)
    if min(together) == 1 < max(together):
        single = [scores.atari_title(game) or game for game, sizes in counts.items() if 1 in sizes]
        note += f" Some lines have a single run in {', '.join(single)}: their intervals take its score as certain."
    return note


def _draw_aggregates(
    scored: Sequence[LineScores], games: Sequence[str], incomplete: Sequence[str], runs: str
) -> FigureSection:
    figure = Canvas(
        *(f"{name}{_HINTS.get(name, '')}" for name in AGGREGATES), panel_height=compute_panel_height(len(scored), 14)
    )
    table: dict[str, list[Estimate]] = {}
    for axes, (name, statistic) in zip(figure.panels, AGGREGATES.items(), strict=True):
        table[name] = [statistics.estimate_statistic(statistic, one.normalised(games)) for one in scored]
        draw_interval_rows(axes, [one.line for one in scored], table[name])
    figure.set_linear_axis("human-normalised score")
    title = "Human-normalised scores"
    drawn = [one.line for one in scored]
    caption = (
        f"Final greedy scores (0 = random, 1 = human) over {format_plural(len(games), 'game')} "
        f"({', '.join(scores.atari_title(game) or game for game in games)}). "
        f"Bars: 95 % stratified bootstrap intervals. {runs}"
    )
    caption += f" Without {', '.join(incomplete)}: no score in some of these games." if incomplete else ""
    note = f"With 95 % stratified bootstrap intervals. For the optimality gap, lower is better. {runs}"
    head = ("Human-normalised", "Runs", *AGGREGATES)
    rows = tuple(
        (
            one.line.label,
            str(sum(task.size for task in one.normalised(games))),
            *(f"{table[name][i].value:.2f}{_format_bracketed(table[name][i])}" for name in AGGREGATES),
        )
        for i, one in enumerate(scored)
    )
    return FigureSection(
        "scores-human-normalised",
        figure.to_plot(title, caption, build_legend(drawn)),
        {
            "games": list(games),
            "lines": [
                {
                    "label": one.line.label,
                    "algorithm": one.line.algorithm,
                    "runsPerGame": [task.size for task in one.normalised(games)],
                    **{name: table[name][i]._asdict() for name in AGGREGATES},
                }
                for i, one in enumerate(scored)
            ],
        },
        Table(head, rows, note),
    )


_HINTS: Final = {
    "IQM": ", the interquartile mean",
    "median": " of the games' means",
    "optimality gap": ", lower is better",
}


def _draw_profiles(scored: Sequence[LineScores], games: Sequence[str], runs: str) -> FigureSection:
    tasks = [one.normalised(games) for one in scored]
    highest = max(float(task.max()) for each in tasks for task in each)
    thresholds = np.linspace(0.0, max(highest, 0.1) * 1.02, 120)
    figure = Canvas("share of runs above the score, %")
    numbers = []
    for one, each in zip(scored, tasks, strict=True):
        value, low, high = statistics.estimate_profile(each, thresholds)
        colour = get_colour(one.line.index)
        figure.panels[0].fill_between(
            thresholds, 100 * low, 100 * high, color=colour, alpha=0.16, linewidth=0, step="mid"
        )
        figure.panels[0].plot(
            thresholds,
            100 * value,
            color=colour,
            linestyle=get_line_style(one.line.index),
            linewidth=2,
            drawstyle="steps-mid",
        )
        numbers.append(
            {"label": one.line.label, "share": value.tolist(), "low": low.tolist(), "high": high.tolist()}
        )  # fmt: skip
    figure.panels[0].set_ylim(-4, 104)
    figure.set_linear_axis("human-normalised score")
    title = "Performance profiles"
    drawn = [one.line for one in scored]
    caption = (
        f"Share of runs whose final model's greedy human-normalised score is above x, mean over "
        f"{format_plural(len(games), 'game')}; band: pointwise 95 % stratified bootstrap interval. {runs}"
    )
    return FigureSection(
        "scores-profiles",
        figure.to_plot(title, caption, build_legend(drawn)),
        {"games": list(games), "thresholds": thresholds.tolist(), "lines": numbers},
    )


def _draw_improvement(scored: Sequence[LineScores], games: Sequence[str], runs: str) -> FigureSection:
    first, others = scored[0], scored[1:]
    ours = first.normalised(games)
    estimates = [statistics.estimate_improvement(ours, other.normalised(games)) for other in others]
    figure = Canvas("probability of the higher score", panel_height=compute_panel_height(len(others)))
    draw_interval_rows(figure.panels[0], [one.line for one in others], estimates)
    figure.panels[0].axvline(0.5, **DOTTED)
    figure.panels[0].set_xlim(-0.02, 1.02)
    figure.set_linear_axis("probability of improvement")
    title = f"Does {first.line.label} score higher?"
    drawn = [one.line for one in others]
    caption = (
        f"Probability that a run of {first.line.label} outscores a run of the other line, mean over "
        f"{format_plural(len(games), 'game')}. Bars: 95 % bootstrap intervals. Dotted: no difference. {runs}"
    )
    rows = tuple(
        (f"{first.line.label} over {one.line.label}", f"{value.value:.2f}", format_interval(value.low, value.high, 2))
        for one, value in zip(others, estimates, strict=True)
    )
    return FigureSection(
        "scores-improvement",
        figure.to_plot(title, caption, build_legend(drawn)),
        {
            "games": list(games),
            "first": first.line.label,
            "over": {one.line.label: value._asdict() for one, value in zip(others, estimates, strict=True)},
        },
        Table(("Probability of improvement", "P", "95 % interval"), rows, runs),
    )


def _format_bracketed(estimate: Estimate) -> str:
    return "" if math.isnan(estimate.low) else f" ({format_interval(estimate.low, estimate.high, 2)})"
