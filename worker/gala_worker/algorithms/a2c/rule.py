"""Advantage actor-critic (the synchronous form of Mnih et al. 2016): one parameter update per rollout.

`A2C._learn` is the step function: the gradient, and then `rmsprop` on the flat parameter vector. Ranks that average
their gradients call its two halves.
"""

from __future__ import annotations

from typing import NamedTuple, SupportsFloat

from gala.spec import Hyperparameters
from gala_worker.algorithms.a2c.gradient import A2CGradient, RolloutTensors
from gala_worker.algorithms.optimizers.momentum import Blend, SlowMomentum
from gala_worker.algorithms.optimizers.rmsprop import RMSprop, Step
from gala_worker.algorithms.updates.losses import A2CLoss
from gala_worker.algorithms.updates.result import Update
from gala_worker.algorithms.updates.scales import RunningScales
from gala_worker.algorithms.updates.schedules import scheduled_entropy_coefficient, scheduled_learning_rate
from gala_worker.model import PolicyNetwork
from gala_worker.model.flat import FlatState
from gala_worker.rollout import Rollout
from gala_worker.system.hardware.backend import Backend, Number
from gala_worker.system.hardware.transfer import read_numbers

type _Norms = tuple[SupportsFloat, SupportsFloat | None]


class _RMSpropStride(NamedTuple):
    """The keyword arguments of `RMSprop.step`."""

    learning_rate: Number
    max_gradient_norm: Number
    blend: Blend | None
    measure_update: bool


class A2C:
    """The A2C update rule, with the RMSprop optimiser of one learner."""

    def __init__(self, policy: PolicyNetwork, flat: FlatState, hyper: Hyperparameters, backend: Backend) -> None:
        self._flat, self._hyper, self.scales = flat, hyper, RunningScales()
        self._gradient = backend.build(A2CGradient, policy, flat, hyper, self.scales, backend)
        self.optimizer = backend.build(
            RMSprop, flat.trainable, decay=hyper.rms_prop_decay, epsilon=hyper.rms_prop_epsilon
        )
        self._learn_step = backend.compile(self._learn, "the gradient step")
        self._gradient_step = backend.compile(self._gradient.differentiate, "the gradient")
        self._optimizer_step = backend.compile(self._descend, "the optimiser")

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
        steps, entropy = self._gradient.load(rollout), scheduled_entropy_coefficient(self._hyper, progress)
        stride = self._choose_stride(progress, measure_update, self.scales.excess)
        return _conclude(*self._learn_step(steps, entropy, stride), stride)

    def gradient(self, rollout: Rollout, progress: float = 0.0) -> A2CLoss:
        """Return the loss of `rollout` and store its gradient in `flat.gradient` [P]. The parameters are unchanged."""
        return self._gradient_step(self._gradient.load(rollout), scheduled_entropy_coefficient(self._hyper, progress))

    def apply(self, loss: A2CLoss, progress: float, *, measure_update: bool = False, excess: float = 1.0) -> Update:
        """Take one optimiser step with `flat.gradient` [P], clipped at `excess` times `maxGradientNorm`.

        `loss` is only passed through to the result.
        """
        stride = self._choose_stride(progress, measure_update, excess)
        return _conclude(loss, self._optimizer_step(stride), stride)

    def _choose_stride(self, progress: float, measures: bool, excess: float) -> _RMSpropStride:
        hyper, blend = self._hyper, None if self.momentum is None else self.momentum.blend
        return _RMSpropStride(
            scheduled_learning_rate(hyper, progress), excess * hyper.max_gradient_norm, blend, measures
        )

    def _learn(
        self, steps: RolloutTensors, entropy_coefficient: Number, stride: _RMSpropStride
    ) -> tuple[A2CLoss, _Norms]:
        return self._gradient.differentiate(steps, entropy_coefficient), self._descend(stride)

    def _descend(self, stride: _RMSpropStride) -> _Norms:
        return self.optimizer.step(self._flat.gradient, **stride._asdict())


def _conclude(loss: A2CLoss, norms: _Norms, stride: _RMSpropStride) -> Update:
    """Return the result of an update. The host waits once for a GPU."""
    of_gradient, *of_update = read_numbers([each for each in norms if each is not None])
    return Update(loss, Step(of_gradient, next(iter(of_update), None)), float(stride.learning_rate))
