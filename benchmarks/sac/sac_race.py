"""Measure the wall-clock time that GALA-SAC and its rivals take to reach a return with eight slow simulators.

    python benchmarks/sac/sac_race.py [--tasks ...] [--conditions ...] [--only ...] [--seeds 1] [--rows FILE]

Each simulator has a process, and its steps and resets sleep for log-normal times with a mean of 0.1 s. The clock runs
from the first step until the last eight training episodes have the task's mean return. In the condition `crashing`, one
step in 500 fails, and a new simulator takes 5 s to start. GALA restarts it by itself; the others get a wrapper.

The contenders of `--only` run side by side, so name no more than the cores carry: `sac_rivals` need up to one each.
A run's `queued` tells whether they did. Requires `pip install -e '.[benchmark,mujoco]'`.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

sys.path.extend(str(Path(__file__).parents[1] / folder) for folder in ("shared", "simulators"))

import ppo_contenders
from contenders import BENCHMARKS, Contender, LaunchPlan
from ppo_contenders import SINGLE, TASKS, Entry, find_crossing, print_result, start_together
from sac_rivals import RIVALS
from sleeping_simulators import SIMULATORS

ROWS: Final = Path(__file__).parents[1] / "results/sac/race.jsonl"
GOALS: Final = {"Pendulum-v1": -300.0, "InvertedDoublePendulum-v5": 1000.0}
CRASH_CHANCES: Final = {"uneven": 0.0, "crashing": 1 / 500}
LIMIT_SECONDS: Final = 900.0
TOTAL_STEPS: Final = 100_000
"""More than the simulators can make within the limit."""
TUNED: Final = "GALA-PPO, tuned"
CONTENDERS: Final = ("GALA-SAC", "GALA-PPO", TUNED, *RIVALS)


def describe_run(folder: Path, name: str, task: str, condition: str, seed: int) -> dict[str, Any]:
    """Return a contender's GalaRun. Tuned GALA-PPO has the settings of one learner in `steps_to_return`."""
    run = ppo_contenders.describe_run(folder, Entry(task, SINGLE, 1, TASKS[task].single_rate, seed), "brief")
    kept = ("learners", "seed", "worker", "evaluation", "code", *(("hyperparameters", "policy") * (name == TUNED)))
    run["spec"] = {key: run["spec"][key] for key in kept} | {
        "algorithm": "GALA-PPO" if name == TUNED else name,
        "totalSteps": TOTAL_STEPS,
        "environment": {
            "id": "crashing_simulators:make_independent",
            "independent": True,
            "simulators": SIMULATORS,
            "kwargs": {"task": task, "folder": str(folder), "crash_chance": CRASH_CHANCES[condition]},
        },
    }
    return run


def start_contender(folder: Path, name: str, task: str, condition: str, seed: int) -> Contender:
    """Start a contender in a new folder. It waits before its first step."""
    folder.mkdir()
    for module in ("sleeping_simulators.py", "crashing_simulators.py"):
        shutil.copy(BENCHMARKS / "simulators" / module, folder)
    (file := folder / "run.yaml").write_text(json.dumps(describe_run(folder, name, task, condition, seed)))
    if name in RIVALS:
        command = [sys.executable, str(BENCHMARKS / "sac/sac_rivals.py"), name, str(file)]
    else:
        command = [sys.executable, "-P", "-m", "gala", "run", str(file), "--output", str(folder / "runs")]
    return Contender(folder, LaunchPlan([command], []))


def race(
    names: list[str],
    start: Callable[[Path, str], Contender],
    goal: float,
    groups: int = 1,
    limit: float = LIMIT_SECONDS,
) -> Iterator[dict[str, Any]]:
    """Run the contenders side by side, and yield each one's result when it has reached the goal or the limit.

    Each has `groups` x `SIMULATORS` simulators, and `start` launches it in a new folder. The limit is in seconds.
    A result's `seconds` are None for a miss. `cores` is its CPU time per second, `queued` the time per second that
    its busiest thread waited for a core, and `load` the machine's load average.
    """
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        running: dict[str, Contender] = {}
        for name in names:
            running[name] = start(Path(folder, str(len(running))), name)
            stack.callback(running[name].kill)
        began, loads = start_together(list(running.values()), groups), []
        before = {name: (each.count_cpu_seconds(), each.read_thread_seconds()) for name, each in running.items()}
        while running:
            time.sleep(2.0)  # episodes carry their own times, so the interval does not affect the result
            loads.append(os.getloadavg()[0])
            for name, contender in list(running.items()):
                contender.check_running()
                elapsed, (crossing, steps) = time.time() - began, find_crossing(contender, goal, groups)
                if crossing is None and elapsed < limit:
                    continue
                (cpu_before, old), new = before[name], contender.read_thread_seconds()
                _, queued = max((new[key][0] - old[key][0], new[key][1] - old[key][1]) for key in new.keys() & old)
                crashes = contender.folder / "crashes"
                times = map(float, crashes.read_text().split() if crashes.exists() else ())
                yield {
                    "contender": name,
                    "seconds": round(crossing - began, 1) if crossing else None,
                    "steps": steps * groups,
                    "crashes": sum(crossing is None or each < crossing for each in times),
                    "cores": round((contender.count_cpu_seconds() - cpu_before) / elapsed, 2),
                    "queued": round(queued / elapsed, 3),
                    "load": round(sum(loads) / len(loads), 1),
                }
                running.pop(name).kill()


def main() -> None:
    """Run the races and print each result."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--tasks", nargs="+", default=list(GOALS), choices=list(GOALS))
    parser.add_argument("--conditions", nargs="+", default=list(CRASH_CHANCES), choices=list(CRASH_CHANCES))
    parser.add_argument("--only", nargs="+", default=CONTENDERS[:3], choices=CONTENDERS)
    parser.add_argument("--seeds", nargs="+", type=int, default=[1])
    parser.add_argument("--rows", type=Path, default=ROWS, help="file to which each run is appended")
    options = parser.parse_args()
    for seed, condition, task in itertools.product(options.seeds, options.conditions, options.tasks):
        start = partial(start_contender, task=task, condition=condition, seed=seed)
        for result in race(options.only, start, GOALS[task]):
            print_result({"task": task, "condition": condition, "seed": seed, **result}, options.rows)


if __name__ == "__main__":
    main()
