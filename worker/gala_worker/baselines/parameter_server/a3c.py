"""A3C: actor-learners push gradients to a server that holds the parameters (Mnih et al. 2016, arXiv 1602.01783).

    actor-learner: load the newest parameters -> collect a rollout -> compute its gradient -> push it    Algorithm S3
    server:        take the next gradient -> one RMSProp step with shared statistics -> publish          section 4

Actor-learners run independently: their gradients are in flight concurrently, and each continues while its last gradient
is being sent. The price is staleness, which is measured for every gradient: the server applies it to parameters that
have changed since it was computed. The paper's implementation updates shared memory from several threads without locks,
so updates may interleave; here the server applies whole gradients one at a time.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import torch
from torch import Tensor

from gala import names
from gala_worker.algorithms.a2c.rule import A2C
from gala_worker.algorithms.base import WAIT_SECONDS, PolicySetup, Setup
from gala_worker.algorithms.optimizers.rmsprop import Step
from gala_worker.algorithms.updates.result import Update
from gala_worker.algorithms.updates.schedules import scheduled_learning_rate
from gala_worker.baselines.hub.contributions import Contribution
from gala_worker.baselines.parameter_server.a3c_payload import PayloadLayout
from gala_worker.baselines.parameter_server.base import ParameterServer, ParameterServerWorker
from gala_worker.checkpointing.state import Counters
from gala_worker.model.normalisation.vectors import Moments
from gala_worker.rollout import Stepper
from gala_worker.system import time_shares

FIRST_PARAMETERS_SECONDS: Final = 5.0
"""Seconds that an actor-learner waits for its first parameters before reporting that it is waiting."""


class A3CServer(ParameterServer):
    """Rank 0: holds the parameters and the shared RMSProp statistics, and applies the gradients."""

    def __init__(self, setup: Setup, acting: PolicySetup) -> None:
        self._layout = PayloadLayout(acting.policy)
        super().__init__(setup, contribution_bytes=self._layout.num_bytes, inspect=self._layout.inspect)
        self._learner = A2C(acting.policy, setup.flat, setup.plan.spec.hyperparameters, acting.backend)
        self._normalisation = acting.policy.normalisation

    @property
    def optimizer_state(self) -> Mapping[str, Tensor]:
        return self._learner.optimizer.state

    def step(self, counters: Counters, *, measure: bool) -> Update | None:
        contribution = self.take_contribution(WAIT_SECONDS)
        if contribution is None:
            return None
        time_shares.switch(time_shares.LEARNING)
        update = self._apply(contribution, counters, measure=measure)
        time_shares.switch(time_shares.OTHER)
        if update is not None:
            self.publish(counters)
        return update

    def _apply(self, contribution: Contribution, counters: Counters, *, measure: bool) -> Update | None:
        flat = self.setup.flat
        if contribution.version > counters.updates:
            self.reject(contribution, f"unknown parameter version {contribution.version}")
            return None
        max_steps = names.MAX_ROLLOUT_LENGTH * self.plan.spec.environment.simulators
        decoded = self._layout.decode(contribution.payload)
        claimed = max(contribution.steps, 0 if decoded.moments is None else int(decoded.moments.weight))
        if claimed > max_steps:
            self.reject(contribution, f"it claims {claimed:,} steps, but a rollout has at most {max_steps:,}")
            return None
        flat.gradient.copy_(decoded.gradient)
        update = self._learner.apply(decoded.loss, self.fraction_done(counters), measure_update=measure)
        if update.is_skipped:  # the norm can overflow even if every element is finite
            self.reject(contribution, f"the gradient norm is {update.step.gradient_norm}")
            return None
        if decoded.moments is not None and decoded.moments.weight > 0:
            assert self._normalisation is not None
            self._normalisation.merge(Moments(*(part.to(self.setup.device) for part in decoded.moments)))
        self.record_update([contribution], counters)
        return update


class ActorLearner(ParameterServerWorker):
    """Every rank but 0: collects rollouts and computes gradients for the server."""

    def __init__(self, setup: Setup, acting: PolicySetup) -> None:
        self._layout = PayloadLayout(acting.policy)
        super().__init__(setup, acting, contribution_bytes=self._layout.num_bytes)
        self._learner = A2C(acting.policy, setup.flat, setup.plan.spec.hyperparameters, acting.backend)
        self._normalisation = acting.policy.normalisation
        if self._normalisation is not None:
            self._normalisation.track_recent()

    def begin(self, stepper: Stepper | None, counters: Counters) -> None:
        super().begin(stepper, counters)
        # Learn this rank's step count from before a restart first; a later jump would distort the reported speed.
        self.load_parameters(counters, FIRST_PARAMETERS_SECONDS)

    def sync_parameters(self, counters: Counters) -> bool:
        self.load_parameters(counters, WAIT_SECONDS if self._version is None else 0.0)
        return self._version is not None and not self.is_over

    def act(self, counters: Counters) -> Update:
        rollout = self._collector.collect()
        time_shares.switch(time_shares.LEARNING)
        self._hub.request()  # fetch newer parameters during the backward pass
        loss = self._learner.gradient(rollout, self.fraction_done(counters))
        counters.updates += 1
        counters.steps += rollout.num_steps
        step = Step(float(torch.linalg.vector_norm(self.setup.flat.gradient)), None)
        update = Update(
            loss, step, scheduled_learning_rate(self.plan.spec.hyperparameters, self.fraction_done(counters))
        )
        moments = None if self._normalisation is None else self._normalisation.pop_recent()
        time_shares.switch(time_shares.GOSSIP)
        self.push(self._layout.encode(self.setup.flat.gradient, moments, loss), rollout.num_steps)
        return update
