"""Tensor operations for mixing parameters and measuring disagreement.

Shapes: x and every message m_j are [N].
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
import torch
from torch import Tensor

BLOCK: Final = 1 << 18
"""Elements processed at a time on the CPU, which avoids temporaries of the model's size."""


@dataclass(frozen=True, slots=True)
class Distance:
    """The distance between a learner's parameters and its neighbours'."""

    disagreement: float
    """||x - m||; over several neighbours the root mean square."""
    relative: float
    """disagreement / ||x||; 0 when both are 0."""

    @classmethod
    def from_squares(cls, squares: Sequence[float]) -> Distance:
        """Return the distance for the result of `sum_squares`."""
        apart, norm = (each**0.5 for each in squares)
        return cls(apart, apart / norm if norm else 0.0)


@torch.no_grad()
def mix_(x: Tensor, messages: Sequence[Tensor], local: Sequence[Tensor | None], weights: Sequence[float]) -> None:
    """Compute x <- x + sum of w_j (m_j - o_j) in place.

    If all inputs are equal, x is unchanged to the last bit. That matters for observation statistics: a rounding error
    in the mean of a constant observation would be divided by a standard deviation near zero.

    Args:
        x: float32 [N], on any device.
        messages: float32 or bfloat16 [N], on x's device.
        local: o_j, the local parameters at the time of each message, in the message's dtype. None means x rounded to
            that dtype. Comparing with the unrounded x would pull it towards the nearest representable number and
            erase updates much smaller than the format's spacing.
    """
    earlier = [tensor for tensor in local if tensor is not None]
    apart = torch.empty_like(x[:BLOCK] if x.device.type == "cpu" else x)
    for part, others in blocks(x, [*messages, *earlier]):
        now = part.to(messages[0].dtype, copy=len(messages) > 1).to(part.dtype)
        then = iter(others[len(messages) :])
        for other, tensor, weight in zip(others, local, weights, strict=False):
            step = torch.sub(other, now if tensor is None else next(then), out=apart[: len(part)])
            part.add_(step, alpha=weight)


def average_(x: Tensor, messages: Sequence[Tensor], shares: Sequence[float] | None = None) -> None:
    """Replace x with the mean of x and the messages: `mix_` with no earlier parameters, by default with equal shares.

    A small vector is averaged in NumPy, because a learner may do this after every optimiser step.
    """
    shares = shares or [1 / (1 + len(messages))] * len(messages)
    if len(x) > BLOCK or not x.is_cpu or messages[0].dtype != x.dtype:
        mix_(x, messages, [None] * len(messages), shares)
        return
    own = x.detach().numpy()
    with np.errstate(all="ignore"):
        for step, share in zip([message.numpy() - own for message in messages], shares, strict=True):
            step *= share
            own += step


@torch.no_grad()
def keep_remainder_(x: Tensor, dtype: torch.dtype, copies: int) -> None:
    """Compute x <- x + copies * (x - x rounded to `dtype`) in place, keeping the rounding error of the sent copies.

    Otherwise every exchange would pull x towards the nearest representable number and erase updates much smaller than
    the format's spacing.

    Args:
        x: float32 [N], on any device.
        dtype: the messages' dtype. With float32 this does nothing.
        copies: the number of neighbours that x was sent to.
    """
    if dtype != x.dtype:
        for part, _ in blocks(x, ()):
            part.add_(part - part.to(dtype), alpha=copies)


@torch.no_grad()
def sum_squares(x: Tensor, messages: Sequence[Tensor]) -> Tensor:
    """Return the mean of ||x - m_j||^2, and ||x||^2, as [2]. Costs several times as much as `mix_`."""
    apart, norm = sums = x.new_zeros(2, dtype=torch.float64)
    for part, others in blocks(x, messages):
        norm += torch.dot(part, part)
        for other in others:
            step = other - part
            apart += torch.dot(step, step)
    apart /= len(messages)
    return sums


def blocks(x: Tensor, messages: Sequence[Tensor]) -> Iterator[tuple[Tensor, list[Tensor]]]:
    """Yield consecutive blocks of x, each with the matching blocks of the messages in x's dtype."""
    size = BLOCK if x.device.type == "cpu" else max(1, x.numel())
    for start in range(0, x.numel(), size):
        span = slice(start, start + size)
        yield x[span], [message[span].to(x.dtype) for message in messages]
