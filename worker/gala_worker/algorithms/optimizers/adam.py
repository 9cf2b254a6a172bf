"""Adam (Kingma and Ba 2015, arXiv 1412.6980, algorithm 1) on one flat vector, with gradient norm clipping.

As in `rmsprop`, the parameters, the gradient and each moment are one contiguous tensor. The step is torch's fused
kernel: epsilon is added to the bias-corrected square root, and there is no weight decay.
"""

from __future__ import annotations

from typing import Final, SupportsFloat

import torch
from torch import Tensor

from gala_worker.algorithms.optimizers.clipping import measure_gradient
from gala_worker.algorithms.optimizers.rmsprop import SQUARE_AVERAGE
from gala_worker.system.hardware.backend import Number

AVERAGE: Final = "optimizer.average"
STEPS: Final = "optimizer.steps"

AVERAGE_DECAY: Final = 0.9
SQUARE_AVERAGE_DECAY: Final = 0.999


class Adam:
    """Optimises `parameters` [P], a flat float32 tensor, in place.

    `state` maps checkpoint tensor names to the optimiser's whole state. To resume, `copy_` into its tensors.
    """

    def __init__(self, parameters: Tensor, *, epsilon: float) -> None:
        self._parameters, self._epsilon = parameters.detach(), epsilon
        self._average, self._square_average = torch.zeros_like(self._parameters), torch.zeros_like(self._parameters)
        self._steps = self._parameters.new_zeros((), dtype=torch.int64)
        self.state = {AVERAGE: self._average, SQUARE_AVERAGE: self._square_average, STEPS: self._steps}

    def step(self, gradient: Tensor, *, learning_rate: Number, max_gradient_norm: Number) -> SupportsFloat:
        """Take one step with `gradient` [P], and return its norm. It may be clipped to `max_gradient_norm` in place.

        A non-finite gradient changes nothing, as in `RMSprop.step`; the caller detects it from the returned norm.
        """
        norm, divisor, is_finite = measure_gradient(gradient, max_gradient_norm)
        self._steps.add_(is_finite)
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
