"""Measure PPO on Crafter, whose resets are slow: with independent simulators, in lockstep, and in Stable-Baselines3.

    python benchmarks/ppo/real_simulator.py [--steps 8000] [--seed 1] [--only NAME ...]

Each contender has one learner and eight simulators in a process each, and runs alone. The clock runs from the first
step of a simulator to the last. Requires `pip install -e '.[benchmark]' crafter`.
"""

from __future__ import annotations

import argparse
import json
import shutil
import statistics
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Final

sys.path.extend(str(Path(__file__).parents[1] / folder) for folder in ("shared", "simulators"))

from contenders import BENCHMARKS, Contender, LaunchPlan, check_dependencies

SIMULATORS: Final = 8
ROLLOUT_LENGTH: Final = 64
RATE: Final = 5e-4
INDEPENDENT, LOCKSTEP, STABLE_BASELINES3 = CONTENDERS = ("independent", "lockstep", "Stable-Baselines3")
CHECKED_STEPS: Final = 100
"""The first steps, which do not count because `gala run` makes some to check the environment."""


def write_run(folder: Path, name: str, seed: int) -> Path:
    """Write a contender's GalaRun, with the game's module beside it. It has PPO's defaults for images."""
    shutil.copy(BENCHMARKS / "simulators/crafter_game.py", folder)
    environment = {"id": "crafter_game:Crafter", "simulators": SIMULATORS, "kwargs": {"folder": str(folder)}}
    run = {
        "algorithm": "GALA-PPO",
        "environment": environment | {"independent": name == INDEPENDENT, "processes": SIMULATORS},
        "learners": 1,
        "totalSteps": 10**9,
        "seed": seed,
        "hyperparameters": {"rolloutLength": ROLLOUT_LENGTH, "learningRate": RATE},
        "policy": {"network": "nature-32"},
        "worker": {"gpus": 0},
        "code": {"path": "."},
    }
    document = {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "crafter"}, "spec": run}
    (file := folder / "run.yaml").write_text(json.dumps(document))
    return file


def train_stable_baselines3(folder: str, seed: int) -> None:
    """Train its PPO with the same settings, until the process is killed."""
    from crafter_game import Crafter
    from stable_baselines3 import PPO
    from stable_baselines3.common.vec_env import SubprocVecEnv, VecNormalize

    makers = [partial(Crafter, folder, seed * SIMULATORS + index) for index in range(SIMULATORS)]
    simulators = VecNormalize(SubprocVecEnv(makers, start_method="fork"), norm_obs=False)
    sizes = {"n_steps": ROLLOUT_LENGTH, "batch_size": ROLLOUT_LENGTH * SIMULATORS // 4, "n_epochs": 4}
    PPO("CnnPolicy", simulators, RATE, clip_range=0.1, ent_coef=0.01, vf_coef=0.25, seed=seed, **sizes).learn(10**9)


def measure(name: str, steps: int, seed: int) -> dict[str, object]:
    """Return the steps per second of a contender, and the mean returns of the two halves of its episodes."""
    with tempfile.TemporaryDirectory() as top:
        folder = Path(top)
        if name == STABLE_BASELINES3:
            command = [sys.executable, __file__, "--train-in", top, "--seed", str(seed)]
        else:
            command = [sys.executable, "-P", "-m", "gala", "run", str(write_run(folder, name, seed)), "--output", top]
        (log := folder / "steps").touch()
        contender = Contender(folder, LaunchPlan([command], []))
        try:
            while len(times := log.read_text().split("\n")[CHECKED_STEPS:-1]) < steps:
                contender.check_running()
                time.sleep(2.0)  # steps carry their own times, so the interval does not affect the result
        finally:
            contender.kill()
        returns = [float(line.split()[1]) for line in (folder / "episodes").read_text().splitlines()]
    halves = [round(statistics.fmean(half), 2) for half in (returns[: len(returns) // 2], returns[len(returns) // 2 :])]
    rate = steps / (float(times[steps - 1]) - float(times[0]))
    return {
        "contender": name,
        "seed": seed,
        "steps_per_second": round(rate, 1),
        "episodes": len(returns),
        "returns": halves,
    }


def main() -> None:
    """Run the benchmark and print each run."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--steps", type=int, default=8000)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--only", nargs="+", default=list(CONTENDERS), choices=CONTENDERS)
    parser.add_argument("--train-in", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.train_in:
        train_stable_baselines3(options.train_in, options.seed)
    if reason := check_dependencies(options.only):
        parser.error(reason)
    for name in options.only:
        print(json.dumps(measure(name, options.steps, options.seed)), flush=True)


if __name__ == "__main__":
    main()
