"""The input and the result of one gradient step."""

from __future__ import annotations

from typing import NamedTuple

from torch import Tensor

from gala_worker.algorithms.sac.value_curve import Bend
from gala_worker.system.hardware.backend import Number


class Minibatch(NamedTuple):
    """N steps, prepared for the networks. A step function gets them on the learner's device."""

    actor_inputs: Tensor
    """[2 N, ...], the observations and then the next ones."""
    critic_inputs: Tensor
    """Likewise; it may be the same tensor."""
    actions: Tensor
    """[N, D] in [-1, 1]."""
    rewards: Tensor
    """[N], divided by the reward scale."""
    discounts: Tensor
    """[N], 0 where the episode has terminated."""
    noise: Tensor
    """[2 N, D], standard normal, for the policy's actions at the inputs."""
    excess: float = 1.0
    """`RewardScale.excess`. It bends the `ValueCurve`, and multiplies the norm at which the gradient is clipped."""


class SacTerms(NamedTuple):
    """What changes in the losses over a run; see the attributes of `SAC`."""

    target_entropy: Number
    cooling: Number
    pull: Number | None
    bend: Bend | None


class Losses(NamedTuple):
    """Scalar means over a minibatch."""

    critic: Tensor
    actor: Tensor
    entropy: Tensor
