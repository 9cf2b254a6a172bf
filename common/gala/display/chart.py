"""A learning curve as inline SVG, for notebooks. It needs no plotting library, and takes the page's text colour."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

from gala.scores import format_score

Points = Sequence[tuple[float, float]]
"""(steps, return), in ascending order of steps."""

MAX_POINTS: Final = 400
_WIDTH, _HEIGHT = 620, 220
_LEFT, _RIGHT, _TOP, _BOTTOM = 64, 610, 28, 196
_COLOUR: Final = "#4c7be0"


def render_curve(training: Points, evaluations: Points, total_steps: int) -> str:
    """Return the training return as a line and the greedy evaluations as dots; "" without a finite value."""
    line, dots = ([point for point in each if math.isfinite(sum(point))] for each in (training, evaluations))
    if not (points := [*line, *dots]):
        return ""
    line = line[:: -1 - len(line) // MAX_POINTS][::-1]
    end = max(total_steps, *(steps for steps, _ in points), 1)
    low, high = min(value for _, value in points), max(value for _, value in points)

    def place(steps: float, value: float) -> tuple[float, float]:
        share = (value - low) / (high - low) if high > low else 0.5
        return round(_LEFT + (_RIGHT - _LEFT) * steps / end, 1), round(_BOTTOM - (_BOTTOM - _TOP) * share, 1)

    def label(x: float, y: float, words: str, anchor: str) -> str:
        return f'<text x="{x}" y="{y}" text-anchor="{anchor}" fill="currentColor">{words}</text>'

    title = "training return" + (" (line) and greedy evaluations (dots)" if dots else "")
    parts = [label(_LEFT, 12, title, "start"), label(_LEFT, _HEIGHT - 6, "0", "start")]
    parts.append(label(_RIGHT, _HEIGHT - 6, f"{end:,.0f} steps", "end"))
    for value in {low, (low + high) / 2, high}:
        y = place(0, value)[1]
        parts.append(f'<path d="M{_LEFT} {y}H{_RIGHT}" stroke="currentColor" opacity="0.2"/>')
        parts.append(label(_LEFT - 8, y + 4, format_score(value), "end"))
    path = " ".join("{},{}".format(*place(*point)) for point in line)
    parts.append(f'<polyline points="{path}" fill="none" stroke="{_COLOUR}" stroke-width="2"/>')
    parts += ['<circle cx="{}" cy="{}" r="3.5" fill="currentColor"/>'.format(*place(*point)) for point in dots]
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_WIDTH} {_HEIGHT}" width="{_WIDTH}" role="img" '
        f'aria-label="{title}" style="max-width:100%;font:12px sans-serif">{"".join(parts)}</svg>'
    )
