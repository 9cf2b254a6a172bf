"""Measure the wall-clock time that GALA-PPO, synchronous PPO and Stable-Baselines3's PPO take to reach a return.

    python benchmarks/time_to_return.py [--task TASK] [--conditions even uneven losses] [--seeds 1 2 3] [--output FILE]

Each contender has 64 `sleeping_simulators`: GALA-PPO and PPO in eight learners, Stable-Baselines3 in subprocesses. They
mostly sleep, so all run side by side, from a common start. The clock stops when the last 64 training episodes have the
task's mean return. The conditions are:

    even      every step takes 0.15 s
    uneven    steps and resets take log-normal times with means of 0.15 s and 1 s, and twice that for one learner
    losses    even times; every 60 s a learner is killed, and it starts again 25 s later

Stable-Baselines3 does not survive the loss of a simulator. It is frozen for the 25 s instead, as if it restarted from a
checkpoint of that very moment. Requires `pip install -e '.[benchmark,mujoco]'`.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import math
import os
import shutil
import signal
import statistics
import sys
import tempfile
import time
from collections import deque
from pathlib import Path
from typing import Final, NamedTuple

from algorithms import find_worker_pid
from contenders import BENCHMARKS, START_SECONDS, Contender, LaunchPlan, check_dependencies
from sleeping_simulators import LEARNERS, SIMULATORS

WINDOW: Final = LEARNERS * SIMULATORS
"""The episodes of one mean."""
CONDITIONS: Final = ("even", "uneven", "losses")
LOSS_PERIOD_SECONDS: Final = 60.0
ABSENCE_SECONDS: Final = 25.0
"""About the time in which a pod starts on a node that has its image."""
LIMIT_SECONDS: Final = 3000.0
STABLE_BASELINES3: Final = "Stable-Baselines3"

GRAPHS: Final = {"GALA-PPO, Ring": "Ring", "GALA-PPO, OnePeerExponential": "OnePeerExponential"}
CONTENDERS: Final = (*GRAPHS, "PPO", STABLE_BASELINES3)


class Task(NamedTuple):
    """A task's goal and settings. All contenders have rollouts of 32 steps and 10 epochs of 4 minibatches."""

    threshold: float
    discount: float
    initial_log_std: float
    ring_rate: float
    """GALA-PPO multiplies it by up to 8."""
    synchronous_rate: float
    stable_baselines3_rate: float


TASKS: Final = {
    "Pendulum-v1": Task(-300.0, 0.95, 0.0, 3e-3, 1e-2, 3e-3),
    "InvertedDoublePendulum-v5": Task(5000.0, 0.99, -0.5, 1e-3, 3e-3, 3e-3),
}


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


def write_run(folder: Path, name: str, task: str, condition: str, seed: int) -> Path:
    """Write a contender's GalaRun, with the simulators' module beside it."""
    shutil.copy(BENCHMARKS / "sleeping_simulators.py", folder)
    settings = TASKS[task]
    rates = {"PPO": settings.synchronous_rate, STABLE_BASELINES3: settings.stable_baselines3_rate}
    run = {
        "algorithm": "GALA-PPO" if name in GRAPHS else "PPO",
        "environment": {
            "id": "sleeping_simulators:SleepingBatch",
            "simulators": SIMULATORS,
            "kwargs": {"task": task, "folder": str(folder), "uneven": condition == "uneven"},
        },
        "learners": LEARNERS,
        "totalSteps": 10**9,
        "seed": seed,
        "hyperparameters": {
            "discount": settings.discount,
            "learningRate": rates.get(name, settings.ring_rate),
            "learningRateSchedule": "constant",
            "rolloutLength": 32,
            "minibatches": 4,
            "recomputeAdvantages": name != STABLE_BASELINES3,
        },
        "policy": {"initialLogStd": settings.initial_log_std},
        "topology": {"type": GRAPHS.get(name, "Ring")},
        "gossip": {"peerTimeoutSeconds": 180},  # learners wait this long for the other contenders to start
        "worker": {"gpus": 0},
        "evaluation": {"everySteps": 0},
        "code": {"path": "."},
    }
    file = folder / "run.yaml"
    document = {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "timed"}, "spec": run}
    file.write_text(json.dumps(document))
    return file


def start_contender(folder: Path, name: str, task: str, condition: str, seed: int) -> Contender:
    """Start a contender in a new folder. It waits before its first step."""
    folder.mkdir()
    file = str(write_run(folder, name, task, condition, seed))
    if name == STABLE_BASELINES3:
        command = [sys.executable, str(BENCHMARKS / "stable_baselines3_sleeping.py"), file]
    else:
        command = [sys.executable, "-P", "-m", "gala", "run", file, "--output", str(folder / "runs")]
    return Contender(folder, LaunchPlan([command], []))


def read_lines(file: Path) -> list[str]:
    """Return the complete lines of a file that others append to."""
    return file.read_text().split("\n")[:-1] if file.exists() else []


def find_crossing(lines: list[str], threshold: float) -> tuple[float | None, int]:
    """Return the time at which the mean of the last `WINDOW` whole episodes first reached `threshold`, if it has.

    Also returns the steps of all simulators until then, of which each has made half an episode since its last one.
    """
    recent: deque[tuple[float, float]] = deque(maxlen=WINDOW)
    steps, crossing = 0.0, None
    for line in lines:
        ended_at, length, score = map(float, line.split())
        steps += length
        if not math.isnan(score):
            recent.append((length, score))
            if len(recent) == WINDOW and sum(score for _, score in recent) >= threshold * WINDOW:
                crossing = ended_at
                break
    return crossing, round(steps + sum(length for length, _ in recent) / 2)


def wait_until_ready(contenders: list[Contender]) -> None:
    """Wait until all simulators wait for their first step."""
    deadline = time.monotonic() + START_SECONDS
    for contender in contenders:
        while len(read_lines(contender.folder / "ready")) < LEARNERS * SIMULATORS:
            contender.check_running(deadline)
            time.sleep(0.5)  # other processes write the file


def lose_learner(name: str, contender: Contender, rank: int, until: float) -> None:
    """Take one learner's machine away until the Unix time `until`. The caller thaws a frozen contender."""
    if name == STABLE_BASELINES3:
        contender.freeze()
    else:
        (contender.folder / "absent").write_text(str(until))
        os.kill(find_worker_pid(contender.folder / "runs" / "timed", rank), signal.SIGKILL)


def race(task: str, condition: str, seed: int, names: list[str]) -> list[Result]:
    """Run the contenders side by side until each has reached the threshold."""
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        running: dict[str, Contender] = {}
        for name in names:
            running[name] = start_contender(Path(folder, str(len(running))), name, task, condition, seed)
            stack.callback(running[name].kill)
        wait_until_ready(list(running.values()))
        cpu_before = {name: contender.count_cpu_seconds() for name, contender in running.items()}
        began, results, losses, absent_until = time.time(), [], 0, math.inf
        for contender in running.values():
            (contender.folder / "start").touch()
        while running:
            time.sleep(0.5)  # episodes carry their own times, so the interval does not affect the result
            now = time.time()
            for name, contender in list(running.items()):
                contender.check_running()
                crossing, steps = find_crossing(read_lines(contender.folder / "episodes"), TASKS[task].threshold)
                if crossing is not None or now - began > LIMIT_SECONDS:
                    seconds = round(crossing - began, 1) if crossing else None
                    cores = round((contender.count_cpu_seconds() - cpu_before[name]) / (now - began), 2)
                    results.append(Result(task, condition, seed, name, seconds, steps // LEARNERS, losses, cores))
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


def format_table(results: list[Result], conditions: list[str], names: list[str]) -> str:
    """Return the median seconds of each contender and condition, with those of every seed, as Markdown."""
    rows = [["seconds to the return", *conditions], ["---"] * (len(conditions) + 1)]
    for name in names:
        rows.append([name])
        for condition in conditions:
            seconds = [
                one.seconds or math.inf for one in results if (one.contender, one.condition) == (name, condition)
            ]
            rows[-1].append(f"{statistics.median(seconds):.0f} ({', '.join(f'{each:.0f}' for each in seconds)})")
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def main() -> None:
    """Run the benchmark and print its table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--task", default="Pendulum-v1", choices=list(TASKS))
    parser.add_argument("--conditions", nargs="+", default=list(CONDITIONS), choices=CONDITIONS)
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--only", nargs="+", default=list(CONTENDERS), choices=CONTENDERS)
    parser.add_argument("--output", type=Path, help="file to which each run is appended, as a line of JSON")
    options = parser.parse_args()
    if reason := check_dependencies(options.only):
        parser.error(reason)
    results: list[Result] = []
    for seed in options.seeds:
        for condition in options.conditions:
            for result in race(options.task, condition, seed, options.only):
                results.append(result)
                print(line := json.dumps(result._asdict()), flush=True)
                if options.output:
                    with options.output.open("a") as stream:
                        print(line, file=stream)
    print(format_table(results, options.conditions, options.only))


if __name__ == "__main__":
    main()
