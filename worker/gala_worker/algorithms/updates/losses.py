"""The losses of A2C and PPO and their diagnostics. Shapes are as in `returns`: [T, B], time first."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Literal, NamedTuple

import torch
from torch import Tensor

from gala_worker.system.hardware.backend import Number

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
    entropy_coefficient: Number,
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
    """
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


def make_clipped_objective(
    behaviour_log_prob: Tensor, valid: Tensor, clip_range: Number
) -> Callable[[Tensor, Tensor], Tensor]:
    """Return the `objective` with which `a2c_loss` is PPO's loss (equation 7). Advantages are used as given.

    policy = -mean(min(ratio * A, clip(ratio, 1 - clip_range, 1 + clip_range) * A)),
    where ratio = exp(log_prob - behaviour_log_prob).
    """

    def clipped(log_prob: Tensor, advantages: Tensor) -> Tensor:
        ratio = torch.exp(log_prob - torch.where(valid, behaviour_log_prob.detach(), 0.0))
        bounded = ratio.clamp(1.0 - clip_range, 1.0 + clip_range)  # type: ignore[arg-type]  # both have one type
        return torch.minimum(ratio * advantages, bounded * advantages)

    return clipped


def normalise_advantages(
    advantages: Tensor, valid: Tensor, scale: Number | None = None, centre: Number | None = None
) -> Tensor:
    """Standardise advantages of any shape by the mean and standard deviation of the valid entries.

    `centre` and `scale` replace those. With fewer than two valid entries, the advantages are returned unchanged.
    """
    # Masked sums, because selecting the valid entries would make the host wait for a GPU.
    count = valid.sum()
    centred = advantages - (torch.where(valid, advantages, 0.0).sum() / count if centre is None else centre)
    deviation = (torch.where(valid, centred, 0.0).square().sum() / (count - 1)).sqrt() if scale is None else scale
    return torch.where(count < 2, advantages, centred / (deviation + NORMALISATION_EPSILON))


def measure_divergence(
    log_prob: Tensor, behaviour_log_prob: Tensor, valid: Tensor, clip_range: Number
) -> tuple[Tensor, Tensor]:
    """Return the approximate KL from the behaviour policy, and the share of ratios outside the clip range.

    The KL is the mean of ratio - 1 - log(ratio) over the valid transitions, which is unbiased and never negative.
    """
    log_ratio, count = torch.where(valid, log_prob.detach() - behaviour_log_prob, 0.0), valid.sum().clamp(min=1)
    excess = log_ratio.expm1()
    return (excess - log_ratio).sum() / count, (excess.abs() > clip_range).sum() / count


def compute_explained_variance(returns: Tensor, advantages: Tensor, valid: Tensor) -> Tensor:
    """Return 1 - Var(returns - values) / Var(returns) over the valid entries; not finite if the returns are equal."""

    def sum_of_squares(numbers: Tensor) -> Tensor:
        centred = numbers - torch.where(valid, numbers, 0.0).sum() / valid.sum()
        return torch.where(valid, centred, 0.0).square().sum()

    return 1.0 - sum_of_squares(advantages) / sum_of_squares(returns)
