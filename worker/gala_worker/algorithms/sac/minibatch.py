"""The input and the result of one gradient step."""

from __future__ import annotations

from typing import NamedTuple

from torch import Tensor


class Minibatch(NamedTuple):
    """N steps, prepared for the networks and on the learner's device."""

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


class Losses(NamedTuple):
    """Scalar means over a minibatch."""

    critic: Tensor
    actor: Tensor
    entropy: Tensor
