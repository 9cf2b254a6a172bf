"""The IMPALA update rule: V-trace on a batch of rollouts from older policies.

`impala` assembles the batch and publishes the result. This module applies `vtrace`, `losses` and the optimiser step of
`a2c` to the policy and its flat vector.
"""

from __future__ import annotations

import numpy as np

from gala.spec import Hyperparameters
from gala_worker.algorithms.a2c.rule import A2C
from gala_worker.algorithms.updates.losses import a2c_loss
from gala_worker.algorithms.updates.result import Update
from gala_worker.algorithms.updates.schedules import scheduled_entropy_coefficient
from gala_worker.baselines.parameter_server.impala_rollouts import RolloutBatch
from gala_worker.baselines.parameter_server.vtrace import vtrace
from gala_worker.model import PolicyNetwork
from gala_worker.model.batch import forward_batch
from gala_worker.model.divergence import DivergenceFilter
from gala_worker.model.flat import FlatState
from gala_worker.system.hardware.backend import Backend


class Impala:
    """The IMPALA update rule, with the learner's RMSprop optimiser."""

    def __init__(
        self,
        policy: PolicyNetwork,
        flat: FlatState,
        hyperparameters: Hyperparameters,
        backend: Backend,
    ) -> None:
        self._policy = policy
        self._flat = flat
        self._hyper = hyperparameters
        self._compute_type = backend.compute_type
        self._a2c = A2C(policy, flat, hyperparameters, backend)
        self.optimizer = self._a2c.optimizer

    def update(self, batch: RolloutBatch, progress: float, *, measure_update: bool = False) -> Update:
        """Take one gradient step on `batch`, updating `flat.trainable` in place and then the observation statistics.

        Nothing changes if the gradient norm is not finite. `progress`, the fraction of the run's total steps in [0, 1],
        drives the schedules.
        """
        hyper, policy = self._hyper, self._policy
        steps = len(batch.rewards)
        replay = forward_batch(policy, batch.observations, batch.starts, batch.state, compute_type=self._compute_type)
        parameters = replay.parameters[:steps]
        log_prob = policy.actions.log_prob(parameters, batch.actions)
        traced = vtrace(
            log_prob,
            policy.actions.log_prob(batch.parameters, batch.actions),
            batch.rewards,
            replay.values,
            batch.terminated,
            batch.truncated,
            batch.valid,
            discount=hyper.discount,
            rho_clip=hyper.vtrace_rho_clip,
            c_clip=hyper.vtrace_c_clip,
            trace_decay=1.0 if hyper.gae_lambda is None else hyper.gae_lambda,
        )
        loss = a2c_loss(
            log_prob,
            policy.actions.entropy(parameters),
            replay.values[:steps],
            traced.targets,
            traced.advantages,
            batch.valid,
            value_coefficient=hyper.value_coefficient,
            entropy_coefficient=scheduled_entropy_coefficient(hyper, progress),
            reduction=hyper.loss_reduction,
        )
        self._flat.differentiate(loss.total)
        update = self._a2c.apply(loss, progress, measure_update=measure_update)
        # Only after the update: a batch from the newest policy is on-policy only with the statistics that the actors
        # had.
        if not update.is_skipped:
            columns = np.tile(np.arange(batch.valid.shape[1]), steps)  # they stand for the episodes
            DivergenceFilter().observe(policy, batch.observations[:steps].flatten(0, 1), columns, batch.valid.flatten())
        return update
