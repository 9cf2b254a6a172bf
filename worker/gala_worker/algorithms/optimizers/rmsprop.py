"""RMSprop on one flat vector, with clipping by the global gradient norm.

The parameters, the gradient and the optimiser state are one contiguous tensor each, so a step is a few in-place
operations instead of a loop over layers. Without `momentum` the arithmetic matches torch's, with epsilon outside the
square root (TensorFlow has it inside).
"""

from __future__ import annotations

from typing import Final, NamedTuple, SupportsFloat

import torch
from torch import Tensor

from gala_worker.algorithms.optimizers.clipping import measure_gradient
from gala_worker.algorithms.optimizers.momentum import Blend, SlowMomentum
from gala_worker.system.hardware.backend import Number

SQUARE_AVERAGE: Final = "optimizer.square_average"


class Step(NamedTuple):
    """The norms of one optimiser step."""

    gradient_norm: float
    """Euclidean norm of the gradient before clipping."""
    update_norm: float | None
    """Euclidean norm of the parameter change; None unless it was measured."""


class RMSprop:
    """Optimises `parameters` [P], a flat float32 tensor, in place.

    `square_average` [P] is its whole state. To resume from a checkpoint, `copy_` into it.
    """

    def __init__(self, parameters: Tensor, *, decay: float, epsilon: float) -> None:
        self._parameters, self._decay, self._epsilon = parameters.detach(), decay, epsilon
        self.square_average = torch.zeros_like(self._parameters)
        self.state = {SQUARE_AVERAGE: self.square_average}
        """The state by checkpoint tensor name."""
        self.momentum: SlowMomentum | None = None
        """Extends the steps that get its `blend`. Its owner prepares it before a step, and stores its state."""

    def step(
        self,
        gradient: Tensor,
        *,
        learning_rate: Number,
        max_gradient_norm: Number,
        blend: Blend | None = None,
        measure_update: bool = False,
    ) -> tuple[SupportsFloat, SupportsFloat | None]:
        """Take one step with `gradient` [P], clipped to `max_gradient_norm`, and return the fields of `Step`.

        `gradient` is not modified. A non-finite one changes nothing, so that one bad rollout cannot destroy the
        parameters of the whole ring. The caller detects it from the returned norm.
        """
        norm, divisor, is_finite = measure_gradient(gradient, max_gradient_norm)
        direction = (gradient / divisor).nan_to_num_(0.0, 0.0, 0.0)  # all 0 if the norm is not finite
        self.square_average.mul_(torch.where(is_finite, self._decay, 1.0))
        self.square_average.addcmul_(direction, direction, value=1.0 - self._decay)
        direction.div_(self.square_average.sqrt().add_(self._epsilon))
        if blend is not None:
            assert self.momentum is not None
            self.momentum.extend_(direction, blend, is_finite)
        rate = is_finite * learning_rate
        self._parameters.addcmul_(direction, rate, value=-1.0)
        return norm, rate * torch.linalg.vector_norm(direction) if measure_update else None
