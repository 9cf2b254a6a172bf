"""The gradient step of soft actor-critic (Haarnoja et al. 2018, arXiv 1812.05905).

The critics, the actor and the temperature are in one vector, and make one step of one Adam together.
`SAC._learn` is the step function. `algorithms/README.md` has the reasons for the constants.
"""

from __future__ import annotations

from typing import Final, SupportsFloat

import torch

from gala.spec import Hyperparameters
from gala.spec.learning import DEFAULT_TARGET_ENTROPY
from gala_worker.algorithms.optimizers.adam import AVERAGE, Adam
from gala_worker.algorithms.optimizers.rmsprop import SQUARE_AVERAGE
from gala_worker.algorithms.sac.gradient import SacGradient
from gala_worker.algorithms.sac.minibatch import Minibatch, SacTerms
from gala_worker.algorithms.sac.value_curve import ValueCurve
from gala_worker.model.flat import FlatState, merge_views
from gala_worker.model.networks.network import Mlp
from gala_worker.model.policy import SoftActorCritic
from gala_worker.system.hardware.backend import Backend, Number

TARGET_RATE: Final = 0.05
"""The share by which the target critics approach the critics in a step (tau)."""
TRUNK_RATE: Final = 0.1
"""The factor on the learning rate of an image or custom network, whose layers need not be normalised."""
USUAL_SQUARE: Final = 1e-3
"""The order of a squared entry of the gradient, with rewards of the size 1."""


class SAC:
    """SAC's losses, with the optimiser of one learner."""

    def __init__(self, policy: SoftActorCritic, flat: FlatState, hyper: Hyperparameters, backend: Backend) -> None:
        """`flat` has the policy's gossiped buffers."""
        self._flat, self._hyper = flat, hyper
        self.pull: float | None = None
        """`Pull.weight` if the policy corrects a controller. It may change between steps."""
        self.curve = ValueCurve(policy.device)
        self.target_entropy = DEFAULT_TARGET_ENTROPY if hyper.target_entropy is None else hyper.target_entropy
        """For each dimension of an action. It may change between steps."""
        self.cooling = 1.0
        """A factor on the learned temperature, whose own steps could not follow a quickly falling target."""
        self.gradient = backend.build(SacGradient, policy, flat, self.curve, backend.compute_type)
        self.optimizer = backend.build(Adam, flat.trainable, epsilon=hyper.adam_epsilon)
        (self._target,), (self._online,) = merge_views(policy.critics.target), merge_views(policy.critics.online)
        trunks = tuple(f"{name}." for name in ("trunk", "critic_trunk") if type(getattr(policy, name)) is not Mlp)
        self._trunks = merge_views(policy.get_parameter(it) for it in flat.trainable_names if it.startswith(trunks))
        self._earlier = [torch.empty_like(each) for each in self._trunks]
        self._checks_moments = hyper.reward_range is not None
        self._learn_step = backend.compile(self._learn, "the gradient step")
        self._gradient_step = backend.compile(self.gradient.differentiate, "the gradient")

    def step(self, batch: Minibatch, learning_rate: float, rate_factor: float = 1.0) -> SupportsFloat:
        """Queue one gradient step, and return the gradient's norm; see `Adam.step`.

        Args:
            rate_factor: multiplies the learning rate and the rate of the targets.
        """
        # A lower bound would clip just the minibatches with a penalty, and so understate it.
        rate, max_norm = rate_factor * learning_rate, batch.excess * self._hyper.max_gradient_norm
        if self._checks_moments:
            self._forget_outliers(max_norm)
        return self._learn_step(batch, self._choose_terms(batch), rate, max_norm, rate_factor * TARGET_RATE)

    def differentiate(self, batch: Minibatch) -> None:
        """Compute only the losses and their gradient."""
        self._gradient_step(batch, self._choose_terms(batch))

    def _choose_terms(self, batch: Minibatch) -> SacTerms:
        return SacTerms(self.target_entropy, self.cooling, self.pull, self.curve.choose_bend(batch.excess))

    def _learn(
        self, batch: Minibatch, terms: SacTerms, rate: Number, max_norm: Number, target_rate: Number
    ) -> SupportsFloat:
        self.gradient.differentiate(batch, terms)
        for earlier, present in zip(self._earlier, self._trunks, strict=True):
            earlier.copy_(present)
        norm = self.optimizer.step(self._flat.gradient, learning_rate=rate, max_gradient_norm=max_norm)
        for earlier, present in zip(self._earlier, self._trunks, strict=True):
            present.lerp_(earlier, 1 - TRUNK_RATE)
        self._target.lerp_(self._online, target_rate)
        return norm

    def _forget_outliers(self, max_norm: float) -> None:
        """Replace Adam's moments if they are of rewards beyond `rewardRange`. They would stall the critics for long."""
        self._checks_moments, state = False, self.optimizer.state
        if state[SQUARE_AVERAGE].sum() > max_norm**2:
            state[AVERAGE].zero_()
            state[SQUARE_AVERAGE].clamp_(max=USUAL_SQUARE)
