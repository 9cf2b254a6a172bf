"""Measure the steps that the default `gossip.maxBytesPerSecond` costs a ring with a 256 x 256 MLP, in virtual time.

    python benchmarks/ppo/byte_limit.py [--rows FILE] [--learners 4 8] [--seeds 1 2 3]

The task is Pendulum, with the settings and the goal of `more_learners.py`. Runs that have a row are skipped.
"""

from __future__ import annotations

import argparse
import itertools
import sys
from pathlib import Path
from typing import Any, Final

import torch

from gala.algorithms import GALA_PPO

sys.path.append(str(Path(__file__).parents[1] / "shared"))

import defaults
import more_learners
from ppo_contenders import print_result
from virtual_run import VirtualRun

ROWS: Final = Path(__file__).parents[1] / "results/ppo/byte-limit.jsonl"
TASK: Final = "Pendulum-v1"
LIMITS: Final = {"default": None, "none": 10**12}
CHECKS: Final = range(16_000, 120_001, 2_000)


def measure(learners: int, seed: int, limit: str) -> dict[str, Any]:
    """Return the steps of all learners until they reach the goal, or None, and the first one's traffic."""
    spec = more_learners.build_spec(TASK, GALA_PPO, learners, seed)
    spec |= {"policy": {"hiddenSizes": [256, 256]}, "gossip": {"maxBytesPerSecond": LIMITS[limit]}}
    with VirtualRun(spec) as run:
        has_reached, reached = more_learners.make_judge(run.plan.spec, run, more_learners.find_goal(TASK)), None
        for steps in CHECKS:
            run.train(steps)
            if has_reached(run.average(), run.steps):
                reached = steps
                break
        _, algorithm, counters = run.learners[0]
        edges = [edge for edge in algorithm.stats().edges if edge.direction == "out"]
        return {
            "steps": reached,
            "messagesPerUpdate": round(sum(edge.messages for edge in edges) / counters.updates, 1),
            "bytesPerSecond": round(sum(edge.bytes for edge in edges) / run.network.now),
        }


def main() -> None:
    """Make the missing runs, and print their rows."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rows", type=Path, default=ROWS)
    parser.add_argument("--learners", nargs="+", type=int, default=[4, 8])
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    options = parser.parse_args()
    torch.set_num_threads(1)
    for seed, learners, limit in itertools.product(options.seeds, options.learners, LIMITS):
        name = {"learners": learners, "seed": seed, "limit": limit}
        if not any(name.items() <= row.items() for row in defaults.read_rows(options.rows)):
            print_result(name | measure(**name), options.rows)


if __name__ == "__main__":
    main()
