"""Renders a plot as a standalone SVG file with title, legend and caption, on a white background.

The drawing is the same as on the page, with the CSS variables replaced by the light colours of page.css.
"""

from __future__ import annotations

import functools
import html
import re
import textwrap
from importlib import resources
from typing import Final

from gala.report.render.canvas import WIDTH, Plot

MARGIN: Final = 14
_FONT: Final = "'DejaVu Sans', Verdana, sans-serif"
_LETTER, _BOLD_LETTER = 0.58, 0.66
"""More than the mean width of a letter, relative to the size. The font is the widest of the common ones."""

_TITLE, _TEXT, _SMALL = 12.0, 9.5, 8.5


def render_svg_file(plot: Plot) -> str:
    """Return the content of a plot's SVG file."""
    y = MARGIN + _TITLE
    parts = []
    for line in textwrap.wrap(plot.title, int(WIDTH / (_BOLD_LETTER * _TITLE))):
        parts.append(_render_text(MARGIN, y, line, _TITLE, "--ink", ' font-weight="bold"'))
        y += 1.3 * _TITLE
    entries, y = _render_legend(plot.legend, y)
    parts.append(entries)
    box, height = re.findall(r'(viewBox="0 0 \S+ (\S+)")', plot.svg)[0]  # every canvas is WIDTH wide
    opening = f'<svg x="{MARGIN}" y="{y:.1f}" width="{WIDTH}" height="{float(height):.1f}" {box}>'
    parts.append(re.sub(r"<svg[^>]*>", opening, plot.svg, count=1))
    y += float(height) + 1.3 * _SMALL
    for line in textwrap.wrap(plot.caption, int(WIDTH / (_LETTER * _SMALL))):
        parts.append(_render_text(MARGIN, y, line, _SMALL, "--muted"))
        y += 1.4 * _SMALL
    full, tall = WIDTH + 2 * MARGIN, y + MARGIN - _SMALL
    opening = (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {full} {tall:.0f}" width="{2 * full}" '
        f'height="{2 * tall:.0f}" font-family="{_FONT}">'
    )
    background = f'<rect width="{full}" height="{tall:.0f}" fill="var(--card)"/>'
    style = "<style>text { font-family: inherit !important; }</style>"
    content = "\n".join([opening, style, background, *parts, "</svg>\n"])
    colours = read_light_colours()
    return re.sub(r"var\((--[\w-]+)\)", lambda match: colours.get(match[1], "#000000"), content)


@functools.cache
def read_light_colours() -> dict[str, str]:
    """Return the light-mode values of the page's CSS variables."""
    css = resources.files("gala.report").joinpath("page.css").read_text(encoding="utf-8")
    light = css[: css.index("@media")]
    return dict(re.findall(r"(--[\w-]+):\s*(#[0-9a-fA-F]+)", light))


def _render_legend(entries: tuple[tuple[str, str], ...], y: float) -> tuple[str, float]:
    """Return the legend's markup, starting at baseline `y`, and the y below it."""
    if not entries:
        return "", y - 0.6 * _TITLE
    x, parts = float(MARGIN), []
    for css_class, label in entries:
        needed = 20 + len(label) * _LETTER * _TEXT
        if x > MARGIN and x + needed > MARGIN + WIDTH:
            x, y = MARGIN, y + 1.45 * _TEXT
        colour, style = _SWATCH_STYLES.get(css_class) or _get_series_style(css_class)
        middle = y - 0.35 * _TEXT
        parts.append(
            f'<line x1="{x:.1f}" x2="{x + 15:.1f}" y1="{middle:.1f}" y2="{middle:.1f}" stroke="var({colour})" {style}/>'
        )
        parts.append(_render_text(x + 20, y, label, _TEXT, "--muted"))
        x += needed + 12
    return "\n".join(parts), y + 0.5 * _TEXT


_SWATCH_STYLES: Final = {
    "bound": ("--bad", 'stroke-width="1.8" stroke-dasharray="5 3"'),
    "dotted": ("--ink", 'stroke-width="1.8" stroke-dasharray="1.5 2.5"'),
}
"""The styles of swatches that are not a series, matching page.css."""

_SERIES_STYLES: Final = {
    "": 'stroke-width="2.5"',
    "dashed": 'stroke-width="2" stroke-dasharray="5 3"',
    "dotted": 'stroke-width="2" stroke-dasharray="1.5 2.5"',
}


def _get_series_style(css_class: str) -> tuple[str, str]:
    name, _, style = css_class.partition(" ")
    return f"--{name}", _SERIES_STYLES[style]


def _render_text(x: float, y: float, words: str, size: float, colour: str, more: str = "") -> str:
    shown = html.escape(_to_printable(words), quote=True)
    return f'<text x="{x:.1f}" y="{y:.1f}" font-size="{size}" fill="var({colour})"{more}>{shown}</text>'


def _to_printable(words: str) -> str:
    """Replace the characters that XML cannot hold: control characters and lone surrogates."""
    return "".join(letter if letter.isprintable() else " " for letter in words)
