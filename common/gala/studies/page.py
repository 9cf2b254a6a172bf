"""An experiment's page: header, figures, tables and the list of runs."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from html import escape

from gala.report.comparison import tabulate
from gala.report.experiment import Experiment, ReportedRun
from gala.report.facts import get_duration
from gala.report.page import render_document
from gala.report.render import markup
from gala.report.render.formats import format_compact, format_duration, format_score
from gala.report.render.markup import render_note
from gala.report.render.section import FigureSection, Table
from gala.studies.figures.convergence import get_final_return
from gala.support.plural import format_plural

MAX_RUNS = 500
"""The largest number of rows in the list of runs."""


def render_experiment(experiment: Experiment, sections: Sequence[FigureSection]) -> str:
    """Return the HTML page about an experiment."""
    return render_document(experiment.name, render_body(experiment, sections))


def render_body(experiment: Experiment, sections: Sequence[FigureSection]) -> str:
    """Return the HTML between the page's head and its glossary."""
    drawn = "".join(markup.render_figure(section.plot) for section in sections)
    drawn = drawn or f'<p class="empty">{_explain_no_figures(experiment)}</p>'
    tables = "".join(
        f"<section><h3>{escape(section.plot.title)}</h3>{_render_section_table(section.table)}</section>"
        for section in sections
        if section.table is not None
    )
    for environment, ranks in reversed(experiment.rank_settings().items()):
        head, *rows = tabulate(ranks)
        ranking = markup.render_table(map(str.capitalize, head), rows)
        tables = f"<section><h3>Ranking, {escape(environment)}</h3>{ranking}</section>{tables}"
    return f'{_render_header(experiment)}<section class="plots">{drawn}</section>{tables}{_render_runs(experiment)}'


def _explain_no_figures(experiment: Experiment) -> str:
    """Return the message shown when there are no figures."""
    if experiment.entries and all(entry.has_ended for entry in experiment.entries):
        return (
            "Nothing can be drawn: the runs have ended, and recorded nothing that these figures show. "
            "For a custom trainer, curves need update() to report returns."
        )
    return "Nothing can be drawn yet. The first points appear when runs have ended."


def _render_header(experiment: Experiment) -> str:
    states = Counter(entry.state or "unknown" for entry in experiment.entries)
    counts = ", ".join(f"{count} {state}" for state, count in states.most_common())
    what = [
        format_plural(len(experiment.entries), "run"),
        f"{format_plural(len(experiment.algorithms), 'algorithm')}: {', '.join(experiment.algorithms[:8])}",
        ", ".join(experiment.environments[:8]),
    ]
    scale = {"full": "", "small": "small-scale version", "toy": "toy size: a smoke test, not a result"}
    what += [text] if (text := scale.get(experiment.scale, f"scale {experiment.scale}")) else []
    description = f'<p class="when">{escape(experiment.description)}</p>' if experiment.description else ""
    done = sum(entry.has_ended for entry in experiment.entries)
    share = done / len(experiment.entries) if experiment.entries else 0.0
    label = f"{done} of {format_plural(len(experiment.entries), 'run')} have ended"
    return (
        f'<header><p class="kicker">GALA experiment</p><h1>{escape(experiment.name)}</h1>'
        f'<p class="what">{escape(" · ".join(part for part in what if part))}</p>{description}'
        f'<p class="when">{escape(counts)}</p>'
        f'<div class="progress" role="img" aria-label="{escape(label)}"><span style="width:{100 * share:.1f}%"></span>'
        "</div></header>"
    )


def _render_runs(experiment: Experiment) -> str:
    head = (
        "Run", "State", "Algorithm", "Environment", "Learners", "Simulators", "Seed", "Steps", "Time",
        "Training return", "Greedy",
    )  # fmt: skip
    rows = [_build_row(entry) for entry in experiment.entries[:MAX_RUNS]]
    more = len(experiment.entries) - MAX_RUNS
    hint = "Greedy: mean raw return of the final model's evaluation. Each run's own report is in its folder."
    hint += f" {more} more runs are left out." if more > 0 else ""
    return markup.render_details(
        f"Runs ({len(experiment.entries)})", markup.render_table(head, rows) + render_note(hint)
    )


def _build_row(entry: ReportedRun) -> tuple[str, ...]:
    run = entry.run
    return (
        entry.name,
        entry.state or "unknown",
        entry.algorithm,
        entry.environment,
        str(entry.learners),
        str(entry.total_simulators),
        str(entry.seed),
        f"{format_compact(run.global_steps if run else 0)} of {format_compact(entry.total_steps)}",
        format_duration(get_duration(run) if run else math.nan),
        format_score(get_final_return(entry, "training")),
        format_score(get_final_return(entry, "greedy")),
    )


def _render_section_table(table: Table) -> str:
    return markup.render_table(table.head, table.rows) + (render_note(table.note) if table.note else "")
