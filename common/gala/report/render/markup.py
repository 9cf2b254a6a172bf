"""HTML fragments. The functions escape their plain-text arguments and return markup."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from html import escape

from gala.report.render.canvas import Plot


def render_figure(plot: Plot) -> str:
    """Render a plot with its title, legend and caption."""
    caption = f"<figcaption>{escape(plot.caption)}</figcaption>"
    return f"<figure><h3>{escape(plot.title)}</h3>{render_legend(plot.legend)}{plot.svg}{caption}</figure>"


def render_legend(legend: Iterable[tuple[str, str]]) -> str:
    """Render pairs of a swatch's CSS class and a label."""
    entries = "".join(f"<li>{render_swatch(css_class)}{escape(label)}</li>" for css_class, label in legend)
    return f'<ul class="legend">{entries}</ul>' if entries else ""


def render_table(head: Iterable[str], rows: Iterable[Sequence[str]], swatches: Sequence[str] = ()) -> str:
    """Render a table that scrolls horizontally on a narrow screen.

    Args:
        rows: the first cell of each names the row.
        swatches: CSS classes of colour swatches, one per row.
    """
    top = "".join(f'<th scope="col">{escape(cell)}</th>' for cell in head)
    body = ""
    for i, (first, *rest) in enumerate(rows):
        cells = "".join(f"<td>{escape(cell)}</td>" for cell in rest)
        body += f'<tr><th scope="row">{render_swatch(swatches[i]) if swatches else ""}{escape(first)}</th>{cells}</tr>'
    return f'<div class="table"><table><thead><tr>{top}</tr></thead><tbody>{body}</tbody></table></div>'


def render_tile(name: str, value: str, detail: str, css_class: str = "") -> str:
    """Render a header tile: a value with its name above and a detail below."""
    content = f"<dt>{escape(name)}</dt><dd><b>{escape(value)}</b><span>{escape(detail)}</span></dd>"
    return f'<div class="{css_class}">{content}</div>'


def render_note(value: str) -> str:
    """Render a paragraph of small print."""
    return f'<p class="note">{escape(value)}</p>'


def render_details(title: str, content: str) -> str:
    """Render a collapsed section; `content` is markup."""
    return f"<details><summary>{escape(title)}</summary>{content}</details>"


def render_badge(state: str, *, is_good: bool) -> str:
    """Render a run's state as a coloured badge. A success is green only if its model `is_good`."""
    tone = {"Succeeded": "good" * is_good, "Running": "live", "Failed": "bad"}.get(state, "")
    return f'<span class="chip {tone}">{escape(state)}</span>'


def render_swatch(css_class: str) -> str:
    """Render the sample of a line or marker in a legend."""
    return f'<i class="swatch {css_class}"></i>'
