"""Repeat the rings of `more_learners.py` with real processes, and measure their steps and seconds to its goal.

    python benchmarks/ppo/more_learners_real.py [--rows FILE] [--tasks ...] [--learners 1 2 4] [--seeds 1 2 3]

Learner 0 saves its parameters at that program's checks, and they are scored after the run, so that no evaluation takes
a core from the training. The seconds count from the start of the training, and need an idle core for each learner.
"""

from __future__ import annotations

import argparse
import itertools
import math
import os
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

import torch

import gala
from gala import names
from gala.algorithms import GALA_PPO
from gala_worker.callbacks import Context
from gala_worker.players import open_plan

sys.path.append(str(Path(__file__).parents[1] / "shared"))

import defaults
import more_learners
from ppo_contenders import print_result

ROWS: Final = more_learners.ROWS.with_name("more-learners-real.jsonl")
MARGIN: Final = 1.3
"""A run ends at this multiple of the most steps that a seed has needed in virtual time."""
FILE: Final = "history.pt"


class History:
    """A callback that keeps the steps, the seconds and the parameters at the first update after each check."""

    def __init__(self) -> None:
        self._began, self._steps = 0.0, 0
        self._kept: list[tuple[int, float, torch.Tensor]] = []

    def on_start(self, learner: Context) -> None:
        self._began = self._began or time.monotonic()

    def on_update(self, learner: Context) -> None:
        if any(self._steps < check <= learner.steps for check in more_learners.CHECKS):
            vector = learner._parts.algorithm.setup.flat.vector
            self._kept.append((learner.steps, time.monotonic() - self._began, vector.clone()))
        self._steps = learner.steps

    def on_end(self, learner: Context) -> None:
        torch.save(self._kept, learner.directory / FILE)


def measure(task: str, learners: int, seed: int) -> dict[str, Any]:
    """Return the steps of all learners and the seconds until the goal, or None; and the run's length and speed."""
    same = {"task": task, "algorithm": GALA_PPO, "learners": learners}
    virtual = [row["steps"] for row in defaults.read_rows(more_learners.ROWS) if same.items() <= row.items()]
    end = min(round(MARGIN * max(each or more_learners.TOTAL_STEPS for each in virtual)), more_learners.TOTAL_STEPS)
    spec = more_learners.build_spec(task, GALA_PPO, learners, seed) | {
        "callbacks": [{"id": "more_learners_real:History"}],
        "evaluation": {"everySteps": 0, "episodes": 1},
        "runPolicy": {"finishAtSteps": end},
    }
    document = {"apiVersion": names.API_VERSION, "kind": names.KIND, "metadata": {"name": "run"}, "spec": spec}
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        path = gala.train(document, output=folder, progress=False).path
        kept = torch.load(path / names.learner_directory(0) / FILE)
        has_reached = more_learners.make_judge(open_plan(path).spec, stack, more_learners.find_goal(task))
        steps, seconds = next(((at, after) for at, after, vector in kept if has_reached(vector, at)), (None, None))
    times = {"seconds": seconds and round(seconds, 1), "stepsPerSecond": round(kept[-1][0] / kept[-1][1])}
    return {"steps": steps, "endedAt": end} | (times if learners <= len(os.sched_getaffinity(0)) else {})


def format_times(rows: list[dict[str, Any]]) -> str:
    """Return a Markdown table of each seed's seconds with one learner and with two, and the ratios of the medians."""
    lines = [["seconds", "one learner", "two", "times sooner", "times the steps per second"], ["---"] * 5]
    for task in more_learners.TASKS:
        sides = [[row for row in rows if (row["task"], row["learners"]) == (task, count)] for count in (1, 2)]
        if not all(side and all("seconds" in row for row in side) for side in sides):
            continue
        cells = (", ".join(str(row["seconds"] or "missed") for row in side) for side in sides)
        one, two = (statistics.median(row["seconds"] or math.inf for row in side) for side in sides)
        base, speed = (statistics.median(row["stepsPerSecond"] for row in side) for side in sides)
        sooner = f"{one / two:.1f}" if math.isfinite(one + two) else ""
        lines.append([task.rpartition(":")[2], *cells, sooner, f"{speed / base:.1f}"])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def main() -> None:
    """Make the missing runs, and print the times."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rows", type=Path, default=ROWS)
    parser.add_argument("--tasks", nargs="+", choices=more_learners.TASKS, default=more_learners.TASKS)
    parser.add_argument("--learners", nargs="+", type=int, choices=more_learners.LEARNERS, default=[1, 2, 4])
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    options = parser.parse_args()
    torch.set_num_threads(1)
    for values in itertools.product(options.seeds, options.tasks, options.learners):
        name = dict(zip(("seed", "task", "learners"), values, strict=True))
        if not any(name.items() <= row.items() for row in defaults.read_rows(options.rows)):
            print_result(name | measure(**name), options.rows)
    print(format_times(defaults.read_rows(options.rows)))


if __name__ == "__main__":
    main()
