"""Measure the wall-clock time that GALA-PPO, synchronous PPO and Stable-Baselines3's PPO take to reach a return.

    python benchmarks/time_to_return.py [--task TASK] [--conditions even uneven losses] [--seeds 1 2 3] [--output FILE]

Each contender has 64 `sleeping_simulators`: GALA-PPO and PPO in eight learners, Stable-Baselines3 in subprocesses. They
mostly sleep, so all run side by side, from a common start. The clock stops when the last 64 training episodes have the
task's mean return. The conditions are:

    even      every step takes 0.15 s
    uneven    steps and resets take log-normal times with means of 0.15 s and 1 s, and twice that for one learner
    losses    even times; every 60 s a learner is killed, and it starts again 25 s later

Stable-Baselines3 does not survive the loss of a simulator. It is frozen for the 25 s instead, as if it restarted from a
checkpoint of that very moment. `ppo_figures` draws the results.
Requires `pip install -e '.[benchmark,mujoco]'`.
"""

from __future__ import annotations

import argparse
import contextlib
import math
import os
import signal
import tempfile
import time
from pathlib import Path
from typing import Final, NamedTuple

from algorithms import find_worker_pid
from contenders import Contender, check_dependencies
from ppo_contenders import (
    ONE_PEER,
    RING,
    STABLE_BASELINES3,
    SYNCHRONOUS,
    TASKS,
    Entry,
    find_crossing,
    print_result,
    start_contender,
    start_together,
)
from sleeping_simulators import LEARNERS, Times

CONDITIONS: Final = ("even", "uneven", "losses")
LOSS_PERIOD_SECONDS: Final = 60.0
ABSENCE_SECONDS: Final = 25.0
"""About the time in which a pod starts on a node that has its image."""
LIMIT_SECONDS: Final = 3000.0
CONTENDERS: Final = (RING, ONE_PEER, SYNCHRONOUS, STABLE_BASELINES3)


class Result(NamedTuple):
    """One contender's run."""

    task: str
    condition: str
    seed: int
    contender: str
    seconds: float | None
    """The time to the threshold; None if it was not reached within `LIMIT_SECONDS`."""
    steps_per_learner: int
    """Estimated from the episodes that have ended."""
    losses: int
    cores: float
    """CPU time per second, without that of killed processes."""


def lose_learner(name: str, contender: Contender, rank: int, until: float) -> None:
    """Take one learner's machine away until the Unix time `until`. The caller thaws a frozen contender."""
    if name == STABLE_BASELINES3:
        contender.freeze()
    else:
        (contender.folder / "absent").write_text(str(until))
        os.kill(find_worker_pid(contender.folder / "runs" / "timed", rank), signal.SIGKILL)


def race(task: str, condition: str, seed: int, names: list[str]) -> list[Result]:
    """Run the contenders side by side until each has reached the threshold."""
    times: Times = "uneven" if condition == "uneven" else "even"
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        running: dict[str, Contender] = {}
        for name in names:
            entry = Entry(task, name, LEARNERS, TASKS[task].choose_rate(name, LEARNERS), seed)
            running[name] = start_contender(Path(folder, str(len(running))), entry, times)
            stack.callback(running[name].kill)
        began = start_together(list(running.values()), LEARNERS)
        cpu_before = {name: contender.count_cpu_seconds() for name, contender in running.items()}
        results, losses, absent_until = [], 0, math.inf
        while running:
            time.sleep(1.0)  # episodes carry their own times, so the interval does not affect the result
            now = time.time()
            for name, contender in list(running.items()):
                contender.check_running()
                crossing, steps = find_crossing(contender, TASKS[task].threshold, LEARNERS)
                if crossing is not None or now - began > LIMIT_SECONDS:
                    seconds = round(crossing - began, 1) if crossing else None
                    cores = round((contender.count_cpu_seconds() - cpu_before[name]) / (now - began), 2)
                    results.append(Result(task, condition, seed, name, seconds, steps, losses, cores))
                    running.pop(name).kill()
            if now >= absent_until:
                absent_until = math.inf
                if STABLE_BASELINES3 in running:
                    running[STABLE_BASELINES3].thaw()
            if condition == "losses" and now - began >= (losses + 0.5) * LOSS_PERIOD_SECONDS:
                losses, absent_until = losses + 1, now + ABSENCE_SECONDS
                for name, contender in running.items():
                    lose_learner(name, contender, (seed + 3 * losses) % LEARNERS, absent_until)
        return results


def main() -> None:
    """Run the benchmark and print each run."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--task", default="Pendulum-v1", choices=list(TASKS))
    parser.add_argument("--conditions", nargs="+", default=list(CONDITIONS), choices=CONDITIONS)
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--only", nargs="+", default=list(CONTENDERS), choices=CONTENDERS)
    parser.add_argument("--output", type=Path, help="file to which each run is appended, as a line of JSON")
    options = parser.parse_args()
    if reason := check_dependencies(options.only):
        parser.error(reason)
    for seed in options.seeds:
        for condition in options.conditions:
            for result in race(options.task, condition, seed, options.only):
                print_result(result._asdict(), options.output)


if __name__ == "__main__":
    main()
