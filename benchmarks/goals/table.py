"""The table of benchmarks/results/goals.md."""

from __future__ import annotations

from typing import Final

from control.table import Row

from goals.tasks import THRESHOLDS

HEADER: Final = (
    *("task", "contender", "seeds"),
    *(f"steps to {100 * threshold:.0f} %" for threshold in THRESHOLDS),
    *("last success rate, %", "CPU seconds"),
)


def format_steps(run: Row, threshold: float) -> str:
    """Return the steps of the first check that reached `threshold`, or "> N" if the last, at N steps, had not."""
    return next((f"{steps:,}" for steps, rate in run["checks"] if rate >= threshold), f"> {run['checks'][-1][0]:,}")


def format_table(rows: list[Row]) -> str:
    """Return a Markdown table with a line for each task and contender. A cell lists the seeds in order."""
    groups: dict[tuple[str, str], list[list[str]]] = {}
    for run in sorted(rows, key=lambda run: (run["task"], run["contender"], run["seed"])):
        steps = [format_steps(run, threshold) for threshold in THRESHOLDS]
        cells = [str(run["seed"]), *steps, f"{100 * run['checks'][-1][1]:.0f}", f"{run['cpu_seconds']:,.0f}"]
        groups.setdefault((run["task"], run["contender"]), []).append(cells)
    lines = [[*key, *map("; ".join, zip(*runs, strict=True))] for key, runs in groups.items()]
    return "\n".join(f"| {' | '.join(line)} |" for line in [HEADER, ["---"] * len(HEADER), *lines])
