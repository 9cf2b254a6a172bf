"""GALA-A2C: `learn` is one iteration of Algorithm 1 of Assran et al. 2019 (arXiv 1906.04585).

So that more learners learn sooner, their optimisers get a momentum.
"""

from __future__ import annotations

from gala_worker.algorithms.a2c.rule import A2C
from gala_worker.algorithms.base import PolicySetup, Setup
from gala_worker.algorithms.on_policy import OnPolicyLearner
from gala_worker.algorithms.optimizers import momentum
from gala_worker.algorithms.updates.result import Update
from gala_worker.checkpointing.state import Counters
from gala_worker.system import time_shares


class GalaA2C(OnPolicyLearner[A2C]):
    """A gossip actor-learner that trains with advantage actor-critic."""

    def __init__(self, setup: Setup, acting: PolicySetup) -> None:
        a2c = A2C(acting.policy, setup.flat, setup.plan.spec.hyperparameters, acting.backend)
        a2c.momentum = momentum.SlowMomentum(setup.flat.trainable) if momentum.is_enabled(setup.plan.spec) else None
        super().__init__(setup, acting, a2c)

    def learn(self, counters: Counters, *, measure: bool) -> Update:
        a2c, ring, progress = self._rule, self.ring, self.fraction_done(counters)
        if a2c.momentum is not None:
            a2c.momentum.prepare(self.plan.spec, counters.updates)
        rollout = self._collector.collect()  # act with the present parameters
        time_shares.switch(time_shares.LEARNING)
        update = a2c.update(rollout, progress, measure_update=measure)  # x <- x + alpha g
        ring.add_steps(rollout.num_steps)
        ring.end_update()
        ring.exchange(is_due=False)  # send x to the out-peers; if all in-peers have sent theirs, x <- the average
        return update
