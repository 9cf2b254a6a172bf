"""GALA: actor-learners that gossip their parameters (Assran et al. 2019, arXiv 1906.04585).

`Gala.learn` is one iteration of the paper's Algorithm 1. The local learner is advantage actor-critic (GALA-A2C), PPO
(GALA-PPO) or soft actor-critic (GALA-SAC); in `custom` it is a user's trainer. So that more learners learn sooner,
whole rollouts get a momentum. GALA-PPO can instead exchange within its updates (`updates.rolling`), and GALA-SAC always
does (`replay`).
"""

from __future__ import annotations

import logging
from collections.abc import Mapping

import torch
from torch import Tensor

from gala.algorithms import ALGORITHMS
from gala.plan import RunPlan
from gala.spec.mode import Marks
from gala_worker.algorithms.base import PolicySetup, Setup, UpdateResult
from gala_worker.algorithms.gossiping import GossipAlgorithm
from gala_worker.algorithms.optimizers import momentum
from gala_worker.algorithms.optimizers.outer_momentum import OuterMomentum
from gala_worker.algorithms.replay.learner import ReplayLearner
from gala_worker.algorithms.updates.a2c import A2C
from gala_worker.algorithms.updates.ppo import PPO
from gala_worker.algorithms.updates.rolling import RollingUpdate
from gala_worker.checkpointing.checkpoint import INDEPENDENT_SIMULATORS, ROLLING_WINDOW, VALUE_CURVE
from gala_worker.checkpointing.state import Counters
from gala_worker.rollout import Collector
from gala_worker.system import time_shares

log = logging.getLogger(__name__)


class Gala(GossipAlgorithm):
    """A gossip actor-learner that trains with A2C, PPO or SAC on its simulators."""

    def __init__(self, setup: Setup, acting: PolicySetup) -> None:
        super().__init__(setup)
        self._learner = _make_learner(setup, acting)
        self._rolling: RollingUpdate | None = None
        """None unless the last update had the window."""
        self._has_value_curve, self._has_begun = True, False

    def learn(self, counters: Counters, *, measure: bool) -> UpdateResult:
        learner, ring, progress = self._learner, self.ring, self.fraction_done(counters)
        if isinstance(learner, ReplayLearner):  # the same steps, interleaved
            independent = self.mode.stepping == "independent"
            return learner.update(ring, progress, independent=independent, measure_update=measure)
        if isinstance(learner, PPO) and learner.set_batch(self.mode.batch, self._collector):
            self._rolling = None
        if isinstance(learner, PPO) and self.mode.update == "window":  # likewise
            self._rolling = self._rolling or RollingUpdate(learner, learner.hyperparameters, self._collector)
            independent, batch = self.mode.stepping == "independent", self.mode.batch
            rolled = self._rolling.update(
                ring,
                progress,
                independent=independent,
                measure_update=measure,
                is_outdated=lambda: self.mode.batch != batch,
            )
            return self.learn(counters, measure=measure) if rolled is None else rolled
        self._rolling = None
        if learner.momentum is not None:
            learner.momentum.prepare(self.plan.spec, counters.updates)

        rollout = self._collector.collect()  # act with the present parameters
        time_shares.switch(time_shares.LEARNING)
        update = learner.update(rollout, progress, measure_update=measure)  # x <- x + alpha g
        ring.add_steps(rollout.num_steps)
        ring.end_update()
        ring.exchange()  # send x to the out-peers; if all in-peers have sent theirs, x <- the average
        return update

    @property
    def replay(self) -> ReplayLearner | None:
        """The local learner, if it is GALA-SAC's."""
        return self._learner if isinstance(self._learner, ReplayLearner) else None

    @property
    def records(self) -> bool:
        return not isinstance(self._learner, A2C)

    @property
    def optimizer_state(self) -> Mapping[str, Tensor]:
        return self._learner.optimizer.state

    def begin(self, collector: Collector | None, counters: Counters) -> None:
        assert collector is not None
        self._collector = collector
        self.watch_batch(collector)
        if self.replay:
            self.replay.begin(collector, counters)
            self.replay.sampler.compresses_penalties, self._has_begun = self._has_value_curve, True
        super().begin(collector, counters)

    def set_plan(self, plan: RunPlan) -> None:
        super().set_plan(plan)
        if self.replay:
            self.replay.set_learners(plan.spec.learners, self.ring.now(), plan.given_up)

    def before_checkpoint(self) -> None:
        if self.replay:
            self.replay.save()

    def checkpoint_tensors(self) -> Mapping[str, Tensor]:
        marks = self.decision.marks
        added = None if marks.window else self._learner.momentum
        named = {ROLLING_WINDOW: marks.window, INDEPENDENT_SIMULATORS: marks.independent}
        named[VALUE_CURVE] = self.replay is not None and self._has_value_curve
        tensors = {name: torch.tensor(True) for name, is_set in named.items() if is_set}
        if not isinstance(self._learner, ReplayLearner):
            tensors |= self._learner.scales.checkpoint_tensors()
        return {**self.optimizer_state, **tensors, **({} if added is None else added.checkpoint_tensors())}

    def resume(self, tensors: Mapping[str, Tensor]) -> None:
        """Keep the mode, the critics and the momentum that the run began with, unless its spec sets them."""
        self.decide_mode(Marks(window=ROLLING_WINDOW in tensors, independent=INDEPENDENT_SIMULATORS in tensors))
        self._has_value_curve = VALUE_CURVE in tensors
        if self.replay and self._has_begun:  # a neighbour's state has arrived late
            self.replay.sampler.compresses_penalties = self._has_value_curve
        if not isinstance(self._learner, ReplayLearner):
            self._learner.scales.resume(tensors)
        added = self._learner.momentum
        if added is None or added.resume(tensors) or ROLLING_WINDOW in tensors:  # momentum may replace the window
            return
        if self.plan.spec.hyperparameters.momentum_weight is None:
            log.info("this run began without momentum and continues so; hyperparameters.momentumWeight adds it")
            self._learner.momentum = None


def _make_learner(setup: Setup, acting: PolicySetup) -> A2C | PPO | ReplayLearner:
    spec, flat, hyper = setup.plan.spec, setup.flat, setup.plan.spec.hyperparameters
    update = ALGORITHMS[spec.algorithm].update
    if update == "SAC":
        return ReplayLearner(setup, acting)
    if update != "PPO":
        a2c = A2C(acting.policy, flat, hyper)
        a2c.momentum = momentum.SlowMomentum(flat.trainable) if momentum.is_enabled(spec) else None
        return a2c
    ppo = PPO(acting.policy, flat, hyper, compute_type=acting.compute_type, seed=setup.me.seed)
    # Outer momentum has not been measured on images.
    is_unmeasured = hyper.momentum_weight is None and acting.policy.trunk.sees_images
    ppo.momentum = OuterMomentum(flat.trainable) if momentum.is_enabled(spec) and not is_unmeasured else None
    return ppo
