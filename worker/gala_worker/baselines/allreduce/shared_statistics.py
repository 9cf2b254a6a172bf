"""Observation statistics of several ranks, merged after every rollout as if one process had seen all observations.

All ranks start a rollout with equal statistics, the base. Their new observations are summed as moments about the base's
mean, which keeps the numbers small where plain sums of squares would cancel:

    W = sum of counts,  A = sum of count * (mean - base mean),  Q = sum of count * (variance + (mean - base mean)^2)

Only new observations are summed. Including the base in every rank's moments would require subtracting it again, and
that rounding error accumulates over a long run. The first base is empty, so a mean that is large relative to the
standard deviation makes the first rollout's variance imprecise; its weight shrinks as training continues.

The sum has the same size in every release, since a replaced pod may have a newer image than the others. If Q overflows
float32, every rank sees that in the sum, and a second exchange sums Q / `LARGE`.
"""

from __future__ import annotations

from typing import Final

import torch
from torch import Tensor

from gala_worker.model import PolicyNetwork
from gala_worker.model.normalisation.vectors import Moments, decode_variance, encode_variance, merge_moments

LARGE: Final = 2.0**116
"""The unit of Q in the second exchange."""


class SharedStatistics:
    """The merging of one policy's observation statistics. Does nothing if the policy does not normalise."""

    def __init__(self, policy: PolicyNetwork) -> None:
        self._normalisation = policy.normalisation
        self._features = 0 if self._normalisation is None else self._normalisation.mean.numel()
        self.num_elements = 0 if self._normalisation is None else 1 + 2 * self._features
        """The number of values to sum over all ranks."""

    @torch.no_grad()
    def begin(self) -> None:
        """Save the base. Call it before the rollout."""
        if self._normalisation is not None:
            self._base = Moments(*map(torch.clone, self._normalisation.moments))
            self._normalisation.track_recent()

    @torch.no_grad()
    def write(self, into: Tensor) -> None:
        """Write the moments of this rank's observations since `begin` to `into` [num_elements]."""
        if self._normalisation is not None:
            seen, features = self._normalisation.pop_recent(), self._features
            moved = seen.mean - self._base.mean
            into[0] = seen.weight
            into[1 : 1 + features] = seen.weight * moved
            self._squares = seen.weight * (decode_variance(seen.variance) + moved.double().square())
            into[1 + features :] = self._squares

    def rescale(self, summed: Tensor) -> Tensor | None:
        """Return this rank's summand [features] for the second exchange; None unless `summed` has overflown."""
        return (self._squares / LARGE).float() if summed.isinf().any() else None

    @torch.no_grad()
    def merge(self, summed: Tensor, rescaled: Tensor | None = None) -> None:
        """Merge `summed` [num_elements] and the sum of `rescale` into the base. All ranks get the same result."""
        if self._normalisation is None or float(summed[0]) <= 0:  # no rank has new observations
            return
        weight, features = summed[0], self._features
        moved = summed[1 : 1 + features] / weight
        squares = summed[1 + features :].double()
        if rescaled is not None:
            squares = torch.where(squares.isinf(), LARGE * rescaled.to(squares), squares)
        variance = encode_variance((squares / weight - moved.double().square()).clamp_(min=0.0)).float()
        self._normalisation.set_moments(merge_moments(self._base, Moments(weight, self._base.mean + moved, variance)))
