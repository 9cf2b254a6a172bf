"""The tasks, contenders and goal that `steps_to_return` and `time_to_return` share.

A contender has reached the goal when its last episodes, one for each simulator, have the task's mean return.
"""

from __future__ import annotations

import json
import math
import shutil
import sys
import time
from collections import deque
from pathlib import Path
from typing import Any, Final, NamedTuple

sys.path.append(str(Path(__file__).parents[1] / "simulators"))

from contenders import BENCHMARKS, SAMPLE_FACTORY_PYTHON, START_SECONDS, Contender, LaunchPlan
from sleeping_simulators import LEARNERS, SIMULATORS, STEP_SECONDS, TIMINGS, Times

SINGLE: Final = "GALA-PPO, one learner, independent"
INDEPENDENT: Final = "GALA-PPO, Ring, independent"
COMPLETE: Final = "GALA-PPO, Complete, independent"
RING: Final = "GALA-PPO, Ring"
ONE_PEER: Final = "GALA-PPO, OnePeerExponential"
SYNCHRONOUS: Final = "PPO"
STABLE_BASELINES3: Final = "Stable-Baselines3"
SAMPLE_FACTORY: Final = "Sample Factory"
SETTLING_SECONDS: Final = 3.0
"""For the last imports and connections, which are no part of the race."""


class Task(NamedTuple):
    """A task's goal and settings. Our two learning rates are the best of `steps_to_return --rates` with seed 0."""

    threshold: float
    max_steps: int
    """The steps after which one learner has failed."""
    discount: float
    initial_log_std: float
    single_rate: float
    """That of one learner. GALA-PPO has it with any number of learners, and multiplies it by up to 16."""
    synchronous_rate: float
    """For eight learners or more."""
    sample_factory_rate: float = 1e-2
    stable_baselines3_rate: float = 3e-3
    pooled_rate: float = 2e-2
    """That of one learner with all 64 independent simulators."""

    def choose_rate(self, contender: str, learners: int) -> float:
        """Return the learning rate. That of synchronous PPO grows geometrically from one learner to eight."""
        if contender == SYNCHRONOUS:
            share = min(1.0, math.log(learners, LEARNERS))
            return float(f"{self.single_rate ** (1 - share) * self.synchronous_rate**share:.2g}")
        others = {
            SINGLE: self.pooled_rate,
            STABLE_BASELINES3: self.stable_baselines3_rate,
            SAMPLE_FACTORY: self.sample_factory_rate,
        }
        return others.get(contender, self.single_rate)


TASKS: Final = {
    "Pendulum-v1": Task(-300.0, 30_000, 0.95, 0.0, 3e-3, 1e-2),
    "InvertedDoublePendulum-v5": Task(5000.0, 60_000, 0.99, -0.5, 1e-3, 1e-2),
    # These two had no part in the choice of the rolling window's rule.
    "Acrobot-v1": Task(-100.0, 40_000, 0.99, 0.0, 3e-3, 3e-3, 3e-3),
    "Reacher-v5": Task(-6.0, 60_000, 0.95, -0.5, 3e-3, 1e-2),  # doing nothing earns about -11
}


class Entry(NamedTuple):
    """One contender's settings. All have rollouts of 32 steps, and 10 epochs of 4 minibatches."""

    task: str
    contender: str
    learners: int
    rate: float
    seed: int
    max_bytes_per_second: int | None = None


def describe_run(folder: Path, entry: Entry, times: Times) -> dict[str, Any]:
    """Return a contender's GalaRun. `SINGLE` has the simulators of all the entry's learners."""
    task, name = TASKS[entry.task], entry.contender
    learners, is_independent = 1 if name == SINGLE else entry.learners, name in (SINGLE, INDEPENDENT, COMPLETE)
    run: dict[str, Any] = {
        "algorithm": "PPO" if name in (SYNCHRONOUS, STABLE_BASELINES3) else "GALA-PPO",
        "environment": {
            "id": f"sleeping_simulators:{'make_independent' if is_independent else 'SleepingBatch'}",
            "independent": is_independent,
            "simulators": SIMULATORS * entry.learners // learners,
            "kwargs": {"task": entry.task, "folder": str(folder), "times": times},
        },
        "learners": learners,
        "totalSteps": 10**9,
        "seed": entry.seed,
        "hyperparameters": {
            "discount": task.discount,
            "learningRate": entry.rate,
            "learningRateSchedule": "constant",
            "rolloutLength": 32,
            "minibatches": 4,
            "recomputeAdvantages": name != STABLE_BASELINES3,
        },
        "policy": {"initialLogStd": task.initial_log_std},
        "topology": {"type": {ONE_PEER: "OnePeerExponential", COMPLETE: "Complete"}.get(name, "Ring")},
        # Learners wait for the peer timeout for the other contenders to start.
        # The simulators take an index only for their times, so the relay is safe.
        "gossip": {
            "peerTimeoutSeconds": 180,
            "relay": name not in (SYNCHRONOUS, STABLE_BASELINES3) or None,
            "maxBytesPerSecond": entry.max_bytes_per_second,
        },
        "worker": {"gpus": 0},
        "evaluation": {"everySteps": 0},
        "code": {"path": "."},
    }
    if seconds := TIMINGS[times].sample_seconds:
        run["callbacks"] = [{"id": "sleeping_simulators:CostlyUpdates", "kwargs": {"sample_seconds": seconds}}]
    return {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "timed"}, "spec": run}


def start_contender(folder: Path, entry: Entry, times: Times) -> Contender:
    """Start a contender in a new folder. It waits before its first step."""
    folder.mkdir()
    shutil.copy(BENCHMARKS / "simulators/sleeping_simulators.py", folder)
    file = str(folder / "run.yaml")
    Path(file).write_text(json.dumps(describe_run(folder, entry, times)))
    if entry.contender == STABLE_BASELINES3:
        command = [sys.executable, str(BENCHMARKS / "shared/stable_baselines3_sleeping.py"), file]
    elif entry.contender == SAMPLE_FACTORY:
        command = [str(SAMPLE_FACTORY_PYTHON), str(BENCHMARKS / "shared/sample_factory_sleeping.py"), file]
    else:
        command = [sys.executable, "-P", "-m", "gala", "run", file, "--output", str(folder / "runs")]
    return Contender(folder, LaunchPlan([command], []))


def start_together(contenders: list[Contender], learners: int) -> float:
    """Wait until all simulators wait for their first step, let them make it, and return its Unix time."""
    deadline = time.monotonic() + START_SECONDS
    for contender in contenders:
        while _count_ready(contender) < learners * SIMULATORS:
            contender.check_running(deadline)
            time.sleep(0.5)  # other processes write the file
    time.sleep(SETTLING_SECONDS)
    began = time.time() + 3 * STEP_SECONDS  # the simulators look for the file once per step time
    for contender in contenders:
        (written := contender.folder / "start.new").write_text(str(began))
        written.rename(contender.folder / "start")
    return began


def find_crossing(contender: Contender, threshold: float, learners: int) -> tuple[float | None, int]:
    """Return the Unix time at which the contender reached the goal, if it has, and its steps per learner until then.

    The steps are those of the episodes that have ended, and half an episode for each simulator.
    """
    window = learners * SIMULATORS
    recent: deque[tuple[float, float]] = deque(maxlen=window)
    steps, total, crossing = 0.0, 0.0, None
    for line in _read_lines(contender.folder / "episodes"):
        ended_at, length, score = map(float, line.split())
        steps += length
        if not math.isnan(score):
            total += score - (recent[0][1] if len(recent) == window else 0.0)
            recent.append((length, score))
            if len(recent) == window and total >= threshold * window:
                crossing = ended_at
                break
    return crossing, round((steps + sum(length for length, _ in recent) / 2) / learners)


def print_result(result: dict[str, Any], output: Path | None) -> None:
    """Print a result as a line of JSON, and append that to `output`."""
    print(line := json.dumps(result), flush=True)
    if output:
        with output.open("a") as stream:
            print(line, file=stream)


def _count_ready(contender: Contender) -> int:
    """Count the waiting simulators, and the few of Sample Factory's that start only once others have stepped."""
    latecomers = SIMULATORS if (contender.folder / "sample-factory").exists() else 0
    return len(_read_lines(contender.folder / "ready")) + latecomers


def _read_lines(file: Path) -> list[str]:
    """Return the complete lines of a file that others append to."""
    return file.read_text().split("\n")[:-1] if file.exists() else []
