"""Measure the steps that each learner of GALA-PPO and of synchronous PPO makes until its run reaches a return.

    python benchmarks/ppo/steps_to_return.py [--task TASK] [--learners 1 2 4 8 16] [--seeds 1 2 3] [--output FILE]
    python benchmarks/ppo/steps_to_return.py --task TASK --learners 8 --seeds 0 --only PPO --rates 1e-3 3e-3 1e-2

With a core for each learner, steps per learner are proportional to time. Unlike time, they can be measured on a machine
that the learners share. The simulators do not sleep, so a ring exchanges only as often as it can afford. One learner
is always plain PPO. `ppo_figures` draws the results. Requires `pip install -e '.[mujoco]'`.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Final

sys.path.append(str(Path(__file__).parents[1] / "shared"))

from ppo_contenders import (
    ONE_PEER,
    RING,
    SYNCHRONOUS,
    TASKS,
    Entry,
    find_crossing,
    print_result,
    start_contender,
    start_together,
)

CONTENDERS: Final = (SYNCHRONOUS, RING, ONE_PEER)
MIN_LEARNERS: Final = {SYNCHRONOUS: 1, RING: 2, ONE_PEER: 8}
"""For fewer than eight learners, `OnePeerExponential` differs little from a ring."""


def measure(entry: Entry) -> dict[str, Any]:
    """Train until the goal or the task's limit, of which four learners or more have half."""
    task = TASKS[entry.task]
    limit = task.max_steps // (2 if entry.learners >= 4 else 1)
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        contender = start_contender(Path(folder, "run"), entry, "none")
        stack.callback(contender.kill)
        start_together([contender], entry.learners)
        cpu_before, crossing, steps = contender.count_cpu_seconds(), None, 0
        while crossing is None and steps < limit:
            time.sleep(0.5)  # other processes write the episodes
            contender.check_running()
            crossing, steps = find_crossing(contender, task.threshold, entry.learners)
        cpu_seconds = round((contender.count_cpu_seconds() - cpu_before) / entry.learners, 1)
    return {
        **entry._asdict(),
        "reached": crossing is not None,
        "steps_per_learner": steps,
        "cpu_seconds_per_learner": cpu_seconds,
    }


def main() -> None:
    """Run the benchmark and print each run."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--task", default="Pendulum-v1", choices=list(TASKS))
    parser.add_argument("--learners", nargs="+", type=int, default=[1, 2, 4, 8, 16])
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--only", nargs="+", default=[SYNCHRONOUS, RING, ONE_PEER], choices=CONTENDERS)
    parser.add_argument("--rates", nargs="+", type=float, help="learning rates to try in place of the task's")
    parser.add_argument("--output", type=Path, help="file to which each run is appended, as a line of JSON")
    options = parser.parse_args()
    for seed, learners, name in itertools.product(options.seeds, options.learners, options.only):
        if learners >= MIN_LEARNERS[name]:
            for rate in options.rates or [TASKS[options.task].choose_rate(name, learners)]:
                print_result(measure(Entry(options.task, name, learners, rate, seed)), options.output)


if __name__ == "__main__":
    main()
