"""Draw the README's chart of GALA-SAC's race from benchmarks/results/sac/race.jsonl, and print its leads.

    python benchmarks/figures/sac_race_chart.py

A bar is the median over seeds, and a later row replaces an earlier one of the same run. Rows with `episode_steps` had
another time limit, and are left out. The other libraries' waits for a core are subtracted, and GALA's are not.
"""

from __future__ import annotations

import json
import math
import statistics
from pathlib import Path
from typing import Final

ROWS: Final = Path(__file__).parents[1] / "results/sac/race.jsonl"
OURS: Final = "GALA-SAC"
CONTENDERS: Final = (OURS, "SBX SAC, tuned", "SBX CrossQ", "Stable-Baselines3 SAC", "GALA-PPO, tuned", "GALA-PPO")
PANELS: Final = {
    ("Pendulum-v1", "uneven"): "Pendulum",
    ("Pendulum-v1", "crashing"): "with crashes",
    ("InvertedDoublePendulum-v5", "uneven"): "Double pendulum",
    ("InvertedDoublePendulum-v5", "crashing"): "with crashes",
}
WIDTH, LEFT, PANEL, LONGEST, TOP, ROW, BOTTOM = 860, 176, 170, 124, 74, 24, 38
"""In pixels: the width, where the bars begin, a panel's width, the longest bar, the first row, a row and the note."""

STYLE: Final = """<style>
:root { --page: #f6f6f3; --ink: #1b1d21; --muted: #5f646d; --gala: #2f5fd0; --baseline: #a9adb4; }
@media (prefers-color-scheme: dark) {
  :root { --page: #1c1e22; --ink: #eceded; --muted: #9da3ad; --gala: #85a8ff; --baseline: #666b75; }
}
text { font: 13px system-ui, -apple-system, "Segoe UI", Helvetica, Arial, sans-serif; fill: var(--ink); }
rect { fill: var(--page); } rect.gala { fill: var(--gala); } rect.baseline { fill: var(--baseline); }
text.title { font-size: 16px; font-weight: 650; } text.baseline { fill: var(--muted); }
</style>"""

Times = dict[tuple[str, str, str], list[float]]
"""Each seed's seconds by task, condition and contender; infinite for a miss."""


def read_times() -> Times:
    """Return the times of the race."""
    rows = [row for row in map(json.loads, ROWS.read_text().splitlines()) if "episode_steps" not in row]
    latest = {(row["task"], row["condition"], row["contender"], row["seed"]): row for row in rows}
    times: Times = {}
    for (task, condition, name, _), row in latest.items():
        share = 1 if name.startswith("GALA") else 1 - row["queued"]
        times.setdefault((task, condition, name), []).append((row["seconds"] or math.inf) * share)
    return times


def describe_seeds(times: Times) -> str:
    """Return how many seeds the bars have."""
    ours, others = ({len(each) for key, each in times.items() if (key[2] == OURS) == own} for own in (True, False))
    if ours == others == {1}:
        return "One seed each."
    first, second = (" or ".join(map(str, sorted(each))) for each in (ours, others))
    if first == second:
        return f"Medians of {first} seeds."
    return f"Medians. Seeds: {first} of {OURS}, {second} of the others."


def draw_bar(kind: str, x: float, y: float, length: float, label: str) -> str:
    """Return a bar with a label at its end. `kind` is `gala` or `baseline`."""
    return (
        f'<rect class="{kind}" x="{x}" y="{y:.0f}" width="{length:.0f}" height="12" rx="2"/>'
        f'<text class="{kind}" x="{x + length + 6:.0f}" y="{y + 11:.0f}">{label}</text>'
    )


def draw_chart(times: Times) -> str:
    """Return the chart as SVG. All panels have one scale, which starts at 0."""
    medians = {key: statistics.median(each) for key, each in times.items()}
    names = [name for name in CONTENDERS if any(key[2] == name for key in times)]
    height = TOP + len(names) * ROW + BOTTOM
    scale = LONGEST / max(filter(math.isfinite, medians.values()))
    note = f"{describe_seeds(times)} The other libraries' waits for a core are subtracted, and GALA's are not."
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" height="{height}">',
        STYLE,
        f'<rect width="{WIDTH}" height="{height}" rx="12"/>',
        '<text class="title" x="18" y="30">Seconds to learn with eight slow simulators; shorter is better</text>',
        f'<text class="baseline" x="18" y="{height - 18}">{note}</text>',
        *(f'<text x="18" y="{TOP + row * ROW + 11}">{name}</text>' for row, name in enumerate(names)),
    ]
    for column, (panel, title) in enumerate(PANELS.items()):
        x = LEFT + column * PANEL
        parts.append(f'<text x="{x}" y="{TOP - 12}" style="font-weight: 650">{title}</text>')
        for row, name in enumerate(names):
            seconds, y = medians.get((*panel, name)), TOP + row * ROW
            if seconds is None or math.isinf(seconds):
                parts.append(f'<text class="baseline" x="{x}" y="{y + 11}">{"missed" if seconds else "not run"}</text>')
            else:
                parts.append(draw_bar("gala" if name == OURS else "baseline", x, y, scale * seconds, f"{seconds:.0f}"))
    return "\n".join([*parts, "</svg>\n"])


def main() -> None:
    """Write the chart, and print the best rival's time over GALA-SAC's in each panel."""
    ROWS.with_suffix(".svg").write_text(draw_chart(times := read_times()))
    for panel in PANELS:
        ours, *others = (statistics.median(times.get((*panel, name), [math.inf])) for name in CONTENDERS)
        print(*panel, f"{min(others) / ours:.1f} times sooner")
    print(describe_seeds(times))


if __name__ == "__main__":
    main()
