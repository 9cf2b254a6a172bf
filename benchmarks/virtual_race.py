"""Run the race of `time_to_return` in virtual time, where computing takes no time and a seed repeats a run exactly.

    python benchmarks/virtual_race.py [--task TASK] [--condition uneven] [--seeds 1 2 3] [--variants ring single ...]

The learners are the real ones, as coroutines on an in-memory network. Each variant changes one thing in the ring of
eight, to show what that thing costs: `single` is one learner, `instant` averages without delay, and `rare` sends
about one message per step. Requires `pip install -e '.[benchmark]'`.
"""

from __future__ import annotations

import argparse
import contextlib
import math
import tempfile
from collections import deque
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final
from unittest import mock

import greenlet
import torch
from ppo_contenders import INDEPENDENT, SINGLE, TASKS, Entry, describe_run, print_result
from sleeping_simulators import LEARNERS, SIMULATORS, TIMINGS, TimedSimulator, Times
from torch import Tensor

from gala.plan import Address, RunPlan, plan, training_seed
from gala.spec import parse
from gala_worker.algorithms import gossiping
from gala_worker.algorithms.base import PolicySetup, Setup
from gala_worker.algorithms.gala import Gala
from gala_worker.checkpointing.state import Counters
from gala_worker.flat import FlatState
from gala_worker.gossip.pacing import ExchangePacer
from gala_worker.gossip.relay import Relay
from gala_worker.model import make_policy
from gala_worker.rewards import configure_rewards
from gala_worker.rollout import Collector
from gala_worker.testing.network import MemoryNetwork
from gala_worker.testing.simulators import VirtualSimulators

TICK_SECONDS: Final = 0.03
"""A learner acts at most this often, which saves CPU time. It lengthens the steps, so compare their counts."""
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

    def attach(self, algorithm: Gala) -> None:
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
            parameters.copy_(start.copy_(shared))
            return mixing

        ring.exchange = exchange_instantly  # type: ignore[assignment]


class Race:
    """One run. It ends when the last 64 episodes have the task's mean return."""

    def __init__(self, entry: Entry, times: Times, variant: str) -> None:
        self.network, self.entry, self.times = MemoryNetwork(), entry, times
        self.returns: deque[float] = deque(maxlen=LEARNERS * SIMULATORS)
        document = describe_run(Path(), entry, times)
        for section, changes in VARIANTS[variant].items():
            document["spec"][section] |= changes
        self.plan: RunPlan = plan(
            parse(document), uid="race", address=lambda rank: Address(gossip=f"r{rank}:1", http="")
        )
        self.counters: list[Counters] = []
        self.instant = InstantMean() if variant == "instant" else None

    def run(self) -> dict[str, Any]:
        """Return the seconds and the steps to the goal; the seconds are None if it was not reached."""
        with contextlib.ExitStack() as stack:
            stack.enter_context(mock.patch.object(Relay, "start", autospec=True, side_effect=self._poll))
            stack.enter_context(mock.patch.object(ExchangePacer, "is_due", _is_affordable))
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            for rank in self.plan.ranks:
                self.network.schedule(0.0, greenlet.greenlet(partial(self._train, rank, folder)).switch)
            goal = TASKS[self.entry.task].threshold * LEARNERS * SIMULATORS
            is_reached = self.network.run_until(
                lambda: len(self.returns) == self.returns.maxlen and sum(self.returns) >= goal, LIMIT_SECONDS
            )
        steps = sum(counters.steps for counters in self.counters)
        return {"seconds": round(self.network.now, 1) if is_reached else None, "steps": steps}

    def _poll(self, relay: Relay) -> None:
        self.network.schedule(relay.poll(), partial(self._poll, relay))

    def _sleep(self, seconds: float) -> None:
        coroutine = greenlet.getcurrent()
        self.network.schedule(max(seconds, TICK_SECONDS), coroutine.switch)
        coroutine.parent.switch()

    def _record(self, steps: int, score: float) -> None:
        if not math.isnan(score):
            self.returns.append(score)

    def _train(self, rank: int, folder: Path) -> None:
        spec, me, cpu = self.plan.spec, self.plan.learner(rank), torch.device("cpu")
        num = spec.environment.simulators
        machines = [(rank * num + index) // SIMULATORS for index in range(num)]
        environments = [TimedSimulator(self.entry.task, machine, self.times, self._record) for machine in machines]
        simulators: Any = VirtualSimulators(environments, lambda: self.network.now, self._sleep)
        policy = make_policy(simulators.observation_space, simulators.action_space, spec.policy, seed=self.plan.seed)
        flat, counters = FlatState(policy, policy.gossiped_buffers()), Counters()
        loop: Any = SimpleNamespace(call_soon=lambda function: None)
        resources: dict[str, Any] = {"plan": self.plan, "me": me, "flat": flat, "device": cpu, "loop": loop}
        setup = Setup(**resources, incarnation=1, learner_dir=folder, stopping=lambda: False, make_state=bytes)
        acting = PolicySetup(policy=policy, observation_space=simulators.observation_space, compute_type=torch.float32)
        with mock.patch.object(gossiping, "GrpcTransport", return_value=self.network.transport(rank)):
            algorithm = Gala(setup, acting)
        self.counters.append(counters)
        collector = Collector(
            simulators,
            policy,
            rollout_length=spec.hyperparameters.rollout_length,
            clip_rewards=False,
            normalise_rewards=configure_rewards(spec, counters.return_statistics)[1],
            compute_type=torch.float32,
            device=cpu,
            seed=training_seed(me, num),
            discount=spec.hyperparameters.discount,
            record=True,
        )
        algorithm.open()
        self._sleep(0.0)  # until all listen
        algorithm.begin(collector, counters)
        if self.instant:
            self.instant.attach(algorithm)
        while True:
            algorithm.step(counters, measure=False)
            counters.wall_seconds = self.network.now


def _is_affordable(pacer: ExchangePacer, learners: int) -> bool:
    return True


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
            result = Race(Entry(options.task, contender, LEARNERS, rate, seed), options.condition, name).run()
            settings = {"task": options.task, "condition": options.condition, "variant": name, "rate": rate}
            print_result({**settings, "seed": seed, **result}, options.output)


if __name__ == "__main__":
    main()
