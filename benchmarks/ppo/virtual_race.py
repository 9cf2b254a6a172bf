"""Run the race of `time_to_return` in virtual time, where computing takes no time and a seed repeats a run exactly.

    python benchmarks/ppo/virtual_race.py [--task TASK] [--condition uneven] [--seeds 1 2 3]
        [--variants ring single ...]

The learners are the real ones, as coroutines on an in-memory network. Each variant changes one thing in the ring of
eight, to show what that thing costs: `single` is one learner, `instant` averages without delay, and `rare` sends
about one message per step. Requires `pip install -e '.[benchmark]'`.
"""

from __future__ import annotations

import argparse
import math
import sys
from collections import deque
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor

from gala_worker.algorithms.gossiping import GossipAlgorithm

sys.path.extend(str(Path(__file__).parents[1] / folder) for folder in ("shared", "simulators"))

from ppo_contenders import INDEPENDENT, SINGLE, TASKS, Entry, describe_run, print_result
from sleeping_simulators import LEARNERS, SIMULATORS, TIMINGS, TimedSimulator, Times
from virtual_run import VirtualRun

LIMIT_SECONDS: Final = 240.0


VARIANTS: Final[dict[str, dict[str, Any]]] = {
    "single": {},
    "ring": {},
    "instant": {},
    "rare": {"gossip": {"maxBytesPerSecond": 200_000}},
    "no-relay": {"gossip": {"relay": False}},
    "push-sum": {"gossip": {"mixing": "push-sum"}},
    "one-peer": {"topology": {"type": "OnePeerExponential"}},
    "exponential": {"topology": {"type": "Exponential"}},
    "complete": {"topology": {"type": "Complete"}},
}
"""The sections of the GalaRun that each variant changes."""


class InstantMean:
    """Replaces gossip of the trained parameters: all learners step from the same ones, which move by the mean step."""

    def __init__(self) -> None:
        self._steps: list[Tensor] = []
        self._shared: Tensor | None = None

    def attach(self, algorithm: GossipAlgorithm) -> None:
        """Take over a learner's trained parameters. Its observation statistics are still gossiped."""
        parameters, ring = algorithm.setup.flat.trainable, algorithm.ring
        shared = self._shared = parameters.clone() if self._shared is None else self._shared
        start, exchange = shared.clone(), ring.exchange

        def exchange_instantly(*, is_due: bool) -> Any:
            if not torch.equal(parameters, start):
                self._steps.append(parameters - start)
            if len(self._steps) == LEARNERS:
                shared.add_(torch.stack(self._steps).mean(0))
                self._steps.clear()
            mixing = exchange(is_due=is_due)
            ring.progress.history.retention = 1.0
            parameters.copy_(start.copy_(shared))
            return mixing

        ring.exchange = exchange_instantly  # type: ignore[assignment]


def race(entry: Entry, times: Times, variant: str) -> dict[str, Any]:
    """Return the seconds and the steps until the last 64 episodes have the task's mean return, or None for seconds."""
    returns: deque[float] = deque(maxlen=LEARNERS * SIMULATORS)
    spec = describe_run(Path(), entry, times)["spec"]
    for section, changes in VARIANTS[variant].items():
        spec[section] |= changes

    def record(steps: int, score: float) -> None:
        if not math.isnan(score):
            returns.append(score)

    def make_environments(rank: int) -> list[TimedSimulator]:
        num = spec["environment"]["simulators"]
        return [TimedSimulator(entry.task, (rank * num + index) // SIMULATORS, times, record) for index in range(num)]

    with VirtualRun(spec, make_environments=make_environments) as run:
        if variant == "instant":
            instant = InstantMean()
            for learner in run.learners:
                instant.attach(learner.algorithm)
        goal = TASKS[entry.task].threshold * LEARNERS * SIMULATORS
        is_reached = run.network.run_until(
            lambda: len(returns) == returns.maxlen and sum(returns) >= goal, LIMIT_SECONDS
        )
        return {"seconds": round(run.network.now, 1) if is_reached else None, "steps": run.steps}


def main() -> None:
    """Run the variants and print each run."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--task", default="Pendulum-v1", choices=list(TASKS))
    parser.add_argument("--condition", default="uneven", choices=list(TIMINGS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--variants", nargs="+", default=list(VARIANTS), choices=list(VARIANTS))
    parser.add_argument("--rate", type=float, help="learning rate in place of the tuned ones")
    parser.add_argument("--output", type=Path, help="file to which each run is appended, as a line of JSON")
    options = parser.parse_args()
    torch.set_num_threads(1)
    for seed in options.seeds:
        for name in options.variants:
            contender = SINGLE if name == "single" else INDEPENDENT
            rate = options.rate or TASKS[options.task].choose_rate(contender, LEARNERS)
            result = race(Entry(options.task, contender, LEARNERS, rate, seed), options.condition, name)
            settings = {"task": options.task, "condition": options.condition, "variant": name, "rate": rate}
            print_result({**settings, "seed": seed, **result}, options.output)


if __name__ == "__main__":
    main()
