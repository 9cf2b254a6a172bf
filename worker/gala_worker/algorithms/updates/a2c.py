"""Advantage actor-critic (the synchronous form of Mnih et al. 2016): one parameter update per rollout.

The update applies a `Gradient` and `rmsprop` to the flat parameter vector.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, SupportsFloat

from gala.spec import Hyperparameters
from gala_worker.algorithms.optimizers.momentum import SlowMomentum
from gala_worker.algorithms.optimizers.rmsprop import RMSprop, Step
from gala_worker.algorithms.updates.gradient import Gradient
from gala_worker.algorithms.updates.losses import A2CLoss
from gala_worker.algorithms.updates.numpy_gradient import NumpyGradient
from gala_worker.algorithms.updates.scales import RunningScales
from gala_worker.algorithms.updates.torch_gradient import TorchGradient
from gala_worker.model import ActorCritic
from gala_worker.model.flat import FlatState
from gala_worker.rollout import Rollout


@dataclass(frozen=True, slots=True)
class Update:
    """The loss, optimiser step and learning rate of one update."""

    loss: A2CLoss
    step: Step
    learning_rate: float
    details: Mapping[str, SupportsFloat] = field(default_factory=dict)
    """PPO's further fields for metrics.jsonl. They may be on a GPU, so they are only read when they are logged."""
    measures: Mapping[str, SupportsFloat] = field(default_factory=dict)
    """The same for numbers from the user's code, which go into the record's `measures`."""

    @property
    def update_norm(self) -> float | None:
        """Euclidean norm of the parameter change; None unless it was measured."""
        return self.step.update_norm

    @property
    def is_skipped(self) -> bool:
        """Whether an optimiser step was skipped for a non-finite gradient.

        PPO's other steps may still have been made.
        """
        return not self.step.gradient_norm < math.inf

    def record(self) -> dict[str, Any]:
        """Return the update's fields for metrics.jsonl."""
        return {
            "policyLoss": float(self.loss.policy),
            "valueLoss": float(self.loss.value),
            "entropy": float(self.loss.entropy),
            "gradientNorm": self.step.gradient_norm,
            "learningRate": self.learning_rate,
            **{name: float(value) for name, value in self.details.items()},
            **({"measures": {name: float(each) for name, each in self.measures.items()}} if self.measures else {}),
        }


class A2C:
    """The A2C update rule, with the RMSprop optimiser of one learner."""

    def __init__(self, policy: ActorCritic, flat: FlatState, hyperparameters: Hyperparameters) -> None:
        self._policy = policy
        self._flat = flat
        self._hyper = hyperparameters
        self._gradient: Gradient | None = None
        self.scales = RunningScales()
        self.optimizer = RMSprop(
            flat.trainable, decay=hyperparameters.rms_prop_decay, epsilon=hyperparameters.rms_prop_epsilon
        )

    @property
    def momentum(self) -> SlowMomentum | None:
        """The optimiser's momentum."""
        return self.optimizer.momentum

    @momentum.setter
    def momentum(self, momentum: SlowMomentum | None) -> None:
        self.optimizer.momentum = momentum

    def update(self, rollout: Rollout, progress: float, *, measure_update: bool = False) -> Update:
        """Take one gradient step on `rollout`, updating `flat.trainable` in place.

        `progress`, the fraction of the run's total steps in [0, 1], drives the schedules.
        """
        loss = self.gradient(rollout, progress)
        return self.apply(loss, progress, measure_update=measure_update, excess=self.scales.excess)

    def gradient(self, rollout: Rollout, progress: float = 0.0) -> A2CLoss:
        """Return the loss of `rollout` and store its gradient in `flat.gradient` [P]. The parameters are unchanged."""
        if self._gradient is None:  # the collector has chosen between NumPy and torch
            mlp, parts = rollout.cache.numpy_mlp, (self._flat, self._hyper, self.scales)
            self._gradient = TorchGradient(self._policy, *parts) if mlp is None else NumpyGradient(mlp, *parts)
        return self._gradient.differentiate_rollout(rollout, scheduled_entropy_coefficient(self._hyper, progress))

    def apply(self, loss: A2CLoss, progress: float, *, measure_update: bool = False, excess: float = 1.0) -> Update:
        """Take one optimiser step with `flat.gradient` [P], clipped at `excess` times `maxGradientNorm`.

        `loss` is only passed through to the result.
        """
        learning_rate = scheduled_learning_rate(self._hyper, progress)
        step = self.optimizer.step(
            self._flat.gradient,
            learning_rate=learning_rate,
            max_gradient_norm=excess * self._hyper.max_gradient_norm,
            measure_update=measure_update,
        )
        return Update(loss, step, learning_rate)


def scheduled_learning_rate(hyperparameters: Hyperparameters, progress: float) -> float:
    """Return the learning rate at `progress`, the fraction of the run's total steps in [0, 1]."""
    return scheduled_value(hyperparameters.learning_rate, hyperparameters.learning_rate_schedule, progress)


def scheduled_entropy_coefficient(hyperparameters: Hyperparameters, progress: float) -> float:
    """Return the entropy coefficient at `progress` in [0, 1]."""
    return scheduled_value(hyperparameters.entropy_coefficient, hyperparameters.entropy_coefficient_schedule, progress)


def scheduled_value(start: float, schedule: str | None, progress: float) -> float:
    """Return the value at `progress` in [0, 1] of a schedule that begins at `start`."""
    left = max(0.0, 1.0 - progress)
    return start * (left if schedule == "linear" else min(1.0, 2 * left) if schedule == "settling" else 1.0)
