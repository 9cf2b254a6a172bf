"""The section of a run's report that draws what both players saw and did in single episodes."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from html import escape
from typing import Any, Final

import numpy as np

from gala.formats import limits, traces
from gala.report.facts import get_final_card
from gala.report.read import Record, Run, get_integer, get_number, get_numbers
from gala.report.render.canvas import BAD, Canvas, get_colour
from gala.report.render.formats import format_compact, format_score
from gala.report.render.markup import render_details, render_legend, render_note
from gala.report.series import Curve
from gala.support.safe_json import array, items, mapping, text

MAX_SHOWN: Final = 3
"""The actions, and the observations, that are drawn openly. The others are folded away."""
_GROUPS: Final = {"info": "", "actions": "action", "observations": "observation"}
_PLAYERS: Final[Mapping[str, tuple[str, dict[str, Any]]]] = {
    limits.MODEL: ("series-0", {"color": get_colour(0), "linewidth": 2.0}),
    limits.CONTROLLER: ("series-1 dashed", {"color": get_colour(1), "linewidth": 1.1, "linestyle": (0, (4, 2.5))}),
}
"""The swatch and the line of each. Where they agree, the controller's lies within the model's."""
_NOTE: Final = (
    "Against the step of the episode. The median episode is that of the median difference. In the worst, the model "
    "breaks a limit furthest, or else loses most. A gap is a value that is missing or not finite. At most "
    f"{traces.MAX_SERIES} observations and as many actions are recorded."
)


def render_episodes(run: Run) -> str:
    """Render the recorded episodes side by side; "" if the final model has none."""
    card = get_final_card(run)
    drawn = "".join(_render_episode(it, items(card, limits.KEY)) for it in traces.read_traces(run.directory, card))
    content = f'<h3>Single episodes</h3><div class="plots">{drawn}</div>{render_note(_NOTE)}'
    return f'<section class="episodes">{content}</section>' if drawn else ""


def _render_episode(episode: Record, declared: Sequence[Record]) -> str:
    players = {name: trace for name in _PLAYERS if (trace := mapping(episode, "players", name))}
    shown, folded = list[str](), list[str]()
    for group, noun in _GROUPS.items():
        for index, name in enumerate(dict.fromkeys(key for trace in players.values() for key in mapping(trace, group))):
            key = name[4:-1] if limits.is_extreme(name) else name  # of a value with several numbers
            rows = [{**row, "key": name} for row in declared if group == "info" and text(row, "key") == key]
            title = "; ".join(map(limits.describe_bounds, rows)) or f"{noun} {name}".strip()
            bounds = [get_number(row, side) for row in rows for side in ("atLeast", "atMost")]
            curves = {player: _read_curve(trace, group, name) for player, trace in players.items()}
            drawing = f"<h4>{escape(title)}</h4>{_draw(title, curves, bounds, players)}"
            (shown if rows or index < MAX_SHOWN else folded).append(drawing)
    legend = [(_PLAYERS[it][0], f"{it}, return {format_score(get_number(players[it], 'return'))}") for it in players]
    legend += [("limit", "limit")] if declared else []
    seed = get_integer(episode, "seed")
    title = f"{text(episode, 'role').capitalize()} episode" + ("" if seed is None else f", seed {seed}")
    more = render_details(f"{len(folded)} more", "".join(folded)) if folded else ""
    return f"<figure><h3>{escape(title)}</h3>{render_legend(legend)}{''.join(shown)}{more}</figure>"


def _read_curve(trace: Record, group: str, name: str) -> Curve:
    pairs = zip(array(trace, "steps"), array(trace, group, name), strict=False)
    points = np.reshape([(get_number(step), get_number(value)) for step, value in pairs], (-1, 2))
    return Curve(*points[np.isfinite(points[:, 0])].T)


def _draw(title: str, curves: Mapping[str, Curve], bounds: Sequence[float], players: Mapping[str, Record]) -> str:
    """Return the SVG of one entry. The title is not drawn: a user's names stay in the HTML."""
    figure = Canvas("", panel_height=72, top=6, bottom=18)
    axes = figure.panels[0]
    figure.set_linear_axis("")
    axes.locator_params(axis="x", integer=True, min_n_ticks=1)
    axes.yaxis.set_major_formatter(_format_tick)
    for player, curve in curves.items():
        style, known = _PLAYERS[player][1], np.pad(np.isfinite(curve.y), 1)
        alone = known[1:-1] & ~known[:-2] & ~known[2:]  # a line would not show these
        axes.plot(curve.x, curve.y, **style)
        axes.plot(curve.x[alone], curve.y[alone], "o", color=style["color"], markersize=3)
    for bound in filter(math.isfinite, bounds):
        axes.axhline(bound, color=BAD, linewidth=1.2, linestyle=(0, (1, 1.5)), zorder=1)
    last = max([1.0, *(step for trace in players.values() for step in get_numbers(trace, "steps"))])
    axes.set_xlim(-0.01 * last, 1.01 * last)
    if not any(curves.values()):
        figure.show_message("no finite value")
    return figure.to_plot(title, "").svg


def _format_tick(value: float, _position: float) -> str:
    """Use more than three digits where a plant needs them, as between 293.1 and 293.3."""
    return format_compact(value) if float(f"{value:.3g}") == float(f"{value:.9g}") else f"{value:.9g}"
