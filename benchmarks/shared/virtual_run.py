"""A gossiping or synchronous run in virtual time, where computing takes no time and a seed repeats a run exactly.

The learners are the real ones, as coroutines on an in-memory network. Every exchange is affordable, as it is with slow
simulators, and the limit in bytes is that of a cluster.

An environment with the attribute `owed_seconds` adds the time of its steps and resets to it. It may run in simulator
processes (`virtual_processes`). Other environments take `STEP_SECONDS`.
"""

from __future__ import annotations

import contextlib
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final, NamedTuple, Self
from unittest import mock

import greenlet
import numpy as np
import torch
from torch import Tensor
from virtual_processes import VirtualGroups, list_timed, pop_seconds, virtual_simulator_processes

from gala import names
from gala.plan import Address, plan
from gala.spec import parse
from gala_worker.algorithms import gossiping
from gala_worker.algorithms.base import Algorithm, Setup, StepKeeper
from gala_worker.algorithms.catch_up import CatchUp
from gala_worker.baselines.allreduce import a2c
from gala_worker.checkpointing import checkpoint
from gala_worker.checkpointing.state import ACTION_GENERATOR, Counters, capture, restore
from gala_worker.environments.pool.simulators import PooledSimulators
from gala_worker.gossip.pacing import ExchangePacer
from gala_worker.gossip.relay import Relay
from gala_worker.rollout import Hooks
from gala_worker.training import agent as agents

sys.path.append(str(Path(__file__).parents[2] / "tests/support"))
from doubles.network import MemoryNetwork
from doubles.simulators import VirtualSimulators

STEP_SECONDS: Final = 0.15
"""The mean time of a step in lockstep. It varies by a tenth, so that the learners' phases drift."""
TICK_SECONDS: Final = 0.03
"""A learner acts at most this often, which saves CPU time. It lengthens the steps, so compare their counts."""


class VirtualLearner(NamedTuple):
    """The parts of one rank."""

    agent: agents.Agent
    algorithm: Any
    counters: Counters


class VirtualRun(contextlib.ExitStack):
    """One run. Inside its context, the `learners` train while the `network` advances."""

    def __init__(
        self,
        spec: Mapping[str, Any],
        *,
        latency_seconds: float = 0.001,
        slowness: Mapping[int, float] | None = None,
        make_environments: Callable[[int], Sequence[Any]] | None = None,
        folder: Path | None = None,
        training_rewards: Callable[[Any, Tensor], Tensor] | None = None,
    ) -> None:
        """Plan the run.

        Args:
            slowness: the factor on `STEP_SECONDS` of some ranks.
            make_environments: returns a rank's environments for `VirtualSimulators`, which have their own times. By
                default the spec's simulators step in lockstep.
            folder: where `save` writes the checkpoints. The learners resume from those that are there.
            training_rewards: stands for that of the run's callbacks, which are not called.
        """
        super().__init__()
        run = parse({"apiVersion": names.API_VERSION, "kind": names.KIND, "metadata": {"name": "run"}, "spec": spec})
        self.plan = plan(run, uid="run", address=lambda rank: Address(gossip=f"r{rank}:1", http=""))
        self.network = MemoryNetwork(latency_seconds=latency_seconds)
        self.learners: list[VirtualLearner] = []
        self._slowness, self._make_environments = slowness or {}, make_environments
        self._random = np.random.default_rng(self.plan.seed)
        self._training_rewards = training_rewards
        self._coroutines: list[Any] = []
        self._folder, self._generators = folder, list[torch.Generator]()
        self._waiting: list[Any] = []
        """The coroutines in `_wait_until`."""

    def __enter__(self) -> Self:
        try:
            self._start()
        except BaseException:
            self.close()  # the patches would otherwise outlast the run
            raise
        return self

    def _start(self) -> None:
        self.enter_context(mock.patch.object(Relay, "start", autospec=True, side_effect=self._poll))
        self.enter_context(mock.patch.object(CatchUp, "start", autospec=True, side_effect=self._fetch))
        self.enter_context(mock.patch.object(ExchangePacer, "is_due", _is_affordable))
        if self._make_environments:
            self.enter_context(mock.patch.object(agents, "_make_training_simulators", self._make_simulators))
        self.enter_context(virtual_simulator_processes(lambda: self.network.now, self._sleep))
        groups = VirtualGroups(len(self.plan.ranks), self._wait_until)
        self.enter_context(mock.patch.object(a2c, "GroupBuilder", return_value=groups))
        folder = self._folder or Path(self.enter_context(tempfile.TemporaryDirectory()))
        made = [self._make_learner(rank, folder / names.learner_directory(rank)) for rank in self.plan.ranks]
        self.learners = [learner for learner, _ in made]
        for rank, ((agent, algorithm, counters), generator_state) in enumerate(made):
            take_step = partial(self._take_step, rank, agent.simulators, list_timed(agent.simulators))
            hooks = Hooks(between_steps=take_step, training_rewards=self._training_rewards)
            stepper = agent.begin(algorithm, seed_offset=counters.updates, hooks=hooks)
            assert stepper is not None
            if generator_state is not None:
                stepper.restore_rng_state(generator_state)
            self._generators.append(stepper.generator)
            algorithm.begin(stepper, counters)
            self._coroutines.append(coroutine := greenlet.greenlet(partial(self._train, algorithm, counters)))
            self.network.schedule(0.0, coroutine.switch)
            self.callback(coroutine.throw)

    @property
    def steps(self) -> int:
        """The steps of all learners."""
        return sum(learner.counters.steps for learner in self.learners)

    def train(self, steps: float = np.inf) -> None:
        """Advance until the learners have made these steps in all, or have ended."""
        self.network.run_until(lambda: self.steps >= steps or all(each.dead for each in self._coroutines), np.inf)

    def average(self) -> Tensor:
        """Return the mean [N] of the learners' vectors, which would be the final model."""
        return torch.stack([learner.agent.flat.vector for learner in self.learners]).mean(0)

    def save(self) -> None:
        """Write each learner's checkpoint, as a stop at this moment would."""
        for (agent, algorithm, counters), generator in zip(self.learners, self._generators, strict=True):
            algorithm.refresh_progress()
            if isinstance(algorithm, StepKeeper):
                algorithm.before_checkpoint()
            state = capture(agent.flat, algorithm.checkpoint_tensors(), counters, generator)
            checkpoint.save(algorithm.setup.learner_dir / names.CHECKPOINTS_DIRECTORY, state)

    def _make_learner(self, rank: int, folder: Path) -> tuple[VirtualLearner, Tensor | None]:
        """Return a learner, and the state of its action RNG if it resumes."""
        me, cpu = self.plan.learner(rank), torch.device("cpu")
        agent = agents.Agent(self.plan, me, device=cpu, threads=1)
        self.callback(agent.close)
        agent.calibrate(lambda: None)
        loop: Any = SimpleNamespace(call_soon=lambda function: None)
        parts: dict[str, Any] = {"plan": self.plan, "me": me, "flat": agent.flat, "device": cpu, "traits": agent.traits}
        setup = Setup(**parts, loop=loop, incarnation=1, learner_dir=folder, stopping=lambda: False, make_state=bytes)
        with mock.patch.object(gossiping, "GrpcTransport", return_value=self.network.transport(rank)):
            algorithm = agent.make_algorithm(setup)
        stored = checkpoint.load_latest(folder / names.CHECKPOINTS_DIRECTORY, agent.flat.schema.hash)
        algorithm.open(resumes=stored is not None)
        if (start := restore([stored], rank, agent.flat, algorithm.optimizer_state)) is None:
            return VirtualLearner(agent, algorithm, Counters()), None
        algorithm.resume(start[0].tensors)
        return VirtualLearner(agent, algorithm, start[1]), start[0].tensors[ACTION_GENERATOR]

    def _make_simulators(self, spec: Any, me: Any, *rest: Any) -> VirtualSimulators:
        assert self._make_environments is not None
        return VirtualSimulators(self._make_environments(me.rank), lambda: self.network.now, self._sleep)

    def _train(self, algorithm: Algorithm, counters: Counters) -> None:
        while not algorithm.is_run_complete(counters):
            algorithm.step(counters, measure=False)
            counters.wall_seconds = self.network.now

    def _take_step(self, rank: int, simulators: object, timed: list[Any]) -> None:
        if timed:
            self._sleep(pop_seconds(timed))
        elif not isinstance(simulators, VirtualSimulators | PooledSimulators):
            self._sleep(STEP_SECONDS * self._slowness.get(rank, 1.0) * self._random.uniform(0.9, 1.1))

    def _sleep(self, seconds: float) -> None:
        coroutine = greenlet.getcurrent()
        if coroutine.parent is not None:  # the simulators' start takes no time
            self.network.schedule(max(seconds, TICK_SECONDS), coroutine.switch)
            coroutine.parent.switch()

    def _wait_until(self, condition: Callable[[], bool]) -> None:
        """Suspend a synchronous rank. The last rank to arrive finds that the condition holds, and wakes the others."""
        while not condition():
            self._waiting.append(coroutine := greenlet.getcurrent())
            coroutine.parent.switch()
        while self._waiting:
            self.network.schedule(self.network.latency_seconds, self._waiting.pop(0).switch)

    def _fetch(self, catch_up: CatchUp, fetch: Any) -> None:
        self.network.schedule(0.0, partial(catch_up.run, fetch))

    def _poll(self, relay: Relay) -> None:
        self.network.schedule(relay.poll(), partial(self._poll, relay))


def _is_affordable(pacer: ExchangePacer, share: float) -> bool:
    return True
