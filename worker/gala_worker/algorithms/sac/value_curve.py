"""The map from a critic's output f to a value, with which one network holds both small rewards and large penalties.

    value(f) = f                       for f >= -K, the knee
    value(f) = -K exp(-f / K - 1)      below it

With K = 1, the output -11 stands for -22,026. K is infinite until rare penalties dominate the rewards.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import torch
from torch import Tensor

from gala_worker.system.hardware.backend import Number

KNEE_FACTOR: Final = 2.0
"""K is this many times the median magnitude of the outputs, so usual values stay linear."""
MIN_KNEE: Final = 1.0
MAX_KNEE: Final = 32.0
"""In units of the reward scale. A network takes thousands of steps to reach outputs of many times the upper bound."""
KNEE_RATE: Final = 0.01
"""The share by which 1 / K approaches that of a minibatch."""
MAX_EXPONENT: Final = 25.0


class Bend(NamedTuple):
    """One step of the knee: 1 / K approaches `strength` over the knee of the minibatch, by the share `rate`."""

    strength: Number
    rate: Number


class ValueCurve:
    """The curve of one learner. K follows from the critics' outputs, so it is neither stored nor sent."""

    def __init__(self, device: torch.device) -> None:
        self.is_bent = False
        """False while the curve has always been the identity."""
        self._curvature, self._is_new = torch.zeros((), device=device), True

    def choose_bend(self, excess: float) -> Bend | None:
        """Return the argument of `follow` for the next minibatch, which has this `Minibatch.excess`."""
        is_new, self._is_new = self._is_new, False
        self.is_bent |= excess != 1
        return Bend(1 - 1 / excess, 1.0 if is_new else KNEE_RATE) if self.is_bent else None

    def follow(self, outputs: Tensor, bend: Bend | None) -> Tensor | None:
        """Move the knee for the critics' `outputs` on a minibatch. Return the curvature 1 / K [], or None for 0."""
        if bend is None:
            return None
        knee = (KNEE_FACTOR * outputs.abs().median().nan_to_num()).clamp(MIN_KNEE, MAX_KNEE)
        return self._curvature.lerp_(bend.strength / knee, bend.rate)


def decode(outputs: Tensor, curvature: Tensor | None) -> Tensor:
    """Return the values of outputs."""
    return outputs if curvature is None else _evaluate(outputs, curvature)[0]


def compute_errors(outputs: Tensor, targets: Tensor, curvature: Tensor | None, out: Tensor | None = None) -> Tensor:
    """Return (value(outputs) - targets) / value'(outputs), in the units of the outputs.

    The divisor does not depend on the target, so the errors cancel where the value is the targets' mean. A loss on
    the targets' logarithm, or on clipped ones, would accept a gamble with a rare large cost.
    """
    if curvature is None:
        return torch.sub(outputs, targets, out=out)
    values, slopes = _evaluate(outputs, curvature)
    return torch.div(values.sub_(targets), slopes, out=out)


def _evaluate(outputs: Tensor, curvature: Tensor) -> tuple[Tensor, Tensor]:
    slopes = (outputs * curvature).neg_().sub_(1).clamp_(0, MAX_EXPONENT).exp_()
    return torch.maximum(outputs, -1 / curvature).mul_(slopes), slopes
