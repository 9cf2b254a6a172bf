"""Runs one rank's algorithm inside the test process, with a minimal worker around it. Tests call `step` themselves."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

from collectors import build_collector
from gala.plan import RunPlan
from gala.spec.mode import ModeFacts
from gala_worker.algorithms.base import PolicySetup, Setup
from gala_worker.algorithms.updates.result import Update
from gala_worker.backends.cpu.backend import CpuBackend
from gala_worker.checkpointing import checkpoint
from gala_worker.checkpointing.state import Counters, capture, restore_training_state
from gala_worker.environments import make_simulators
from gala_worker.model import PolicyNetwork, make_policy
from gala_worker.model.flat import FlatState
from gala_worker.rollout import Collector, Stepper
from gala_worker.system.network.loop_thread import LoopThread
from gala_worker.training.algorithm_factory import make_algorithm
from waiting import PATIENCE_SECONDS

CPU = torch.device("cpu")


class Agent:
    """The policy and simulators of a run, without an algorithm."""

    def __init__(self, run: RunPlan, *, simulators: int | None = None, seed: int | None = None) -> None:
        """Build them. `seed` seeds the policy, and defaults to the run's seed."""
        environment = run.spec.environment
        self.run = run
        self.simulators = make_simulators(environment, simulators or environment.simulators, threads=1)
        self.policy: PolicyNetwork = make_policy(
            self.simulators.observation_space,
            self.simulators.action_space,
            run.spec.policy,
            seed=run.seed if seed is None else seed,
        )
        self.flat = FlatState(self.policy, self.policy.gossiped_buffers())

    def collector(self, seed: int, **options: Any) -> Collector:
        return build_collector(
            self.simulators,
            self.policy,
            rollout_length=self.run.spec.hyperparameters.rollout_length,
            clip_rewards=False,
            compute_type=torch.float32,
            seed=seed,
            **options,
        )

    def close(self) -> None:
        self.simulators.close()


class Rank(Agent):
    """One rank with its algorithm, built but neither opened nor started."""

    def __init__(
        self,
        run: RunPlan,
        rank: int,
        loop: LoopThread,
        *,
        incarnation: int = 1,
        folder: Path = Path(),
        seed: int | None = None,
        stopping: Callable[[], bool] = lambda: False,
    ) -> None:
        super().__init__(run, seed=seed)
        self.rank = rank
        self.counters = Counters()
        self.setup = Setup(
            plan=run,
            me=run.learner(rank),
            incarnation=incarnation,
            flat=self.flat,
            device=CPU,
            loop=loop,
            learner_dir=folder / f"learner-{rank}",
            stopping=stopping,
            make_state=self.state,
            take_state=self.take_state,
            traits=ModeFacts.guess(run.spec),
        )
        raw = run.spec.hyperparameters.model_copy(update={"reward_clipping": False, "normalize_rewards": False})
        self.acting = PolicySetup(
            spec=run.spec.model_copy(update={"hyperparameters": raw}),
            num_rows=self.simulators.num_simulators,
            policy=self.policy,
            observation_space=self.simulators.observation_space,
            backend=CpuBackend(),
        )
        # Typed as Any, because tests read attributes of the specific algorithm.
        self.algorithm: Any = make_algorithm(self.setup, self.acting)

    def begin(self, seed: int | None = None) -> None:
        """Start the algorithm, after its `open`. `seed` seeds the simulators, and defaults to the rank's seed."""
        stepper, algorithm = None, self.algorithm
        if algorithm.acts:
            stepper = Stepper(
                self.simulators,
                self.policy,
                seed=self.setup.me.seed if seed is None else seed,
                backend=self.acting.backend,
                rollout_length=self.run.spec.hyperparameters.rollout_length,
                record=algorithm.records,
                observe=algorithm.observes,
            )
        algorithm.begin(stepper, self.counters)

    def state(self) -> bytes:
        """Serialise the state for a joining learner."""
        return checkpoint.dumps(capture(self.flat, self.algorithm.checkpoint_tensors(), self.counters))

    def take_state(self, content: bytes) -> None:
        state = checkpoint.loads(content)
        restore_training_state(state, self.flat, self.algorithm.optimizer_state, self.counters)
        self.algorithm.resume(state.tensors)

    def step(self, *, measure: bool = False) -> Update | None:
        update: Update | None = self.algorithm.step(self.counters, measure=measure)
        return update

    def until(self, condition: Callable[[], object], *others: Rank) -> None:
        """Step this rank and `others` until `condition` holds."""
        deadline = time.monotonic() + PATIENCE_SECONDS
        while not condition():
            assert time.monotonic() < deadline, f"rank {self.rank}: not within {PATIENCE_SECONDS:g} s"
            for rank in (*others, self):
                rank.step()

    def until_step(self) -> Update:
        """Step until this rank makes an update, and return it."""
        deadline = time.monotonic() + PATIENCE_SECONDS
        while (update := self.step()) is None:
            assert time.monotonic() < deadline, f"rank {self.rank}: no update within {PATIENCE_SECONDS:g} s"
        return update

    def close(self) -> None:
        self.algorithm.close()
        super().close()
