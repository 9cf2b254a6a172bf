"""Measure the CPU time of a gradient step of GALA-SAC, Stable-Baselines3's SAC and SBX's SAC, on one core.

    python benchmarks/sac/sac_gradient_step.py [--rounds 20] [--rows FILE]

A step draws a minibatch of Hopper's steps, and updates the actor, two critics, their targets and the temperature. All
contenders have the same layers and minibatch; only GALA-SAC's critics also normalise theirs. SBX makes eight steps in
one compiled call. The contenders take turns in short rounds, so that noise affects all alike, and ratios are medians
over the rounds. Requires `pip install -e '.[benchmark,mujoco]'`.
"""

from __future__ import annotations

import argparse
import importlib
import os
import statistics
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

import torch

from gala.spec.learning import DEFAULT_MINIBATCH_STEPS

sys.path.append(str(Path(__file__).parents[1] / "shared"))

from ppo_contenders import print_result
from virtual_run import VirtualRun

TASK: Final = "Hopper-v5"
OURS: Final = "GALA-SAC"
PACKAGES: Final = {"Stable-Baselines3": "stable_baselines3", "SBX": "sbx"}
SIZES: Final[tuple[dict[str, Any], ...]] = (
    {},
    {"policy": {"hiddenSizes": [256, 256]}, "hyperparameters": {"minibatchSteps": 256}},
)
"""GALA-SAC's defaults, and those of the others."""
BUFFER_STEPS: Final = 512
CALL_STEPS: Final = 8
ROUND_CALLS: Final = 3


def make_rival(package: str, actor: list[int], critic: list[int], minibatch: int) -> Callable[[], object]:
    """Return a function that makes `CALL_STEPS` gradient steps with a package's SAC."""
    arguments = {"learning_starts": BUFFER_STEPS, "policy_kwargs": {"net_arch": {"pi": actor, "qf": critic}}}
    model = importlib.import_module(package).SAC("MlpPolicy", TASK, seed=1, device="cpu", **arguments)
    # SBX's call returns its losses as numbers, so it has finished by then.
    return partial(model.learn(BUFFER_STEPS).train, CALL_STEPS, minibatch)


def time_step(train: Callable[[], object]) -> float:
    """Return the mean CPU milliseconds of a step in one round, in all threads."""
    began = time.process_time()
    for _ in range(ROUND_CALLS):
        train()
    return 1000 * (time.process_time() - began) / (ROUND_CALLS * CALL_STEPS)


def measure(size: dict[str, Any], rounds: int) -> dict[str, Any]:
    """Return the sizes, the milliseconds, and the lowest, median and highest ratio of each rival's to ours."""
    with VirtualRun({"algorithm": OURS, "environment": {"id": TASK}, "learners": 1, "totalSteps": 10**5} | size) as run:
        run.train(BUFFER_STEPS)
        learner, hyper = run.learners[0].algorithm, run.plan.spec.hyperparameters

        def train() -> None:
            for _ in range(CALL_STEPS):
                learner.rule.step(learner.experience, hyper.learning_rate, 1.0)
            learner.rule.pause(learner.experience)

        sizes: dict[str, Any] = {
            "actor": [
                each.out_features for each in learner.rule.policy.trunk.modules() if type(each) is torch.nn.Linear
            ],
            "critic": [weight.shape[2] for weight in learner.rule.policy.critics.online[:-2:2]],
            "minibatch": hyper.minibatch_steps or DEFAULT_MINIBATCH_STEPS,
        }
        contenders = {OURS: train} | {name: make_rival(package, **sizes) for name, package in PACKAGES.items()}
        # The first round compiles.
        times = [{name: time_step(each) for name, each in contenders.items()} for _ in range(1 + rounds)][1:]
    ratios = {name: [each[name] / each[OURS] for each in times] for name in PACKAGES}
    return sizes | {
        "milliseconds": {name: round(statistics.median(each[name] for each in times), 2) for name in contenders},
        "ratios": {
            name: [round(ratio, 2) for ratio in (min(each), statistics.median(each), max(each))]
            for name, each in ratios.items()
        },
    }


def main() -> None:
    """Measure both sizes and print the results."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--rows", type=Path, help="file to which each size's result is appended, as a line of JSON")
    options = parser.parse_args()
    os.sched_setaffinity(0, [max(os.sched_getaffinity(0))])  # JAX starts a thread for each core that it may use
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # as a learner does
    for size in SIZES:
        print_result(measure(size, options.rounds), options.rows)


if __name__ == "__main__":
    main()
