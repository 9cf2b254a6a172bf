"""Compare learning with and without V-trace when the actors' policy is k updates old.

    python benchmarks/paper/policy_lag.py [--task fork] [--lags 0 100] [--seeds 5] [--output policy-lag.json]

IMPALA's learner trains on rollouts collected with its parameters of exactly k updates ago, in one process and without
any asynchrony. The two arms differ only in the behaviour probabilities that the learner receives: the true ones, or
those of its current policy. The latter make every importance ratio 1, so that the targets are those of n-step A2C,
without correction. Equal seeds give equal results.

The tasks are CartPole and a fork that punishes early commitment. At the fork, one action ends the episode with a reward
of 0.5. The other leads through three more forks, where the right action must be taken each time to earn 1. A random
policy does better by stopping at once, and the more it stops, the less of the path it sees.
"""

from __future__ import annotations

import argparse
import json
import statistics
from collections import deque
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
import numpy.typing as npt
import torch
from pydantic import JsonValue

from gala.spec import Environment, Hyperparameters, Policy
from gala_worker.backends.cpu.backend import CpuBackend
from gala_worker.baselines.parameter_server.impala_rollouts import RolloutBatch
from gala_worker.baselines.parameter_server.impala_update import Impala
from gala_worker.environments import Episode, Simulators, Transition, make_simulators
from gala_worker.environments.base import WithoutAttributes
from gala_worker.model import PolicyNetwork, make_policy
from gala_worker.model.batch import forward_batch
from gala_worker.model.flat import FlatState
from gala_worker.rollout import Collector, Stepper

SIMULATORS = 32
ARMS = ("V-trace", "uncorrected")
NEAR, FAR = 0.5, 1.0
PATH = 3


class Fork(WithoutAttributes):
    """The deterministic fork task, as `Simulators`."""

    def __init__(self) -> None:
        self.num_simulators = SIMULATORS
        self.max_episode_steps: int | None = None
        self.observation_space: gymnasium.Space[Any] = gymnasium.spaces.Box(0.0, 1.0, (PATH + 1,), np.float32)
        self.action_space: gymnasium.Space[Any] = gymnasium.spaces.Discrete(2)
        self.environment_action_space: gymnasium.Space[Any] = self.action_space
        self._position = np.zeros(SIMULATORS, np.int64)
        self._ended = np.zeros(SIMULATORS, np.bool_)
        self._episodes: list[Episode] = []

    def reset(self, seed: int) -> npt.NDArray[Any]:
        """Put every simulator at the first fork."""
        self._position[:] = 0
        return self._observe()

    def step(self, actions: npt.NDArray[Any]) -> Transition:
        """Apply the actions: 0 stops, 1 continues."""
        dummy, at = self._ended, self._position
        goes = (actions == 1) & ~dummy
        arrives = goes & (at == PATH)
        stops = (actions == 0) & ~dummy
        rewards = np.where(arrives, FAR, np.where(stops & (at == 0), NEAR, 0.0)).astype(np.float32)
        self._ended = arrives | stops
        self._episodes += [Episode(float(rewards[i]), int(at[i]) + 1) for i in np.flatnonzero(self._ended)]
        self._position = np.where(dummy, 0, np.minimum(at + goes, PATH))
        return Transition(self._observe(), rewards, self._ended, np.zeros_like(dummy), ~dummy, dummy)

    def dismiss(self, which: npt.NDArray[np.bool_]) -> None:
        """Do nothing: dismissed simulators keep stepping."""

    def pop_episodes(self) -> list[Episode]:
        """Return the episodes that have ended since the last call."""
        episodes, self._episodes = self._episodes, []
        return episodes

    def close(self) -> None:
        """Nothing to release."""

    def _observe(self) -> npt.NDArray[Any]:
        return np.eye(PATH + 1, dtype=np.float32)[self._position]


def make_task_simulators(task: str) -> Simulators:
    """Create the simulators of a task."""
    if task == "fork":
        return Fork()
    # Gymnasium's native vector CartPole has the same physics and is several times faster than separate environments.
    kwargs: dict[str, JsonValue] = {"vectorization_mode": "vector_entry_point"}
    return make_simulators(Environment(id="CartPole-v1", simulators=SIMULATORS, kwargs=kwargs), SIMULATORS)


@dataclass(frozen=True, kw_only=True)
class Task:
    """The training settings of a task."""

    steps: int
    rollout_length: int
    learning_rate: float


TASKS = {
    "fork": Task(steps=120_000, rollout_length=8, learning_rate=5e-3),
    "cartpole": Task(steps=100_000, rollout_length=20, learning_rate=1e-2),
}


@dataclass(frozen=True, kw_only=True)
class Result:
    """The result of one run."""

    task: str
    arm: str
    lag: int
    seed: int
    steps: int
    mean_return: float
    """Mean over all training episodes, a measure of the area under the learning curve."""
    last_return: float
    """Mean over the episodes in the last tenth of the steps."""


def train(task: str, arm: str, lag: int, seed: int, steps: int | None = None) -> Result:
    """Train for `steps` steps (None: the task's default) with actors that are `lag` updates behind."""
    settings, simulators = TASKS[task], make_task_simulators(task)
    steps = steps or settings.steps
    hyper = Hyperparameters(
        learning_rate=settings.learning_rate,
        learning_rate_schedule="linear",
        rollout_length=settings.rollout_length,
        discount=0.98,
        entropy_coefficient=0.0,
        max_gradient_norm=0.5,
        rms_prop_epsilon=1e-5,
        loss_reduction="mean",
    )

    def build() -> tuple[PolicyNetwork, FlatState]:
        policy = make_policy(simulators.observation_space, simulators.action_space, Policy(), seed=seed)
        return policy, FlatState(policy, policy.gossiped_buffers())

    (policy, flat), (acting, lagging) = build(), build()
    # A frozen policy acts in torch, as the learner computes, so that both arms are bit for bit equal without a lag.
    acting.requires_grad_(False)
    learner = Impala(policy, flat, hyper, CpuBackend())
    length = settings.rollout_length
    stepper = Stepper(
        simulators, acting, CpuBackend(), seed=seed * 1000, rollout_length=length, record=True, observe=False
    )
    collector = Collector(stepper, clip_rewards=False)
    versions = deque([flat.vector.clone()], maxlen=lag + 1)
    done, episodes = 0, []
    while done < steps:
        lagging.vector.copy_(versions[0])
        rollout = collector.collect()
        batch = RolloutBatch.from_rollout(rollout)
        if arm == "uncorrected":
            batch = batch._replace(parameters=_current_distributions(policy, batch))
        learner.update(batch, done / steps)
        versions.append(flat.vector.clone())
        done += rollout.num_steps
        episodes += [(done, episode.return_) for episode in simulators.pop_episodes()]
    simulators.close()
    late = [score for when, score in episodes if when > 0.9 * steps]
    return Result(
        task=task,
        arm=arm,
        lag=lag,
        seed=seed,
        steps=steps,
        mean_return=statistics.fmean(score for _, score in episodes),
        last_return=statistics.fmean(late) if late else 0.0,
    )


@torch.no_grad()
def _current_distributions(policy: PolicyNetwork, batch: RolloutBatch) -> torch.Tensor:
    return forward_batch(policy, batch.observations, batch.starts, batch.state).parameters[: len(batch.rewards)]


def format_table(results: list[Result]) -> str:
    """Return a Markdown table of the returns: the mean over seeds, and each seed's."""
    lines = [
        "| lag, updates | targets | return in the last tenth | each seed | return over all training |",
        "|---|---|---|---|---|",
    ]
    for lag in sorted({result.lag for result in results}):
        for arm in ARMS:
            chosen = [result for result in results if (result.lag, result.arm) == (lag, arm)]
            if not chosen:
                continue
            last = [result.last_return for result in chosen]
            each = ", ".join(f"{score:.2f}" for score in last)
            overall = statistics.fmean(result.mean_return for result in chosen)
            lines.append(f"| {lag} | {arm} | {statistics.fmean(last):.2f} | {each} | {overall:.2f} |")
    return "\n".join(lines)


def main(show: Callable[[str], object] = print) -> None:
    """Run all seeds, lags and arms, and show the table after each seed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--lags", type=int, nargs="+", default=[0, 100])
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--task", choices=list(TASKS), default="fork")
    parser.add_argument("--output", type=Path)
    options = parser.parse_args()
    torch.set_num_threads(1)
    results = []
    for seed in range(1, options.seeds + 1):
        for lag in options.lags:
            for arm in ARMS:
                results.append(train(options.task, arm, lag, seed))
                if options.output is not None:
                    options.output.write_text(json.dumps([asdict(result) for result in results], indent=2) + "\n")
        show(format_table(results))


if __name__ == "__main__":
    main()
