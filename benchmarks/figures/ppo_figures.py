"""Draw the results of `time_to_return` and `steps_to_return`, and print their tables as Markdown.

    python benchmarks/figures/ppo_figures.py [FOLDER]

Reads `time-to-return.jsonl` and `steps-to-return.jsonl` in the folder, and writes an SVG file beside each. Runs of
seed 0 chose the learning rates, and count in no figure. Requires `pip install -e '.[report]'`.
"""

from __future__ import annotations

import argparse
import json
import math
import statistics
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import gymnasium
import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure

sys.path.extend(str(Path(__file__).parents[1] / folder) for folder in ("shared", "simulators"))

from contenders import BENCHMARKS
from ppo_contenders import (
    COMPLETE,
    INDEPENDENT,
    ONE_PEER,
    RING,
    SAMPLE_FACTORY,
    SINGLE,
    STABLE_BASELINES3,
    SYNCHRONOUS,
    TASKS,
)
from sleeping_simulators import LEARNERS, TIMINGS

Run = dict[str, Any]

CHARTED_TASK: Final = "Pendulum-v1"
LIMIT: Final = "limit"
LABELS: Final = {
    SINGLE: "GALA-PPO, one learner",
    INDEPENDENT: "GALA-PPO, ring of eight",
    COMPLETE: "GALA-PPO, complete graph",
    RING: "GALA-PPO, ring",
    ONE_PEER: "GALA-PPO, one-peer graph",
    SAMPLE_FACTORY: "Sample Factory",
    SYNCHRONOUS: "synchronous PPO",
    STABLE_BASELINES3: "Stable-Baselines3",
    LIMIT: "limit",
}
COLOURS: Final = {
    SINGLE: "#2f5fd0",
    INDEPENDENT: "#7fa2ee",
    RING: "#7fa2ee",
    ONE_PEER: "#2f5fd0",
    SAMPLE_FACTORY: "#3c9a6b",
    SYNCHRONOUS: "#d9822b",
    LIMIT: "#9aa0a8",
}
CHARTED: Final = {name: LABELS[name] for name in (SINGLE, INDEPENDENT, SAMPLE_FACTORY, SYNCHRONOUS, LIMIT)}
CONDITIONS: Final = {
    "uneven": "Uneven simulators",
    "resets": "Resets of 5 s",
    "slow": "An eighth ten times slower",
    "costly": "Costly updates",
}
"""Those of the chart."""
PAGE, INK, MUTED, GRID = "#f6f6f3", "#1b1d21", "#5f646d", "#dcdee2"
DARK: Final = {PAGE: "#1c1e22", INK: "#eceded", MUTED: "#9da3ad", GRID: "#3a3e46", COLOURS[SINGLE]: "#5580e8"}
"""The colours that change in a dark theme."""
STYLE: Final[dict[Any, Any]] = {
    "svg.fonttype": "none",
    "svg.hashsalt": "gala",
    "font.size": 10,
    "figure.facecolor": PAGE,
    "figure.constrained_layout.h_pad": 0.1,
    "figure.constrained_layout.w_pad": 0.12,
    "axes.facecolor": PAGE,
    "text.color": INK,
    "axes.labelcolor": MUTED,
    "axes.edgecolor": GRID,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "xtick.color": MUTED,
    "ytick.color": MUTED,
}


def read_runs(file: Path) -> list[Run]:
    """Return a file's runs without those of seed 0. A run that missed the goal has infinite seconds or steps."""
    runs = [run for run in map(json.loads, file.read_text().splitlines()) if run["seed"]]
    for run in runs:
        run["seconds"] = run.get("seconds") or math.inf
        run["thousands"] = run["steps_per_learner"] / 1000 if run.get("reached", True) else math.inf
    return runs


def compute_limits(runs: list[Run]) -> list[Run]:
    """Return, for each task, condition and seed, the time that the fewest steps take at the simulators' full rate."""
    limits, by_steps = [], sorted(runs, key=lambda run: -run["thousands"])
    for run in {(run["task"], run["condition"], run["seed"], run["learners"]): run for run in by_steps}.values():
        if run["condition"] in TIMINGS:
            length = gymnasium.spec(run["task"]).max_episode_steps or math.inf  # shorter episodes only raise the limit
            rate = TIMINGS[run["condition"]].count_steps_per_second(run["learners"], length)
            # The first reset is made before the clock starts.
            seconds = run["learners"] * run["steps_per_learner"] / rate - TIMINGS[run["condition"]].reset_seconds
            limits.append(run | {"contender": LIMIT, "seconds": seconds})
    return limits


def select(runs: list[Run], field: str, **where: object) -> list[float]:
    """Return a field of the runs that have the given values."""
    return [run[field] for run in runs if where.items() <= run.items()]


def print_table(runs: list[Run], field: str, column: str, show: Callable[[float], str]) -> None:
    """Print a field's median, lowest and highest, with a row for each task and contender."""
    columns = sorted({run[column] for run in runs})
    print(f"\n| {field} | {' | '.join(map(str, columns))} |\n|{'---|' * (len(columns) + 1)}")
    for task in TASKS:
        for name, label in LABELS.items():
            cells = []
            for each in columns:
                values = select(runs, field, task=task, contender=name, **{column: each})
                spread = f" ({show(min(values))} to {show(max(values))})" if len(values) > 1 else ""
                cells.append(show(statistics.median(values)) + spread if values else "")
            if any(cells):
                print(f"| {task}: {label} | {' | '.join(cells)} |")


def draw_condition(axes: Axes, runs: list[Run], condition: str) -> None:
    """Draw a bar for each contender's median time, and a dot for each seed."""
    longest = max(filter(math.isfinite, select(runs, "seconds", task=CHARTED_TASK, condition=condition)))
    for row, name in enumerate(CHARTED):
        seconds = select(runs, "seconds", task=CHARTED_TASK, condition=condition, contender=name)
        if not seconds:
            axes.text(0.04 * longest, row, "not run", va="center", color=MUTED)
            continue
        median, reached = statistics.median(seconds), list(filter(math.isfinite, seconds))
        axes.barh(row, median, 0.68, color=COLOURS[name])
        axes.plot(reached, [row] * len(reached), "o", color=INK, markersize=2.5, alpha=0.6)
        label = f"{median:.0f} s{'' if reached == seconds else '*'}"
        axes.text(max(reached) + 0.04 * longest, row, label, va="center")
    axes.set_title(CONDITIONS[condition], loc="left", fontsize=10, color=MUTED)
    axes.set(xlim=(0, 1.42 * longest), ylim=(len(CHARTED) - 0.5, -0.5), xticks=[])
    axes.set_yticks(range(len(CHARTED)), list(CHARTED.values()), color=INK)
    axes.tick_params(length=0)
    axes.spines["bottom"].set_visible(False)


def draw_times(runs: list[Run]) -> Figure:
    """Draw the time to the goal in each condition."""
    figure = Figure(figsize=(10, 3.1), layout="constrained")
    for axes, condition in zip(figure.subplots(1, len(CONDITIONS), sharey=True), CONDITIONS, strict=True):
        draw_condition(axes, runs, condition)
    title = "Time to solve Pendulum with 64 slow simulators; shorter is better"
    figure.suptitle(title, x=0.01, ha="left", fontweight="bold")
    note = "Bars: medians. Dots: seeds. Each panel has its own scale. Limit: the fewest steps without any wait."
    figure.supxlabel(note, x=0.01, ha="left", fontsize=9, color=MUTED)
    return figure


def draw_steps(runs: list[Run]) -> Figure:
    """Draw the steps per learner to the goal against the number of learners."""
    figure = Figure(figsize=(6, 3.4), layout="constrained")
    axes = figure.subplots()
    counts = sorted(set(select(runs, "learners", task=CHARTED_TASK)))
    for name in (RING, ONE_PEER, SYNCHRONOUS):
        found = {n: select(runs, "thousands", task=CHARTED_TASK, contender=name, learners=n) for n in counts}
        medians = {count: statistics.median(values) for count, values in found.items() if values}
        axes.plot(list(medians), list(medians.values()), "o-", color=COLOURS[name], markersize=4, label=LABELS[name])
        for count, values in found.items():
            axes.plot([count] * len(values), values, "o", color=COLOURS[name], markersize=2.5, alpha=0.5)
    axes.set_xscale("log", base=2)
    axes.set_xticks(counts, [f"{count:.0f}" for count in counts])
    axes.set(xlabel="learners", ylabel="thousands of steps per learner", ylim=(0, None))
    axes.grid(axis="y", color=GRID)
    axes.legend(frameon=False)
    figure.suptitle("Steps to solve Pendulum; lower is better", x=0.01, ha="left", fontweight="bold")
    return figure


def save(figure: Figure, file: Path) -> None:
    """Write a figure as SVG that follows the reader's theme."""
    figure.savefig(file, metadata={"Date": None, "Creator": None})
    svg = file.read_text()
    for colour in DARK:
        svg = svg.replace(colour, f"var(--{colour[1:]}, {colour})")
    dark = "".join(f"--{light[1:]}: {colour};" for light, colour in DARK.items())
    file.write_text(svg.replace("</style>", f"@media (prefers-color-scheme: dark) {{:root {{{dark}}}}}</style>", 1))


def main() -> None:
    """Write both figures and print the tables."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("folder", nargs="?", type=Path, default=BENCHMARKS / "results/ppo")
    folder = parser.parse_args().folder
    times, steps = read_runs(folder / "time-to-return.jsonl"), read_runs(folder / "steps-to-return.jsonl")
    times = [run for run in times + compute_limits(times) if run["learners"] == LEARNERS]
    print_table(times, "seconds", "condition", "{:.0f}".format)
    print_table(times, "thousands", "condition", "{:.1f}".format)
    print_table(times, "cores", "condition", "{:.2f}".format)
    print_table(steps, "thousands", "learners", "{:.1f}".format)
    print_table(steps, "cpu_seconds_per_learner", "learners", "{:.1f}".format)
    with matplotlib.rc_context(STYLE):
        save(draw_times(times), folder / "time-to-return.svg")
        save(draw_steps(steps), folder / "steps-to-return.svg")


if __name__ == "__main__":
    main()
