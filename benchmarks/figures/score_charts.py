"""Draw the manual's charts of scores from benchmarks/results/scores.csv.

    python benchmarks/figures/score_charts.py

A row has a task's highest published score among those on the suite's results page, and GALA's score of the same kind
(training, sampled or greedy).
"""

from __future__ import annotations

import csv
from pathlib import Path
from typing import Final

RESULTS: Final = Path(__file__).parents[2] / "benchmarks/results"
SUITES: Final = {
    "atari": ("Atari, 10 million steps", "GALA-A2C, one seed", "published A2C"),
    "mujoco": ("MuJoCo, 1 million steps", "GALA-PPO, one seed", "published PPO"),
}
"""Each chart's title, and the labels of GALA's bars and of the baseline's."""

LEFT, LONGEST, TOP, HEIGHT = 124, 140, 74, 340
"""In pixels: where the bars begin, the length of a task's longer bar, the first task's place, and the whole height."""

STYLE: Final = """<style>
:root { --page: #f6f6f3; --ink: #1b1d21; --muted: #5f646d; --gala: #2f5fd0; --baseline: #a9adb4; }
@media (prefers-color-scheme: dark) {
  :root { --page: #1c1e22; --ink: #eceded; --muted: #9da3ad; --gala: #85a8ff; --baseline: #666b75; }
}
text { font: 13px system-ui, -apple-system, "Segoe UI", Helvetica, Arial, sans-serif; fill: var(--ink); }
rect { fill: var(--page); } rect.gala { fill: var(--gala); } rect.baseline { fill: var(--baseline); }
text.title { font-size: 16px; font-weight: 650; } text.baseline { fill: var(--muted); }
</style>"""


def read_scores(suite: str) -> list[dict[str, str]]:
    """Return a suite's rows."""
    with (RESULTS / "scores.csv").open(newline="") as file:
        return [row for row in csv.DictReader(file) if row["suite"] == suite]


def draw_bar(kind: str, x: float, y: float, length: float, label: str) -> str:
    """Return a bar with a label at its end. `kind` is `gala` or `baseline`."""
    return (
        f'<rect class="{kind}" x="{x}" y="{y:.0f}" width="{length:.0f}" height="12" rx="2"/>'
        f'<text class="{kind}" x="{x + length + 6:.0f}" y="{y + 11:.0f}">{label}</text>'
    )


def draw_chart(suite: str) -> str:
    """Return a suite's chart as SVG. Each task has its own scale, which starts at 0."""
    title, gala_label, baseline_label = SUITES[suite]
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 400 {HEIGHT}" width="400" height="{HEIGHT}">',
        STYLE,
        f'<rect width="400" height="{HEIGHT}" rx="12"/><text class="title" x="18" y="30">{title}</text>',
        draw_bar("gala", 18, 42, 12, gala_label),
        draw_bar("baseline", 216, 42, 12, baseline_label),
    ]
    rows = read_scores(suite)
    for index, row in enumerate(rows):
        y = TOP + index * (HEIGHT - TOP - 48) / (len(rows) - 1)
        gala, baseline = float(row["gala"]), float(row["baseline"])
        scale = LONGEST / max(gala, baseline)
        parts += [
            f'<text x="18" y="{y + 18:.0f}">{row["task"]}</text>',
            draw_bar("gala", LEFT, y, scale * gala, f"{gala:,g}"),
            draw_bar("baseline", LEFT, y + 16, scale * baseline, f"{baseline:,g} ({row['source']})"),
        ]
    return "\n".join([*parts, "</svg>\n"])


if __name__ == "__main__":
    for name in SUITES:
        (RESULTS / f"scores-{name}.svg").write_text(draw_chart(name))
