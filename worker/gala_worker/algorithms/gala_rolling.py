"""GALA-PPO with a rolling window: the gossip learner that exchanges its parameters within an update.

`updates.rolling` is the update rule. This module gives it the ring, and decides whether a resumed run uses it.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import replace

import torch
from torch import Tensor

from gala_worker.algorithms.base import PolicySetup, Setup, UpdateResult
from gala_worker.algorithms.gala import Gala
from gala_worker.algorithms.updates.ppo import PPO
from gala_worker.algorithms.updates.rolling import RollingUpdate
from gala_worker.checkpointing.checkpoint import ROLLING_WINDOW
from gala_worker.checkpointing.state import Counters
from gala_worker.gossip.pacing import ExchangePacer
from gala_worker.rollout import RolloutInterrupted
from gala_worker.system import time_shares
from gala_worker.transport.stats import GossipStats, Mixing

log = logging.getLogger(__name__)


class RollingGala(Gala):
    """A GALA-PPO learner whose spec and policy allow a rolling window.

    It learns from whole rollouts instead while it is the run's only learner, and if the run began so.
    """

    _learner: PPO

    def __init__(self, setup: Setup, acting: PolicySetup) -> None:
        super().__init__(setup, acting)
        hyper = setup.plan.spec.hyperparameters
        self._rolling = RollingUpdate(self._learner, hyper)
        self._uses_window = True
        self._momentum, self._learner.momentum = self._learner.momentum, None
        self._pacer = ExchangePacer()
        self._rollout_steps = hyper.rollout_length * (acting.num_rows or setup.plan.spec.environment.simulators)
        self._steps = self._exchanges = 0
        """Those of the present update."""
        self._exchanges_per_update = 1

    def checkpoint_tensors(self) -> Mapping[str, Tensor]:
        return {**super().checkpoint_tensors(), **({ROLLING_WINDOW: torch.tensor(True)} if self._uses_window else {})}

    def resume(self, tensors: Mapping[str, Tensor]) -> None:
        self._uses_window = ROLLING_WINDOW in tensors or bool(self.plan.spec.hyperparameters.rolling_window)
        self._learner.momentum = None if self._uses_window else self._momentum
        if not self._uses_window:
            log.info("this run began with whole rollouts and continues so; hyperparameters.rollingWindow changes that")
        super().resume(tensors)

    def step(self, counters: Counters, *, measure: bool) -> UpdateResult | None:
        learners = self.plan.spec.learners
        self._counters, self._steps, self._exchanges = counters, 0, 0
        if not self._uses_window or learners == 1:
            self._rolling.clear()
            self._exchanges_per_update = 1
            return super().step(counters, measure=measure)
        try:
            progress = self.fraction_done(counters)
            update = self._rolling.update(self._collector, self, progress, learners=learners, measure_update=measure)
        except RolloutInterrupted:
            self._update_progress(counters)  # the run may have reached its total steps meanwhile
            raise
        self._count_update(counters, self._steps)
        self._exchanges_per_update = max(1, self._exchanges)
        self.setup.loop.call_soon(self._pacer.read_transport_clock)
        return update

    def add_steps(self, steps: int) -> None:
        """Count environment steps that have entered the window. The run's progress has them only after the update."""
        self._steps += steps
        self._history.add_update(steps, self.plan, self._counters.wall_seconds, update_steps=self._rollout_steps)

    def exchange(self) -> Mixing | None:
        """Mix and offer the parameters, if this is the update's first exchange or the earlier ones are paid for."""
        if self._exchanges and not self._pacer.is_due(self.plan.spec.learners):
            return None
        time_shares.switch(time_shares.GOSSIP)
        counters, own_steps = self._counters, self._history.total
        self._exchanges += 1
        self._extra_versions += 1
        with self._pacer.charging():
            version = counters.updates + self._extra_versions
            mixing = self._gossip.mix_and_offer(self.setup.flat.vector, version=version, steps=counters.steps)
        if mixing is not None and mixing.is_replacement:
            self._update_progress(counters)
            self._catch_up(mixing.peers[0], own_steps)
        self.answer_state_requests()
        return mixing

    def stats(self) -> GossipStats:
        stats = super().stats()  # its staleness counts versions, of which each exchange has one
        return replace(stats, staleness_updates=stats.staleness_updates // self._exchanges_per_update)
