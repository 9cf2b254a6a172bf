"""Train Stable-Baselines3's PPO on `sleeping_simulators`, each in a subprocess, until it is interrupted.

    python benchmarks/shared/stable_baselines3_sleeping.py RUN.yaml

`ppo_contenders` writes the GalaRun, which gives the hyperparameters and the simulators' arguments.
"""

from __future__ import annotations

import argparse
import sys
from functools import partial
from pathlib import Path
from typing import cast

import torch
from stable_baselines3.common.vec_env import SubprocVecEnv

from gala import spec

sys.path.extend(str(Path(__file__).parents[1] / folder) for folder in ("simulators", "zoo"))

from sleeping_simulators import SIMULATORS, SleepingSimulator, Times
from stable_baselines3_run import make_model, wrap_normalisation


def main() -> None:
    """Train until interrupted."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("file", type=Path)
    run = spec.load(parser.parse_args().file).spec
    torch.set_num_threads(1)
    given = run.environment.kwargs
    times = cast("Times", given["times"])
    makers = [
        partial(SleepingSimulator, str(given["task"]), str(given["folder"]), index // SIMULATORS, times)
        for index in range(run.learners * SIMULATORS)
    ]
    make_model(run, wrap_normalisation(run, SubprocVecEnv(makers, start_method="fork"))).learn(run.total_steps)


if __name__ == "__main__":
    main()
