"""Measure the wall-clock time that policies with memory take to balance a pole with 16 slow, uneven simulators.

    python benchmarks/memory/memory_race.py [--only ...] [--seeds 1 2 3] [--rows FILE]

The task is POPGym's CartPole without velocities, and the settings are those of `memory_steps`. Each simulator has a
process, and its steps and resets sleep for log-normal times with a mean of 0.5 s. The clock runs from the first step
until the last 16 training episodes have the goal's mean return. The contenders run side by side. Requires what
`memory_steps` does, and `make sample-factory` with `pip install popgym` in its environment.
"""

from __future__ import annotations

import argparse
import json
import shutil
import sys
from functools import partial
from pathlib import Path
from typing import Any, Final

sys.path.extend(str(Path(__file__).parents[1] / folder) for folder in ("sac", "shared", "simulators"))

from contenders import BENCHMARKS, SAMPLE_FACTORY_PYTHON, Contender, LaunchPlan
from memory_steps import RECURRENT_PPO, build_spec
from ppo_contenders import SAMPLE_FACTORY, print_result
from sac_race import race
from sleeping_simulators import SIMULATORS

ROWS: Final = Path(__file__).parents[1] / "results/memory/race.jsonl"
TASK: Final = "PositionOnlyCartPoleEasy"
GOAL: Final = 0.5
"""Episodes of 100 steps. Random actions earn 0.11, and the best policy 1."""
GROUPS: Final = 2
"""The simulators, in units of `SIMULATORS`. The rivals' programs read it as the number of learners."""
LIMIT_SECONDS: Final = 1800.0
RIVALS: Final = {
    RECURRENT_PPO: [sys.executable, str(BENCHMARKS / "shared/stable_baselines3_sleeping.py")],
    SAMPLE_FACTORY: [str(SAMPLE_FACTORY_PYTHON), str(BENCHMARKS / "shared/sample_factory_sleeping.py")],
}
CONTENDERS: Final = ("GALA-PPO", *RIVALS)


def describe_run(folder: Path, name: str, seed: int) -> dict[str, Any]:
    """Return a contender's GalaRun."""
    spec = build_spec(TASK, RECURRENT_PPO if name == RECURRENT_PPO else "one learner", seed)
    learners = GROUPS if name in RIVALS else 1
    spec |= {
        "learners": learners,
        "totalSteps": 10**9,
        "environment": {
            "id": "sleeping_simulators:make_independent",
            "independent": True,
            "simulators": GROUPS * SIMULATORS // learners,
            "kwargs": {"task": spec["environment"]["id"], "folder": str(folder), "times": "long"},
        },
        "worker": {"gpus": 0},
        "evaluation": {"everySteps": 0},
        "code": {"path": "."},
    }
    return {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "timed"}, "spec": spec}


def start_contender(folder: Path, name: str, seed: int) -> Contender:
    """Start a contender in a new folder. It waits before its first step."""
    folder.mkdir()
    shutil.copy(BENCHMARKS / "simulators/sleeping_simulators.py", folder)
    (file := folder / "run.yaml").write_text(json.dumps(describe_run(folder, name, seed)))
    ours = [sys.executable, "-P", "-m", "gala", "run", "--output", str(folder / "runs")]
    return Contender(folder, LaunchPlan([[*RIVALS.get(name, ours), str(file)]], []))


def main() -> None:
    """Run the races and print each result."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--only", nargs="+", default=CONTENDERS, choices=CONTENDERS)
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--rows", type=Path, default=ROWS, help="file to which each run is appended")
    options = parser.parse_args()
    for seed in options.seeds:
        for result in race(options.only, partial(start_contender, seed=seed), GOAL, GROUPS, LIMIT_SECONDS):
            print_result({"task": TASK, "goal": GOAL, "seed": seed, **result}, options.rows)


if __name__ == "__main__":
    main()
