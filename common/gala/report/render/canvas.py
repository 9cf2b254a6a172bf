"""Renders Matplotlib figures as inline SVG that takes its colours and font from the page.

Figures are drawn in placeholder colours, which are then replaced by CSS variables, so one drawing works in both light
and dark mode. Sizes are CSS pixels on a phone; wider screens scale the figure up.
"""

from __future__ import annotations

import html
import io
import math
import re
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, Final

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter, MaxNLocator, NullLocator

from gala.report.render.formats import format_compact

WIDTH = 380

# Placeholder colours; figures must use no others. page.css gives each variable a light and a dark value.
INK, MUTED, GRID, BACKGROUND, GOOD, BAD = "#0f0f01", "#0f0f02", "#0f0f03", "#0f0f04", "#0f0f05", "#0f0f06"
SERIES = tuple(f"#0f0f1{i}" for i in range(8))
_VARIABLES = {
    INK: "--ink",
    MUTED: "--muted",
    GRID: "--grid",
    BACKGROUND: "--card",
    GOOD: "--good",
    BAD: "--bad",
    **{stand_in: f"--series-{i}" for i, stand_in in enumerate(SERIES)},
}

_DASHES = {"": "-", "dashed": "--", "dotted": ":"}
"""CSS class -> line style, for the first, second and third cycle through the colours."""

_STYLE: dict[Any, Any] = {
    "svg.fonttype": "none",  # keep text selectable and in the page's font
    "svg.hashsalt": "gala",  # deterministic ids
    "text.parse_math": False,
    "font.family": "DejaVu Sans",
    "font.size": 10.5,
    "path.simplify": True,
    "axes.unicode_minus": True,
    "timezone": "UTC",
}


DOTTED: Final[dict[str, Any]] = {"color": MUTED, "linewidth": 1.2, "linestyle": (0, (1, 2)), "zorder": 1}
"""The style of a reference line."""


@dataclass(frozen=True, slots=True)
class Plot:
    """A rendered figure with its title, caption and legend. `svg` is markup; the rest is plain text."""

    title: str
    svg: str
    caption: str
    legend: tuple[tuple[str, str], ...] = ()
    """(CSS class of the swatch, label)."""


def get_colour(index: int) -> str:
    """Return the placeholder colour of the learner, run or line with this index."""
    return SERIES[index % len(SERIES)]


def get_line_style(index: int) -> str:
    """Return the line style for an index. Lines that share a colour differ in style."""
    return list(_DASHES.values())[_get_colour_cycle(index)]


def get_swatch_class(index: int) -> str:
    """Return the CSS classes of the legend swatch for an index, such as "series-0" or "series-0 dashed"."""
    return f"series-{index % len(SERIES)} {list(_DASHES)[_get_colour_cycle(index)]}".strip()


def _get_colour_cycle(index: int) -> int:
    return index // len(SERIES) % len(_DASHES)


def use_report_style() -> AbstractContextManager[None]:
    """Return a context manager that applies the report's Matplotlib settings and restores the caller's."""
    return matplotlib.rc_context(_STYLE)


class Canvas:
    """One figure of stacked panels that share x."""

    def __init__(self, *titles: str, panel_height: int = 190, top: int = 26, bottom: int = 40) -> None:
        """Create one panel per title. A title names the y quantity and its unit."""
        between = 34
        height = top + len(titles) * panel_height + (len(titles) - 1) * between + bottom
        self.figure = Figure(figsize=(WIDTH / 72, height / 72), dpi=72, facecolor="none")
        self.panels: list[Axes] = []
        for i, title in enumerate(titles):
            y = height - top - panel_height - i * (panel_height + between)
            box = (44 / WIDTH, y / height, (WIDTH - 44 - 12) / WIDTH, panel_height / height)
            axes = self.figure.add_axes(box, sharex=self.panels[0] if self.panels else None)
            self.panels.append(axes)
            axes.set_facecolor("none")
            # The y label is horizontal, above the tick labels, which is easier to read than a rotated one.
            axes.annotate(
                title, (0, 1), (-42, 10), xycoords="axes fraction", textcoords="offset points", color=MUTED, va="bottom"
            )
            axes.grid(axis="y", color=GRID, linewidth=0.8)
            axes.set_axisbelow(True)
            for side in ("left", "right", "top"):
                axes.spines[side].set_visible(False)
            axes.spines["bottom"].set_color(GRID)
            axes.tick_params(length=0, colors=MUTED, labelsize=10.5, pad=4, labelbottom=i == len(titles) - 1)
            axes.yaxis.set_major_locator(MaxNLocator(5 if panel_height > 120 else 3, steps=[1, 2, 2.5, 5, 10]))
            axes.yaxis.set_major_formatter(FuncFormatter(_format_tick))
            axes.margins(x=0.01, y=0.07)

    def set_steps_axis(self) -> None:
        """Label the x axis in steps."""
        self.set_linear_axis("steps, all learners together")

    def set_wall_clock_axis(self, longest: float) -> None:
        """Label the x axis in seconds, minutes or hours, whichever suits `longest` seconds."""
        unit, seconds = "seconds", 1.0
        if longest > 3 * 3600:
            unit, seconds = "hours", 3600.0
        elif longest > 180:
            unit, seconds = "minutes", 60.0
        self._x_axis(f"wall-clock {unit} of training", _UnitLocator(seconds), lambda x, _: _format_tick(x / seconds))

    def set_linear_axis(self, title: str) -> None:
        """Label the x axis with `title` and put ticks at round numbers."""
        self._x_axis(title, MaxNLocator(5, steps=[1, 2, 2.5, 5, 10]), _format_tick)

    def show_message(self, message: str) -> None:
        """Write `message` into the empty first panel."""
        axes = self.panels[0]
        axes.text(0.5, 0.5, message, transform=axes.transAxes, ha="center", va="center", color=MUTED)
        axes.set_xticks([])
        axes.set_yticks([])

    def label_x(self, title: str) -> None:
        """Label the x axis without changing its ticks."""
        self.panels[-1].set_xlabel(title, color=MUTED, labelpad=5)

    def set_log2_axis(self, places: Sequence[int], title: str) -> None:
        """Make the x axis logarithmic, with a tick at each of the ascending `places`."""
        axes = self.panels[-1]
        axes.set_xscale("log", base=2)
        axes.set_xlim(places[0] / 1.25, places[-1] * 1.25)
        axes.xaxis.set_minor_locator(NullLocator())
        axes.set_xticks(places, [str(place) for place in places])
        self.label_x(title)

    def _x_axis(self, title: str, ticks: MaxNLocator, label: Callable[[float, int], str]) -> None:
        axis = self.panels[-1].xaxis
        axis.set_major_locator(ticks)
        axis.set_major_formatter(FuncFormatter(label))
        self.label_x(title)

    def to_plot(self, title: str, caption: str, legend: tuple[tuple[str, str], ...] = ()) -> Plot:
        """Render the figure and return it with its title, caption and legend."""
        buffer = io.StringIO()
        metadata = dict.fromkeys(("Creator", "Date", "Format", "Type"))
        self.figure.savefig(buffer, format="svg", metadata=metadata)
        return Plot(title, _to_inline_svg(buffer.getvalue(), title), caption, legend)


class _UnitLocator(MaxNLocator):
    """Places round ticks in multiples of `size` data units, such as whole minutes on an axis of seconds."""

    def __init__(self, size: float) -> None:
        super().__init__(5, steps=[1, 1.5, 2, 3, 5, 6, 10] if size > 1 else [1, 2, 3, 5, 10])
        self._size = size

    def tick_values(self, vmin: float, vmax: float) -> list[float]:
        return [float(tick) * self._size for tick in super().tick_values(vmin / self._size, vmax / self._size)]


def _format_tick(value: float, _position: int = 0) -> str:
    return format_compact(value) if math.isfinite(value) else ""


def _to_inline_svg(svg: str, label: str) -> str:
    """Convert Matplotlib's SVG document to an inline element that uses the page's colours and font.

    Args:
        label: plain text, for screen readers.
    """
    svg = svg[svg.index("<svg") :]
    svg = re.sub(r"<metadata>.*?</metadata>|<!--.*?-->", "", svg, flags=re.DOTALL)
    view_box = re.search(r'viewBox="[^"]*"', svg)
    opening = f'<svg class="plot" {view_box.group() if view_box else ""} role="img" aria-label="{html.escape(label)}">'
    svg = re.sub(r"<svg[^>]*>", lambda _: opening, svg, count=1)
    svg = svg.replace("xlink:href", "href")
    # Drop unreferenced ids such as "axes_1", which repeat in every figure.
    used = set(re.findall(r"url\(#([^)]+)\)", svg)) | set(re.findall(r'href="#([^"]+)"', svg))
    svg = re.sub(r' id="([^"]+)"', lambda m: m[0] if m[1] in used else "", svg)
    svg = re.sub(r"font-family: [^;\"]*;?|(?<=px )'DejaVu Sans'[^;\"]*", "", svg)
    # Round coordinates to a hundredth of a pixel, which halves the page size.
    svg = re.sub(r' (?:d|x|y)="[^"]*"', lambda m: re.sub(r"(\.\d\d)\d+", r"\1", m[0]), svg)
    for stand_in, variable in _VARIABLES.items():
        svg = svg.replace(stand_in, f"var({variable})")
    return re.sub(r"\n\s*", "\n", svg).strip()
