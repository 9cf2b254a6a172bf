"""Final scores: raw returns per environment, followed by the figures of `normalised_scores`.

Runs are aggregated by interquartile means with bootstrap intervals, as Agarwal et al. 2021 (arXiv 2108.13264) recommend
for few runs.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

from gala.report.experiment import Experiment, ReportedRun
from gala.report.facts import get_final_evaluation
from gala.report.read import get_integer
from gala.report.render.canvas import DOTTED, Canvas
from gala.report.render.formats import DASH, format_interval, format_score, format_threshold
from gala.report.render.section import FigureSection, Table, slugify
from gala.report.series import Array
from gala.studies.analysis import statistics
from gala.studies.figures import normalised_scores
from gala.studies.figures.lines import build_legend, describe_omitted, describe_seeds, group_lines
from gala.studies.figures.score_plots import (
    MODES,
    NO_SCORE,
    LineScores,
    collect_scores,
    compute_panel_height,
    draw_interval_rows,
)


def draw_sections(experiment: Experiment) -> Iterator[FigureSection]:
    """Yield one plot per environment, then the human-normalised figures."""
    for environment in experiment.environments:
        everything = group_lines(experiment, experiment.get_entries(environment))
        scored = [one for line in everything if (one := collect_scores(line)).get_raw(environment).size]
        if scored:
            omitted = describe_omitted(everything, [one.line for one in scored], NO_SCORE)
            yield _draw_raw_scores(experiment, environment, scored, omitted)
    yield from normalised_scores.draw_sections(experiment)


def _draw_raw_scores(
    experiment: Experiment, environment: str, scored: Sequence[LineScores], omitted: str
) -> FigureSection:
    modes = [mode for mode in MODES if all(one.get_raw(environment, mode).size for one in scored)]
    titles = (f"mean raw return of the final model, {mode}" for mode in modes)
    figure = Canvas(*titles, panel_height=compute_panel_height(len(scored)))
    for panel, mode in zip(figure.panels, modes, strict=True):
        runs = [one.get_raw(environment, mode) for one in scored]
        draw_interval_rows(panel, [one.line for one in scored], list(map(_estimate_iqm, runs)), runs)
    threshold = experiment.thresholds.get(environment)
    if threshold is not None:
        figure.panels[0].axvline(threshold.value, **DOTTED)
    figure.set_linear_axis("raw return")
    title = f"Final scores, {environment}"
    drawn = [one.line for one in scored]
    caption = (
        f"Return of each run's final model{_describe_episodes(experiment.get_entries(environment))}. "
        "Dots: single runs; mark and bar: interquartile mean and, from three runs on, 95 % bootstrap interval. "
        f"{describe_seeds(drawn)}"
    )
    caption += f" {omitted}" if omitted else ""
    caption += f" Dotted: {format_threshold(threshold.value)}, the convergence threshold." if threshold else ""
    return FigureSection(
        f"scores-{slugify(environment)}",
        figure.to_plot(title, caption, build_legend(drawn)),
        {
            "environment": environment,
            "lines": [
                {
                    "label": one.line.label,
                    "algorithm": one.line.algorithm,
                    **{
                        mode: {
                            "runs": one.get_raw(environment, mode).tolist(),
                            "iqm": statistics.estimate_statistic(
                                statistics.iqm, [one.get_raw(environment, mode)]
                            )._asdict(),
                        }
                        for mode in MODES
                        if one.get_raw(environment, mode).size
                    },
                }
                for one in scored
            ],
        },
        _build_table(environment, scored, omitted),
    )


def _estimate_iqm(scores: Array) -> statistics.Estimate:
    """Return the interquartile mean. Two runs get no interval, since it would be just their two scores."""
    estimate = statistics.estimate_statistic(statistics.iqm, [scores])
    return estimate if scores.size > 2 else estimate._replace(low=math.nan, high=math.nan)


def _build_table(environment: str, scored: Sequence[LineScores], omitted: str) -> Table:
    head = ["Final score", "Runs"]
    for mode in MODES:
        head += [f"{mode.capitalize()}: IQM", "95 % interval", "mean", "best run"]
    rows = []
    for one in scored:
        row = [one.line.label, str(one.get_raw(environment).size)]
        for mode in MODES:
            values = one.get_raw(environment, mode)
            if not values.size:
                row += [DASH] * 4
                continue
            iqm = _estimate_iqm(values)
            row += [
                format_score(iqm.value),
                format_interval(iqm.low, iqm.high),
                format_score(values.mean()),
                format_score(values.max()),
            ]
        rows.append(tuple(row))
    note = f"Raw returns of the final models. IQM: interquartile mean over runs. {omitted}".strip()
    return Table(tuple(head), tuple(rows), note)


def _describe_episodes(entries: Sequence[ReportedRun]) -> str:
    counts = {
        count
        for entry in entries
        if entry.run is not None
        and (count := get_integer(get_final_evaluation(entry.run).get("greedy", {}), "episodes"))
    }
    return f" over {counts.pop()} episodes" if len(counts) == 1 else ""
