"""The section of a run's report that sets the final model beside the user's controller and limits."""

from __future__ import annotations

from collections.abc import Callable
from html import escape

from gala.formats import comparison
from gala.formats.worker_status import INFO, SUCCESS_RATE
from gala.report.facts import get_comparison, get_final_evaluation
from gala.report.read import Record, Run, get_number
from gala.report.render.canvas import DOTTED, MUTED, Canvas, Plot, get_colour, get_swatch_class
from gala.report.render.formats import format_count, format_percent, format_score
from gala.report.render.markup import render_figure, render_note, render_table
from gala.report.verdict import Verdict
from gala.support.safe_json import array, mapping, number, text

PLAYERS = ("trained model, greedy", "controller")


def render_controller(run: Run, verdict: Verdict | None) -> str:
    """Render the verdict's reason, the limits, both players' figures and their returns; "" without a verdict."""
    if verdict is None:
        return ""
    found, reason = get_comparison(run), verdict.reason
    content = f'<p class="warning">{escape(reason[0].upper() + reason[1:])}.</p>' if reason else ""
    if rows := [("✕ " * it.is_broken + it.bounds, it.model, it.controller)[: 2 + bool(found)] for it in verdict.limits]:
        content += f'<div class="limits">{render_table(("Limit", "Model", "Controller")[: len(rows[0])], rows)}</div>'
    if "meanReturn" in found:
        content += _render_figures(get_final_evaluation(run).get("greedy", {}), found)
    content += "".join(map(render_note, verdict.price))
    if pairs := _read_pairs(found):
        drawn = render_figure(_plot_returns(pairs)) + render_figure(_plot_differences(pairs, found))
        content += f'<div class="plots">{drawn}</div>'
    return f'<section class="controller"><h3>{verdict.title}</h3>{content}</section>'


def _render_figures(model: Record, controller: Record) -> str:
    columns: list[tuple[str, tuple[str, ...], Callable[[float], str]]] = [
        ("Mean return", ("meanReturn",), format_score),
        ("Standard deviation", ("stdReturn",), format_score),
        ("Episodes", ("episodes",), format_count),
        ("Episode length", ("meanEpisodeSteps",), format_count),
    ]
    if SUCCESS_RATE in model or SUCCESS_RATE in controller:
        columns.append(("Success rate", (SUCCESS_RATE,), format_percent))
    columns += ((key, (INFO, key), format_score) for key in {**mapping(model, INFO), **mapping(controller, INFO)})
    rows = [
        [name, *(format_value(get_number(record, *path)) for _, path, format_value in columns)]
        for name, record in ((PLAYERS[0], model), (f"{PLAYERS[1]} {text(controller, 'id')}", controller))
    ]
    return render_table(["", *(title for title, _, _ in columns)], rows, [get_swatch_class(0), get_swatch_class(1)])


def _read_pairs(found: Record) -> list[tuple[float, float]]:
    pairs = (map(number, pair) for pair in array(found, comparison.PAIRS) if isinstance(pair, list) and len(pair) == 2)
    return [(own, other) for own, other in pairs if own is not None and other is not None]


def _make_canvas(title: str, episodes: int) -> Canvas:
    figure = Canvas(title)
    figure.set_linear_axis("episode")
    figure.panels[0].set_xlim(0.5, episodes + 0.5)
    figure.panels[0].locator_params(axis="x", integer=True, min_n_ticks=1)
    return figure


def _plot_returns(pairs: list[tuple[float, float]]) -> Plot:
    figure, places = _make_canvas("return", len(pairs)), range(1, len(pairs) + 1)
    axes, returns = figure.panels[0], list(zip(*pairs, strict=True))
    axes.vlines(places, *returns, color=MUTED, linewidth=0.8)
    for index, marker in enumerate("os"):
        axes.plot(places, returns[index], marker, color=get_colour(index), markersize=5, zorder=4 - index)
    legend = tuple((get_swatch_class(index), name) for index, name in enumerate(PLAYERS))
    return figure.to_plot("Return in each episode", "A line joins the two returns of a pair of episodes.", legend)


def _plot_differences(pairs: list[tuple[float, float]], found: Record) -> Plot:
    figure = _make_canvas("model's return minus controller's", len(pairs))
    axes, colour = figure.panels[0], get_colour(0)
    axes.axhline(0, **DOTTED)
    axes.axhline(get_number(found, "difference"), color=colour, linewidth=1.2)
    if "differenceLow" in found:
        low, high = get_number(found, "differenceLow"), get_number(found, "differenceHigh")
        axes.axhspan(low, high, color=colour, alpha=0.15, linewidth=0)
    axes.plot(range(1, len(pairs) + 1), [own - other for own, other in pairs], "o", color=colour, markersize=5)
    caption = "Above the dotted line, the model is ahead. Line and band: the mean difference and its 95 % interval."
    return figure.to_plot("Difference in each episode", caption)
