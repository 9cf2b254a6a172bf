"""Measure the template racetrack with and without its recorded controller, by steps and in virtual time.

    python examples/racetrack.py && python benchmarks/sac/sac_recorded.py [--seeds 1 2 3]

Each line has a run's steps so far and the returns of three greedy episodes. Requires `pip install -e '.[racetrack]'`,
and several CPU minutes.
"""

from __future__ import annotations

import argparse
import itertools
import os
import sys
from pathlib import Path
from typing import Final

import gymnasium
import torch

from gala.spec.parsing import loader
from gala_worker.evaluation.episodes import make_evaluation_policy
from gala_worker.model import PolicyNetwork
from gala_worker.model.flat import FlatState
from gala_worker.system.user_code.user_modules import import_object

sys.path.append(str(Path(__file__).parents[1] / "shared"))

from virtual_run import VirtualRun

CHECKS: Final = (400, 700, 1200, 2000)
TEST_SEEDS: Final = range(1000, 1003)


@torch.no_grad()
def play(policy: PolicyNetwork, track: gymnasium.Env[object, object], seed: int) -> float:
    """Return the return of one greedy episode."""
    observation, total, is_over = track.reset(seed=seed)[0], 0.0, False
    while not is_over:
        action = policy.actions.mode(policy(torch.as_tensor(observation).reshape(1, -1)).parameters)
        observation, reward, terminated, truncated, _ = track.step(action[0].numpy())
        total, is_over = total + float(reward), terminated or truncated
    return total


def main() -> None:
    """Make the runs."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    seeds = parser.parse_args().seeds
    torch.set_num_threads(1)
    os.chdir(Path(__file__).parents[2])
    spec = dict(loader.read("examples/racetrack.yaml")["spec"])
    spec["environment"] = spec["environment"] | {"independent": False}
    track = import_object("spec.environment.id", spec["environment"]["id"])()
    for seed, experience in itertools.product(seeds, ([{"minari": "racetrack/controller-v0"}], None)):
        with VirtualRun(spec | {"seed": seed, "experience": experience}) as run:
            policy = make_evaluation_policy(run.plan.spec, run.learners[0].agent.simulators)
            flat = FlatState(policy, policy.gossiped_buffers())
            for steps in CHECKS:
                run.train(steps)
                flat.vector.copy_(run.average())
                returns = [round(play(policy, track, each)) for each in TEST_SEEDS]
                print(f"seed {seed}, {'recorded' if experience else 'alone'}, {run.steps} steps: {returns}", flush=True)


if __name__ == "__main__":
    main()
