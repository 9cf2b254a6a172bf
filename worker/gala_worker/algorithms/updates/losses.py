"""The advantage actor-critic loss, a pure function of one rollout. Shapes are as in `returns`: [T, B], time first."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Literal, NamedTuple

import torch
from torch import Tensor

NORMALISATION_EPSILON: Final = 1e-8
"""Added to the standard deviation by which PPO divides advantages."""


class A2CLoss(NamedTuple):
    """Scalar losses. `total` is the one that is minimised; the others are its detached terms, without coefficients."""

    total: Tensor
    policy: Tensor
    value: Tensor
    entropy: Tensor


def a2c_loss(
    log_prob: Tensor,
    entropy: Tensor,
    values: Tensor,
    returns: Tensor,
    advantages: Tensor,
    valid: Tensor,
    *,
    value_coefficient: float,
    entropy_coefficient: float,
    reduction: Literal["mean", "sum"] = "mean",
    objective: Callable[[Tensor, Tensor], Tensor] = torch.mul,
) -> A2CLoss:
    """Compute total = policy + value_coefficient * value - entropy_coefficient * entropy.

    The terms are means over the valid transitions: policy = -mean(objective(log_prob, advantage)), where the default
    objective is the product; value = mean((return - value)^2); entropy = mean(entropy). With reduction "sum", as in the
    A3C and IMPALA papers, `total` is multiplied by the number of valid transitions, and the terms remain means.

    Only log_prob, entropy and values are differentiated; the targets are constants. Invalid transitions (the dummy
    steps of autoreset) are ignored whatever they contain. If none is valid, the loss and its gradient are zero.

    Shapes: all [T, B]; valid is bool.

    Raises:
        ValueError: the shapes differ.
    """
    _check(log_prob, entropy, values, returns, advantages, valid)
    # Mask invalid entries before any arithmetic, so that not even a NaN in them reaches a sum or a gradient.
    zero = values.new_zeros(())
    log_prob, entropy, values, returns, advantages = (
        torch.where(valid, tensor, zero)
        for tensor in (log_prob, entropy, values, returns.detach(), advantages.detach())
    )
    count = valid.sum().clamp(min=1)
    policy = -objective(log_prob, advantages).sum() / count
    value = (returns - values).square().sum() / count
    mean_entropy = entropy.sum() / count
    total = policy + value_coefficient * value - entropy_coefficient * mean_entropy
    if reduction == "sum":
        total = total * count
    return A2CLoss(total, policy.detach(), value.detach(), mean_entropy.detach())


def _check(log_prob: Tensor, *others: Tensor) -> None:
    if log_prob.ndim != 2:
        raise ValueError(f"log_prob must be [T, B], got {list(log_prob.shape)}")
    names = ("entropy", "values", "returns", "advantages", "valid")
    for name, tensor in zip(names, others, strict=True):
        if tensor.shape != log_prob.shape:
            raise ValueError(f"{name} must be [T, B] = {list(log_prob.shape)}, got {list(tensor.shape)}")
    if others[-1].dtype != torch.bool:
        raise ValueError(f"valid must be bool, got {others[-1].dtype}")
