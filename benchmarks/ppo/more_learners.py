"""Measure how much sooner 2, 4 and 8 learners reach one learner's score, in steps per learner and in virtual time.

    python benchmarks/ppo/more_learners.py [--rows FILE] [--tasks ...] [--algorithms ...] [--learners ...]
        [--seeds 1 2 3]

All runs have the same file but for `learners`: 16 simulators each, which share one learner's batch. The goal is
nine tenths of the way from random actions to one learner's sampled score in `defaults.py`, whose requirements apply.
Synchronous PPO is computed as one learner with all its simulators, which makes the same updates except that it
normalises the advantages of all ranks together. Runs that have a row are skipped.
"""

from __future__ import annotations

import argparse
import itertools
import math
import statistics
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any, Final

import matplotlib
import torch
from matplotlib.figure import Figure
from torch import Tensor

from gala.algorithms import GALA_PPO, PPO
from gala.spec import RunSpec
from gala.spec.defaults import DEFAULT_SIMULATORS
from gala_worker.evaluation.episodes import evaluate, make_evaluation_policy, make_evaluation_simulators
from gala_worker.model.flat import FlatState

sys.path.extend(str(Path(__file__).parents[1] / folder) for folder in ("figures", "shared"))

import defaults
from ppo_contenders import SINGLE, SYNCHRONOUS, print_result
from ppo_figures import COLOURS, GRID, MUTED, STYLE, save
from virtual_run import VirtualRun

ROWS: Final = Path(__file__).parents[1] / "results/ppo/more-learners.jsonl"
TASKS: Final = (*defaults.TASKS, *defaults.HELD_OUT)
LEARNERS: Final = (1, 2, 4, 8)
TOTAL_STEPS: Final = 3 * defaults.STEPS
GOAL_SHARE: Final = 0.9
"""The whole way would be a matter of luck on the tasks whose score has levelled off."""
CHECKS: Final = tuple(round(TOTAL_STEPS / 1.1**power) for power in reversed(range(40)))
"""The steps at which the mean of the learners is scored."""
EPISODES: Final = (5, 20)
"""It has reached the goal if the mean of a few episodes has, and then that of more."""


def find_goal(task: str) -> float:
    """Return the score to reach."""
    rows = [row for row in defaults.read_rows(defaults.ROWS) if (row["task"], row["steps"]) == (task, defaults.STEPS)]
    low, high = (
        statistics.mean(row["sampled"] for row in rows if row["contender"] == name)
        for name in (defaults.RANDOM, "GALA-1")
    )
    return round(float(low + GOAL_SHARE * (high - low)), 3)


def make_judge(spec: RunSpec, stack: ExitStack, goal: float) -> Callable[[Tensor, int], bool]:
    """Return a function that plays new episodes with the parameters [N] at some steps, and says if they suffice."""
    groups = {num: stack.enter_context(closing(make_evaluation_simulators(spec, num))) for num in EPISODES}
    policy = make_evaluation_policy(spec, groups[EPISODES[0]])
    flat = FlatState(policy, policy.gossiped_buffers())

    def has_reached(vector: Tensor, steps: int) -> bool:
        flat.vector.copy_(vector)
        play = partial(evaluate, policy, environment_id=spec.environment.id, mode="sampled")
        return all(play(group, episodes=num, seed=steps + num).mean_return >= goal for num, group in groups.items())

    return has_reached


def build_spec(task: str, algorithm: str, learners: int, seed: int) -> dict[str, Any]:
    """Return a contender's spec."""
    ring = learners if algorithm == GALA_PPO else 1
    return {
        "algorithm": GALA_PPO,
        "environment": {"id": task, "totalSimulators": DEFAULT_SIMULATORS * learners},
        "learners": ring,
        "totalSteps": TOTAL_STEPS,
        "seed": seed,
        "hyperparameters": {"stepsPerUpdate": 2048},
    }


def measure(task: str, algorithm: str, learners: int, seed: int) -> dict[str, Any]:
    """Return the goal, and the steps of all learners until they reach it; None if they do not."""
    goal, began = find_goal(task), time.process_time()
    with VirtualRun(build_spec(task, algorithm, learners, seed)) as run:
        has_reached, reached = make_judge(run.plan.spec, run, goal), None
        for steps in CHECKS:
            if steps <= run.steps:  # a whole rollout has passed this check too
                continue
            run.train(steps)
            if has_reached(run.average(), run.steps):
                reached = run.steps
                break
    return {"goal": goal, "steps": reached, "cpuSeconds": round(time.process_time() - began)}


def compute_speedup(rows: list[dict[str, Any]], task: str, algorithm: str, learners: int) -> float:
    """Return one learner's median steps over the median steps per learner of these; 0 if they fail, NaN if not run."""

    def find_median(*contender: object) -> float:
        found = [row for row in rows if (row["task"], row["algorithm"], row["learners"]) == (task, *contender)]
        return float(statistics.median(row["steps"] or math.inf for row in found)) if found else math.nan

    return learners * find_median(GALA_PPO, 1) / find_median(algorithm if learners > 1 else GALA_PPO, learners)


def format_table(rows: list[dict[str, Any]]) -> str:
    """Return a Markdown table of the speed-ups."""
    columns = list(itertools.product((GALA_PPO, PPO), LEARNERS[1:]))
    lines = [["times sooner", *(f"{name}, {count}" for name, count in columns)], ["---"] * (1 + len(columns))]
    for task in TASKS:
        speedups = (compute_speedup(rows, task, *column) for column in columns)
        cells = ("" if math.isnan(each) else f"{each:.1f}" if each else "not reached" for each in speedups)
        lines.append([task.rpartition(":")[2], *cells])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def draw_speedups(rows: list[dict[str, Any]]) -> Figure:
    """Draw each task's speed-ups against the number of learners."""
    figure = Figure(figsize=(10, 5), layout="constrained")
    lines = {PPO: ("synchronous PPO", COLOURS[SYNCHRONOUS]), GALA_PPO: ("GALA-PPO", COLOURS[SINGLE])}
    for axes, task in zip(figure.subplots(2, 4, sharex=True, sharey=True).flat, TASKS, strict=True):
        axes.plot(LEARNERS, LEARNERS, "--", color=MUTED, linewidth=0.8, label="in proportion")
        for algorithm, (label, colour) in lines.items():
            found = [compute_speedup(rows, task, algorithm, count) for count in LEARNERS]
            axes.plot(LEARNERS, [each or math.nan for each in found], "o-", color=colour, markersize=4, label=label)
            missed = [count for count, each in zip(LEARNERS, found, strict=True) if not each]
            axes.plot(missed, [0.85 if algorithm == PPO else 1.1] * len(missed), "x", color=colour)
        name = task.rpartition(":")[2].rpartition("-")[0] + " *" * (task in defaults.HELD_OUT)
        axes.set_title(name, loc="left", fontsize=10)
        axes.set(xscale="log", yscale="log")
        axes.set_xticks(LEARNERS, map(str, LEARNERS))
        axes.set_yticks([*LEARNERS, 16], [f"{each}\N{MULTIPLICATION SIGN}" for each in (*LEARNERS, 16)])
        axes.minorticks_off()
        axes.grid(axis="y", color=GRID)
        axes.set_xlabel("learners")
        axes.label_outer()
    figure.axes[1].legend(frameon=False, fontsize=9, reverse=True, loc="upper left")
    title = "How much sooner more learners reach a score, in steps per learner, with stepsPerUpdate set"
    figure.suptitle(title, x=0.01, ha="left", fontweight="bold")
    note = "Medians of three seeds, in virtual time. A cross: not reached. * No part in any tuning."
    figure.supxlabel(note, x=0.01, ha="left", fontsize=9, color=MUTED)
    return figure


def main() -> None:
    """Make the missing runs, print the table, and draw the chart beside the rows."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rows", type=Path, default=ROWS)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=TASKS)
    parser.add_argument("--algorithms", nargs="+", choices=(GALA_PPO, PPO), default=(GALA_PPO, PPO))
    parser.add_argument("--learners", nargs="+", type=int, choices=LEARNERS, default=LEARNERS)
    parser.add_argument("--seeds", nargs="*", type=int, default=[1, 2, 3])
    options = parser.parse_args()
    torch.set_num_threads(1)
    for values in itertools.product(options.tasks, options.seeds, options.algorithms, options.learners):
        name = dict(zip(("task", "seed", "algorithm", "learners"), values, strict=True))
        if values[2:] != (PPO, 1) and not any(name.items() <= row.items() for row in defaults.read_rows(options.rows)):
            print_result(name | measure(**name), options.rows)
    print(format_table(rows := defaults.read_rows(options.rows)))
    with matplotlib.rc_context(STYLE):
        save(draw_speedups(rows), options.rows.with_suffix(".svg"))


if __name__ == "__main__":
    main()
