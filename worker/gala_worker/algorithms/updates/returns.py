"""Learning targets for one rollout: n-step returns and generalised advantages.

Shapes: T steps, B simulators, time first. Transition t consists of `observations[t]`, an action, `rewards[t]` and
`observations[t + 1]`. `values[t]` is the value of the state acted in, and `values` has T + 1 rows, the last for the
state after the rollout.

An episode can end at t in two ways:
- terminated: no further reward is possible, so the return is the reward alone;
- truncated (a time limit): the return is bootstrapped from the value of `observations[t + 1]`, which under next-step
  autoreset is the true final observation of the episode.

The transition after an episode end (the dummy step of autoreset) gets a meaningless target, which the loss masks.
Values after an episode end may be anything, even NaN, so they are excluded with `torch.where`, not by multiplying with
0.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor


class Targets(NamedTuple):
    """The critic's and the actor's targets; both float32 [T, B], without gradient."""

    returns: Tensor
    advantages: Tensor


def compute_targets(
    rewards: Tensor,
    values: Tensor,
    terminated: Tensor,
    truncated: Tensor,
    *,
    discount: float,
    gae_lambda: float | None = None,
) -> Targets:
    """Compute returns and advantages: n-step if `gae_lambda` is None, otherwise by generalised advantage estimation.

    Shapes: rewards, terminated, truncated [T, B]; values [T + 1, B].
    """
    baseline = values.detach()[:-1]
    if gae_lambda is None:
        returns = n_step_returns(rewards, values, terminated, truncated, discount)
        return Targets(returns, returns - baseline)
    advantages = gae(rewards, values, terminated, truncated, discount, gae_lambda)
    return Targets(advantages + baseline, advantages)


@torch.no_grad()
def n_step_returns(rewards: Tensor, values: Tensor, terminated: Tensor, truncated: Tensor, discount: float) -> Tensor:
    """Compute the discounted n-step returns, float32 [T, B], bootstrapped at a truncation and at the rollout's end.

    R[t] = r[t]                               if terminated[t]
         = r[t] + discount * V[t + 1]         if truncated[t], or t is the last step
         = r[t] + discount * R[t + 1]         otherwise
    """
    zero, factor = rewards.new_zeros(()), rewards.new_full((), discount)
    returns = torch.empty_like(rewards)
    following = values[-1]
    for t in range(len(rewards) - 1, -1, -1):
        following = torch.where(truncated[t], values[t + 1], following)
        following = torch.where(terminated[t], zero, following)
        following = torch.addcmul(rewards[t], factor, following, out=returns[t])
    return returns


@torch.no_grad()
def gae(
    rewards: Tensor, values: Tensor, terminated: Tensor, truncated: Tensor, discount: float, gae_lambda: float
) -> Tensor:
    """Compute generalised advantage estimates (arXiv 1506.02438, equation 16), float32 [T, B].

    A[t] = sum over l of (discount * lambda)^l * delta[t + l], where
    delta[t] = r[t] + discount * V[t + 1] * (not terminated[t]) - V[t];
    the sum stops at a termination or truncation. With lambda = 1 it equals `n_step_returns - values`.
    """
    zero, factor = rewards.new_zeros(()), rewards.new_full((), discount * gae_lambda)
    ended = terminated | truncated
    deltas = rewards - values[:-1] + torch.where(terminated, zero, discount * values[1:])
    advantages = torch.empty_like(rewards)
    following = torch.zeros_like(values[-1])
    for t in range(len(rewards) - 1, -1, -1):
        following = torch.where(ended[t], zero, following)
        following = torch.addcmul(deltas[t], factor, following, out=advantages[t])
    return advantages
