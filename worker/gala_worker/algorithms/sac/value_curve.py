"""The map from a critic's output f to a value, with which one network holds both small rewards and large penalties.

    value(f) = f                       for f >= -K, the knee
    value(f) = -K exp(-f / K - 1)      below it

With K = 1, the output -11 stands for -22,026. K is infinite until rare penalties dominate the rewards.
"""

from __future__ import annotations

from typing import Final

import torch
from torch import Tensor

KNEE_FACTOR: Final = 2.0
"""K is this many times the median magnitude of the outputs, so usual values stay linear."""
MIN_KNEE: Final = 1.0
MAX_KNEE: Final = 32.0
"""In units of the reward scale. A network takes thousands of steps to reach outputs of many times the upper bound."""
KNEE_RATE: Final = 0.01
"""The share by which 1 / K approaches that of a minibatch."""
MAX_EXPONENT: Final = 25.0


class ValueCurve:
    """The curve of one learner. K follows from the critics' outputs, so it is neither stored nor sent."""

    def __init__(self) -> None:
        self.curvature: Tensor | None = None
        """[], 1 / K; None while the curve has always been the identity."""
        self._is_new = True

    def follow(self, outputs: Tensor, excess: float) -> None:
        """Move the knee for the critics' `outputs` on a minibatch with this `Minibatch.excess`."""
        is_new, self._is_new = self._is_new, False
        if self.curvature is None:
            if excess == 1:
                return
            self.curvature = outputs.new_zeros(())
        knee = (KNEE_FACTOR * outputs.abs().median().nan_to_num()).clamp(MIN_KNEE, MAX_KNEE)
        self.curvature.lerp_((1 - 1 / excess) / knee, 1.0 if is_new else KNEE_RATE)

    def decode(self, outputs: Tensor) -> Tensor:
        """Return the values of outputs."""
        return outputs if self.curvature is None else self._evaluate(outputs)[0]

    def compute_errors(self, outputs: Tensor, targets: Tensor, out: Tensor | None = None) -> Tensor:
        """Return (value(outputs) - targets) / value'(outputs), in the units of the outputs.

        The divisor does not depend on the target, so the errors cancel where the value is the targets' mean. A loss on
        the targets' logarithm, or on clipped ones, would accept a gamble with a rare large cost.
        """
        if self.curvature is None:
            return torch.sub(outputs, targets, out=out)
        values, slopes = self._evaluate(outputs)
        return torch.div(values.sub_(targets), slopes, out=out)

    def _evaluate(self, outputs: Tensor) -> tuple[Tensor, Tensor]:
        assert self.curvature is not None
        slopes = (outputs * self.curvature).neg_().sub_(1).clamp_(0, MAX_EXPONENT).exp_()
        return torch.maximum(outputs, -1 / self.curvature).mul_(slopes), slopes
