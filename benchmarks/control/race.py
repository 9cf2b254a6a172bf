"""Race GALA-SAC, from scratch and on the controller, against the tuned SBX on the costly simulator, by the clock.

    PYTHONPATH=benchmarks python -m control.race [--only ...] [--seeds 1] [--seconds 110] [--rows FILE]

The contenders run in turn, each with two simulators of the task `highway` in a process each, so they need two idle
cores. The clock starts at the first step. The score at any time is the mean return of the last eight training episodes,
with their exploration. A run lasts `--seconds`, and its row has the time at which that score first reached the goal.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import sys
import tempfile
import time
from pathlib import Path
from statistics import fmean
from typing import Any, Final

sys.path.extend(str(Path(__file__).parents[1] / folder) for folder in ("sac", "shared"))

from contenders import BENCHMARKS, START_SECONDS, Contender, LaunchPlan
from ppo_contenders import SETTLING_SECONDS, print_result
from sac_rivals import TUNED_SBX

from control.measure import describe_environment
from control.scenarios import Step
from control.table import CORRECTING, SBX, SCRATCH
from control.tasks import Training

ROWS: Final = BENCHMARKS / "results/control/race.jsonl"
TASK: Final = "highway"
GOAL: Final = 60.0
"""About three quarters of the controller's score."""
SIMULATORS: Final = 2
WINDOW: Final = 8
FIRST_INDEX: Final = 10
"""That of a training's simulators; docs/reference/environments.md gives the indices."""

Episode = tuple[float, int, float]
"""The seconds at its end, its steps and its return."""


class Racing(Training):
    """Waits before its first step until `folder` has the file `start`, and appends its episodes to `episodes`."""

    def __init__(self, folder: str, simulator_index: int = FIRST_INDEX) -> None:
        super().__init__(TASK)
        self._folder, self._races = Path(folder), simulator_index >= FIRST_INDEX  # the check before training does not
        self._steps, self._return = 0, 0.0

    def step(self, action: Any) -> Step:
        if not self._races:
            return super().step(action)
        while not (self._folder / "start").exists():
            (self._folder / f"ready-{os.getpid()}").touch()
            time.sleep(0.02)  # another process creates the file
        result = super().step(action)
        self._steps, self._return = self._steps + 1, self._return + float(result[1])
        if result[2] or result[3]:
            with (self._folder / "episodes").open("a") as stream:
                stream.write(json.dumps([time.time(), self._steps, self._return, bool(result[2])]) + "\n")
            self._steps, self._return = 0, 0.0
        return result


def summarise(episodes: list[Episode]) -> dict[str, Any]:
    """Return the `seconds` until the goal, which are None for a miss, and the `score` and `steps` at the end.

    The steps are those of the episodes that have ended.
    """
    scores = [
        (episodes[end - 1][0], fmean(score for _, _, score in episodes[end - WINDOW : end]))
        for end in range(WINDOW, len(episodes) + 1)
    ]
    return {
        "seconds": next((round(seconds, 1) for seconds, score in scores if score >= GOAL), None),
        "score": round(scores[-1][1], 1) if scores else None,
        "steps": sum(steps for _, steps, _ in episodes),
    }


def start_contender(folder: Path, name: str, seed: int) -> Contender:
    """Start a contender. It waits before its first step."""
    environment = describe_environment(TASK, correction=name == CORRECTING) | {
        "id": "control.race:Racing",
        "kwargs": {"folder": str(folder)},
        "simulators": SIMULATORS,
        "independent": True,
    }
    spec = {"algorithm": "GALA-SAC", "environment": environment, "learners": 1, "totalSteps": 10_000, "seed": seed}
    run = {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "race"}, "spec": spec}
    (file := folder / "run.yaml").write_text(json.dumps(run))
    if name == SBX:
        command = [sys.executable, str(BENCHMARKS / "sac/sac_rivals.py"), TUNED_SBX, str(file)]
    else:
        command = [sys.executable, "-P", "-m", "gala", "run", str(file), "--output", str(folder / "runs")]
    return Contender(folder, LaunchPlan([command], []))


def race(name: str, seed: int, seconds: float) -> dict[str, Any]:
    """Run one contender. `cores` is its CPU time per second, and `load` the machine's load average at the end."""
    with tempfile.TemporaryDirectory() as temporary:
        contender = start_contender(folder := Path(temporary), name, seed)
        try:
            deadline = time.monotonic() + START_SECONDS
            while len(list(folder.glob("ready-*"))) < SIMULATORS:
                contender.check_running(deadline)
                time.sleep(0.2)  # other processes create the files
            time.sleep(SETTLING_SECONDS)
            (folder / "episodes").touch()
            cpu_before, began = contender.count_cpu_seconds(), time.time()
            (folder / "start").touch()
            time.sleep(seconds)
            contender.check_running()
            cores = (contender.count_cpu_seconds() - cpu_before) / seconds
        finally:
            contender.kill()
        lines = (folder / "episodes").read_text().splitlines()
    ended = [each for each in map(json.loads, lines) if each[0] <= began + seconds]
    episodes = [(round(end - began, 1), steps, round(score, 1)) for end, steps, score, _ in sorted(ended)]
    machine = {"cores": round(cores, 2), "load": round(os.getloadavg()[0], 1)}
    return summarise(episodes) | {"failures": sum(each[3] for each in ended), **machine, "episodes": episodes}


def main() -> None:
    """Run the race, and print each result."""
    names = [CORRECTING, SCRATCH, SBX]
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--only", nargs="+", choices=names, default=names)
    parser.add_argument("--seeds", nargs="+", type=int, default=[1])
    parser.add_argument("--seconds", type=float, default=110.0)
    parser.add_argument("--rows", type=Path, default=ROWS, help="file to which each run is appended")
    options = parser.parse_args()
    os.environ["PYTHONPATH"] = str(BENCHMARKS.resolve())
    for seed, name in itertools.product(options.seeds, options.only):
        run = {"task": TASK, "contender": name, "seed": seed, "goal": GOAL, "cap": options.seconds}
        print_result(run | race(name, seed, options.seconds), options.rows)


if __name__ == "__main__":
    main()
