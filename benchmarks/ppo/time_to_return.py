"""Measure the wall-clock time that GALA-PPO and its rivals take to reach a return.

    python benchmarks/ppo/time_to_return.py [--task TASK] [--conditions ...] [--only ...] [--seeds 1 2 3]
        [--output FILE]

Each contender has 64 `sleeping_simulators`: GALA-PPO in one learner or in eight, PPO in eight, Stable-Baselines3 and
Sample Factory in a process each. They mostly sleep, so they can run side by side, from a common start; two
cores hold two of them. Sample Factory gets a core to itself.
The clock stops when the last 64 training episodes have the task's mean return. The conditions are:

    even      every step takes 0.15 s
    uneven    steps and resets take log-normal times with means of 0.15 s and 1 s, and twice that for one learner
    resets    even steps, and every reset takes 5 s
    slow      even steps, but one learner's take ten times as long
    costly    uneven, and an optimiser step of GALA's takes 0.5 ms for each sample
    losses    even steps; every 60 s a learner is killed, and it starts again 25 s later

Stable-Baselines3 and Sample Factory do not survive the loss of a simulator. They are frozen for the 25 s instead, as if
they restarted from a checkpoint of that very moment. `ppo_figures` draws the results, with the limit: the time that
the fewest steps of any contender take at the simulators' full rate.
Requires `pip install -e '.[benchmark,mujoco]'` and `make sample-factory`.
"""

from __future__ import annotations

import argparse
import contextlib
import math
import os
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple, cast

sys.path.extend(str(Path(__file__).parents[1] / folder) for folder in ("shared", "simulators", "speed"))

from algorithms import find_worker_pid
from contenders import Contender, check_dependencies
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
    Entry,
    find_crossing,
    print_result,
    start_contender,
    start_together,
)
from sleeping_simulators import LEARNERS, Times

CONDITIONS: Final = ("even", "uneven", "resets", "slow", "costly", "losses")
LOSS_PERIOD_SECONDS: Final = 60.0
ABSENCE_SECONDS: Final = 25.0
"""About the time in which a pod starts on a node that has its image."""
LIMIT_SECONDS: Final = 3000.0
FROZEN: Final = (STABLE_BASELINES3, SAMPLE_FACTORY)
CONTENDERS: Final = (SINGLE, INDEPENDENT, COMPLETE, RING, ONE_PEER, SYNCHRONOUS, *FROZEN)


class Result(NamedTuple):
    """One contender's run."""

    task: str
    condition: str
    seed: int
    contender: str
    learners: int
    rate: float
    max_bytes: int | None
    seconds: float | None
    """The time to the threshold; None if it was not reached within `LIMIT_SECONDS`."""
    steps_per_learner: int
    """Estimated from the episodes that have ended."""
    losses: int
    cores: float
    """CPU time per second, without that of killed processes."""


def lose_learner(name: str, contender: Contender, rank: int, until: float) -> None:
    """Take one learner's machine away until the Unix time `until`. The caller thaws a frozen contender."""
    if name in FROZEN:
        contender.freeze()
    else:
        (contender.folder / "absent").write_text(str(until))
        os.kill(find_worker_pid(contender.folder / "runs" / "timed", 0 if name == SINGLE else rank), signal.SIGKILL)


@contextlib.contextmanager
def choosing_cores(name: str, names: list[str]) -> Iterator[None]:
    """Give the processes that start in the context their cores: the last is Sample Factory's alone, if it races."""
    *others, last = cores = sorted(os.sched_getaffinity(0))
    if SAMPLE_FACTORY in names and others:
        os.sched_setaffinity(0, [last] if name == SAMPLE_FACTORY else others)
    try:
        yield
    finally:
        os.sched_setaffinity(0, cores)


def race(task: str, condition: str, seed: int, names: list[str], options: argparse.Namespace) -> list[Result]:
    """Run the contenders side by side until each has reached the threshold. `options` are the command line's."""
    learners, rate = options.learners, options.rate
    names = [name for name in names if condition != "costly" or name not in FROZEN]
    times = cast("Times", "even" if condition == "losses" else condition)
    rates = {name: rate or TASKS[task].choose_rate(name, learners) for name in names}
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        running: dict[str, Contender] = {}
        for name in names:
            with choosing_cores(name, names):
                entry = Entry(task, name, learners, rates[name], seed, options.max_bytes)
                running[name] = start_contender(Path(folder, str(len(running))), entry, times)
            stack.callback(running[name].kill)
        began = start_together(list(running.values()), learners)
        cpu_before = {name: contender.count_cpu_seconds() for name, contender in running.items()}
        results, losses, absent_until = [], 0, math.inf
        while running:
            time.sleep(2.0)  # episodes carry their own times, so the interval does not affect the result
            now = time.time()
            for name, contender in list(running.items()):
                contender.check_running()
                crossing, steps = find_crossing(contender, TASKS[task].threshold, learners)
                if crossing is not None or now - began > LIMIT_SECONDS:
                    seconds = round(crossing - began, 1) if crossing else None
                    cores = round((contender.count_cpu_seconds() - cpu_before[name]) / (now - began), 2)
                    results.append(
                        Result(
                            task,
                            condition,
                            seed,
                            name,
                            learners,
                            rates[name],
                            options.max_bytes,
                            seconds,
                            steps,
                            losses,
                            cores,
                        )
                    )
                    running.pop(name).kill()
            if now >= absent_until:
                absent_until = math.inf
                for name in running.keys() & FROZEN:
                    running[name].thaw()
            if condition == "losses" and now - began >= (losses + 0.5) * LOSS_PERIOD_SECONDS:
                losses, absent_until = losses + 1, now + ABSENCE_SECONDS
                for name, contender in running.items():
                    lose_learner(name, contender, (seed + 3 * losses) % learners, absent_until)
        return results


def main() -> None:
    """Run the benchmark and print each run."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--task", default="Pendulum-v1", choices=list(TASKS))
    parser.add_argument("--conditions", nargs="+", default=list(CONDITIONS), choices=CONDITIONS)
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--only", nargs="+", default=list(CONTENDERS), choices=CONTENDERS)
    parser.add_argument("--learners", type=int, default=LEARNERS, help="7 leaves the slow learner out")
    parser.add_argument("--rate", type=float, help="learning rate in place of the tuned ones; tune with seed 0")
    parser.add_argument("--max-bytes", type=int, help="gossip.maxBytesPerSecond")
    parser.add_argument("--output", type=Path, help="file to which each run is appended, as a line of JSON")
    options = parser.parse_args()
    if reason := check_dependencies(options.only):
        parser.error(reason)
    for seed in options.seeds:
        for condition in options.conditions:
            for result in race(options.task, condition, seed, options.only, options):
                print_result(result._asdict(), options.output)


if __name__ == "__main__":
    main()
