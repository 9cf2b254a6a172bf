"""Synchronous PPO: every optimiser step uses one minibatch of each rank, and all ranks have the same parameters.

    act -> wait for all ranks -> for each minibatch: local gradient -> all-reduce -> the same step on every rank

The update is that of one worker with all the simulators and the same number of minibatches, except that each rank
scales its rewards and centres its advantages separately. The rendezvous and the recovery are those of `a2c`.
"""

from __future__ import annotations

import torch

from gala_worker.algorithms.base import PolicySetup
from gala_worker.algorithms.ppo.batch_watch import watch_batch
from gala_worker.algorithms.ppo.rule import PPO
from gala_worker.algorithms.updates.result import Update
from gala_worker.baselines.allreduce.a2c import Finish, SynchronousA2C
from gala_worker.baselines.allreduce.process_group import ProcessGroup
from gala_worker.checkpointing.state import Counters
from gala_worker.rollout import Rollout, Stepper
from gala_worker.system import time_shares


class SynchronousPPO(SynchronousA2C):
    """One rank of synchronous PPO."""

    _learner: PPO
    _sends_gradient = False

    def begin(self, stepper: Stepper | None, counters: Counters) -> None:
        super().begin(stepper, counters)
        watch_batch(self, self._collector)

    def step(self, counters: Counters, *, measure: bool) -> Update | None:
        self._learner.set_batch(self.mode.batch, self._collector)  # a new plan has discarded any update in progress
        return super().step(counters, measure=measure)

    def _make_learner(self, acting: PolicySetup) -> PPO:
        setup, hyper = self.setup, self.plan.spec.hyperparameters
        return PPO(acting.policy, setup.flat, hyper, acting.backend, seed=setup.me.seed)

    def _leave_group(self, reason: str) -> None:
        super()._leave_group(reason)
        # An adaptive rate must be equal on all ranks, and one that joins has the initial rate.
        self._learner.learning_rate = self.plan.spec.hyperparameters.learning_rate

    def _start_update(self, rollout: Rollout, counters: Counters) -> Finish:
        group = self._group

        def average(steps: float, kl: float) -> tuple[float, float]:
            self._record_gradient(counters)
            return (kl, self._learner.scales.excess) if group is None else self._average(group, steps, kl)

        def finish(progress: float, measure: bool, _: float) -> Update:
            is_plain = group is None and self._diagnostics is None
            update = self._learner.update(
                rollout, progress, measure_update=measure, average=None if is_plain else average
            )
            if group is not None:
                # A rank may exit after this update, so first confirm that every rank has received the last gradient.
                self._sum(group, torch.zeros(1, device=group.device))
            return update

        return finish

    def _average(self, group: ProcessGroup, steps: float, kl: float) -> tuple[float, float]:
        """Average `flat.gradient` over all ranks, and return their mean KL and excess."""
        sums = torch.empty(self._summand_size + 2, device=group.device)
        self._write_gradient(sums[2:], steps)
        sums[0], sums[1] = steps, steps * kl
        self._sum(group, sums)
        all_steps, weighted_kl = sums[:2].tolist()
        return weighted_kl / max(1.0, all_steps), self._read_gradient(sums[2:])

    def _sum(self, group: ProcessGroup, vector: torch.Tensor) -> None:
        """All-reduce `vector` in place. All ranks have their rollouts, so only a failure makes this take long.

        Raises:
            GossipError: a rank has failed or left.
        """
        time_shares.switch(time_shares.GOSSIP)
        exchange = group.all_reduce(vector)
        while not self._wait(exchange):
            self._waiting = True
        time_shares.switch(time_shares.LEARNING)
