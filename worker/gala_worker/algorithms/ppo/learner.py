"""GALA-PPO's main loop. On whole rollouts it is

    collect a rollout -> make PPO's epochs of optimiser steps on it -> exchange parameters

`rolling` has the loop of a ring's default, which learns and exchanges between its environment steps.
"""

from __future__ import annotations

from gala_worker.algorithms.base import PolicySetup, Setup
from gala_worker.algorithms.on_policy import OnPolicyLearner
from gala_worker.algorithms.optimizers import momentum
from gala_worker.algorithms.optimizers.outer_momentum import OuterMomentum
from gala_worker.algorithms.ppo.batch_watch import watch_batch
from gala_worker.algorithms.ppo.rolling import RollingUpdate
from gala_worker.algorithms.ppo.rule import PPO
from gala_worker.algorithms.updates.result import Update
from gala_worker.checkpointing.state import Counters
from gala_worker.rollout import Stepper
from gala_worker.system import time_shares


class GalaPPO(OnPolicyLearner[PPO]):
    """A gossip actor-learner that trains with PPO, on whole rollouts or on a window as its mode says."""

    def __init__(self, setup: Setup, acting: PolicySetup) -> None:
        spec, flat, hyper = setup.plan.spec, setup.flat, setup.plan.spec.hyperparameters
        ppo = PPO(acting.policy, flat, hyper, acting.backend, seed=setup.me.seed)
        # Outer momentum has not been measured on images.
        is_unmeasured = hyper.momentum_weight is None and acting.policy.trunk.sees_images
        ppo.momentum = OuterMomentum(flat.trainable) if momentum.is_enabled(spec) and not is_unmeasured else None
        super().__init__(setup, acting, ppo)
        self._rolling: RollingUpdate | None = None
        """None unless the last update had the window."""

    def begin(self, stepper: Stepper | None, counters: Counters) -> None:
        super().begin(stepper, counters)
        watch_batch(self, self._collector)

    def learn(self, counters: Counters, *, measure: bool) -> Update:
        ppo, ring, progress, batch = self._rule, self.ring, self.fraction_done(counters), self.mode.batch
        if ppo.set_batch(batch, self._collector) or self.mode.update != "window":
            self._rolling = None
        if self.mode.update == "window":
            self._rolling = self._rolling or RollingUpdate(ppo, ppo.hyperparameters, self._collector)
            update = self._rolling.update(
                ring,
                progress,
                independent=self.mode.stepping == "independent",
                measure_update=measure,
                is_outdated=lambda: self.mode.batch != batch,
            )
            return update or self.learn(counters, measure=measure)

        if ppo.momentum is not None:
            ppo.momentum.prepare(self.plan.spec, counters.updates)
        rollout = self._collector.collect()
        time_shares.switch(time_shares.LEARNING)
        update = ppo.update(rollout, progress, measure_update=measure)
        ring.add_steps(rollout.num_steps)
        ring.end_update()
        ring.exchange(is_due=False)
        return update
