"""Adam (Kingma and Ba 2015, arXiv 1412.6980, algorithm 1) on one flat vector, with gradient norm clipping.

As in `rmsprop`, the parameters, the gradient and each moment are one contiguous tensor. The step is torch's fused
kernel: epsilon is added to the bias-corrected square root, and there is no weight decay.
"""

from __future__ import annotations

from typing import Any, Final, SupportsFloat

import torch
from torch import Tensor

from gala_worker.algorithms.optimizers.clipping import measure_gradient
from gala_worker.algorithms.optimizers.rmsprop import SQUARE_AVERAGE
from gala_worker.system.hardware.backend import Number

AVERAGE: Final = "optimizer.average"
STEPS: Final = "optimizer.steps"

AVERAGE_DECAY: Final = 0.9
SQUARE_AVERAGE_DECAY: Final = 0.999


def weigh_squares(steps: Any, memory: Any) -> tuple[Any, Any]:
    """Return the weights of the second moment and of the new square in step 2 or later, for floats or tensors.

    Both keep the usual bias correction right.
    """
    before, correction = (1.0 - SQUARE_AVERAGE_DECAY**count for count in (steps - 1, steps))
    usual, least = (1.0 - SQUARE_AVERAGE_DECAY) / memory, correction / steps
    gain = least.maximum(usual) if isinstance(least, Tensor) else max(least, usual)
    return (correction - gain) / before, gain


class Adam:
    """Optimises `parameters` [P], a flat float32 tensor, in place.

    `state` maps checkpoint tensor names to the optimiser's whole state. To resume, `copy_` into its tensors.
    """

    def __init__(self, parameters: Tensor, *, epsilon: float) -> None:
        self._parameters, self._epsilon = parameters.detach(), epsilon
        self._average, self._square_average = torch.zeros_like(self._parameters), torch.zeros_like(self._parameters)
        self._steps = self._parameters.new_zeros((), dtype=torch.int64)
        self.state = {AVERAGE: self._average, SQUARE_AVERAGE: self._square_average, STEPS: self._steps}

    def step(
        self, gradient: Tensor, *, learning_rate: Number, max_gradient_norm: Number, memory: Number | None = None
    ) -> SupportsFloat:
        """Take one step with `gradient` [P], and return its norm. It may be clipped to `max_gradient_norm` in place.

        A non-finite gradient changes nothing, as in `RMSprop.step`; the caller detects it from the returned norm.

        Args:
            memory: the factor on the span of the second moment, which is 1,000 steps.
        """
        norm, divisor, is_finite = measure_gradient(gradient, max_gradient_norm)
        self._steps.add_(is_finite)
        if memory is not None:
            self._lengthen_memory(gradient / divisor, is_finite, memory)
        torch._fused_adam_(
            [self._parameters],
            [gradient],
            [self._average],
            [self._square_average],
            [],
            [self._steps.float()],
            lr=learning_rate,
            beta1=AVERAGE_DECAY,
            beta2=SQUARE_AVERAGE_DECAY,
            weight_decay=0.0,
            eps=self._epsilon,
            amsgrad=False,
            maximize=False,
            grad_scale=divisor,
            found_inf=(~is_finite).float(),
        )
        return norm

    def _lengthen_memory(self, clipped: Tensor, is_finite: Tensor, memory: Number) -> None:
        """Change the second moment so that the usual step then gives it the weights of `weigh_squares`."""
        steps, moment = self._steps.double(), self._square_average
        decay, gain = weigh_squares(steps, memory * torch.ones_like(steps))
        changed = (decay * moment + (gain - (1.0 - SQUARE_AVERAGE_DECAY)) * clipped.square()) / SQUARE_AVERAGE_DECAY
        torch.where(is_finite & (steps > 1), changed, moment, out=moment)
