"""Measure the return of the average of two learners that have trained apart, as after a partition of a ring of two.

    python benchmarks/ppo/rejoin.py [--seeds 6]

One A2C learner trains on Pendulum for a while, and two copies then continue with different episodes. At several
points both copies and their average play the same episodes with sampled actions. The parameters are averaged
directly, because gossip refuses to mix them (`gala_worker.gossip.history`).
"""

from __future__ import annotations

import argparse
import copy
import statistics
from typing import Final

import torch
from torch import Tensor

from gala.spec import parse
from gala_worker.algorithms.a2c.rule import A2C
from gala_worker.backends.cpu.backend import CpuBackend
from gala_worker.environments import make_simulators
from gala_worker.evaluation.episodes import evaluate
from gala_worker.model import make_policy
from gala_worker.model.flat import FlatState
from gala_worker.rollout import Collector, Stepper
from gala_worker.rollout.rewards import ReturnStatistics, configure_rewards

SPEC: Final = parse(
    {
        "apiVersion": "gala.dev/v1alpha1",
        "kind": "GalaRun",
        "metadata": {"name": "rejoin"},
        "spec": {
            "algorithm": "GALA-A2C",
            "learners": 4,
            "environment": {"id": "Pendulum-v1", "simulators": 8},
            "hyperparameters": {
                "learningRate": 2.8e-3,
                "learningRateSchedule": "constant",
                "rolloutLength": 8,
                "discount": 0.95,
                "gaeLambda": 0.9,
                "entropyCoefficient": 0,
            },
        },
    }
).spec
TOGETHER_STEPS: Final = 40_000
APART_STEPS: Final = (2_000, 10_000, 50_000, 150_000)
EPISODES: Final = 16


class Half:
    """A lone A2C learner."""

    def __init__(self, seed: int, origin: Half | None = None) -> None:
        """Start from the seed, or from a copy of the whole state of `origin`."""
        simulators = make_simulators(SPEC.environment, SPEC.environment.simulators)
        self.policy = make_policy(simulators.observation_space, simulators.action_space, SPEC.policy, seed=seed)
        self.flat = FlatState(self.policy, self.policy.gossiped_buffers())
        self.learner = A2C(self.policy, self.flat, SPEC.hyperparameters, CpuBackend())
        self.statistics: ReturnStatistics = copy.copy(origin.statistics) if origin else ReturnStatistics()
        if origin is not None:
            self.flat.vector.copy_(origin.flat.vector)
            for name, tensor in self.learner.optimizer.state.items():
                tensor.copy_(origin.learner.optimizer.state[name])
        clips, normalisation = configure_rewards(SPEC, self.statistics)
        length = SPEC.hyperparameters.rollout_length
        stepper = Stepper(simulators, self.policy, CpuBackend(), seed=seed, rollout_length=length)
        self.collector = Collector(stepper, clip_rewards=clips, normalise_rewards=normalisation)
        self.steps = 0

    def train_until(self, steps: int) -> None:
        while self.steps < steps:
            rollout = self.collector.collect()
            self.learner.update(rollout, 0.0)
            self.steps += rollout.num_steps


def score(vector: Tensor) -> float:
    """Return the mean sampled return of a flat vector [N], always on the same episodes."""
    player = Half(0)
    player.flat.vector.copy_(vector)
    simulators = make_simulators(SPEC.environment, EPISODES, for_evaluation=True)
    policy, name = player.policy.eval(), SPEC.environment.id
    return evaluate(policy, simulators, environment_id=name, episodes=EPISODES, mode="sampled", seed=1).mean_return


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--seeds", type=int, default=6, help="default: %(default)s")
    options = parser.parse_args()
    torch.set_num_threads(1)
    results: dict[int, list[tuple[float, float, float]]] = {steps: [] for steps in APART_STEPS}
    for seed in range(1, options.seeds + 1):
        common = Half(1000 * seed)
        common.train_until(TOGETHER_STEPS)
        halves = [Half(1000 * seed + offset, common) for offset in (100, 200)]
        for steps in APART_STEPS:
            for half in halves:
                half.train_until(steps)
            one, other = (half.flat.vector for half in halves)
            worse, better = sorted((score(one), score(other)))
            results[steps].append((better, worse, score((one + other) / 2)))
            print(f"seed {seed}, {steps:,} steps apart:", *(f"{each:.0f}" for each in results[steps][-1]), flush=True)
    print("| steps apart, each | better half | worse half | their average | seeds with the average below both |")
    print("|---|---|---|---|---|")
    for steps, rows in results.items():
        means = " | ".join(f"{statistics.fmean(column):,.0f}" for column in zip(*rows, strict=True))
        print(f"| {steps:,} | {means} | {sum(average < worse for _, worse, average in rows)} of {len(rows)} |")


if __name__ == "__main__":
    main()
