"""Adam (Kingma and Ba 2015, arXiv 1412.6980, algorithm 1) on one flat vector, with gradient norm clipping.

As in `rmsprop`, the parameters, the gradient and each moment are one contiguous tensor. The arithmetic matches torch's:
epsilon is added to the bias-corrected square root, and there is no weight decay.
"""

from __future__ import annotations

import math
from typing import cast

import numpy as np
import torch
from torch import Tensor

from gala_worker.algorithms.optimizers.rmsprop import SQUARE_AVERAGE, Array, compute_norm, small_arrays, square_root

AVERAGE = "optimizer.average"
STEPS = "optimizer.steps"

AVERAGE_DECAY = 0.9
SQUARE_AVERAGE_DECAY = 0.999
# torch.nn.utils.clip_grad_norm_ adds this to the norm.
_NORM_EPSILON = 1e-6


class Adam:
    """Optimises `parameters` [P], a flat float32 tensor, in place.

    `state` maps checkpoint tensor names to the optimiser's whole state. To resume, `copy_` into its tensors.
    """

    def __init__(self, parameters: Tensor, *, epsilon: float) -> None:
        self._parameters = parameters.detach()
        self._epsilon = epsilon
        self._scratch = torch.empty_like(self._parameters)
        self._average = torch.zeros_like(self._parameters)
        self._square_average = torch.zeros_like(self._parameters)
        # Kept on the CPU: reading it from a GPU would force a synchronisation.
        self._steps = torch.zeros((), dtype=torch.int64)
        self.state: dict[str, Tensor] = {
            AVERAGE: self._average,
            SQUARE_AVERAGE: self._square_average,
            STEPS: self._steps,
        }
        self._arrays = small_arrays(self._parameters, self._average, self._square_average, self._scratch)
        self.memory = 1.0
        """The factor on the span of the second moment, which is 1,000 steps."""
        self._norms: list[float] = []
        self._queued_norms: list[Tensor] = []

    def step(self, gradient: Tensor, *, learning_rate: float, max_gradient_norm: float) -> float:
        """Take one step with `gradient` [P], clipped to `max_gradient_norm`, and return its norm. It is not modified.

        A non-finite gradient changes nothing, as in `RMSprop.step`; the caller detects it from the returned norm.
        """
        gradient = gradient.detach() if gradient.requires_grad else gradient
        if self._arrays is not None:
            return self._step_in_numpy(gradient.numpy(), learning_rate, max_gradient_norm)
        norm = float(torch.linalg.vector_norm(gradient))
        if not norm < float("inf"):
            return norm
        clip = min(1.0, max_gradient_norm / (norm + _NORM_EPSILON))
        self._steps.add_(1)
        steps = int(self._steps)
        self._average.mul_(AVERAGE_DECAY).add_(gradient, alpha=(1.0 - AVERAGE_DECAY) * clip)
        decay, gain = self._weigh_squares(steps)
        self._square_average.mul_(decay).addcmul_(gradient, gradient, value=gain * clip * clip)
        correction = (1.0 - SQUARE_AVERAGE_DECAY**steps) ** 0.5
        rate = learning_rate / (1.0 - AVERAGE_DECAY**steps)
        update = square_root(self._square_average, out=self._scratch).div_(correction).add_(self._epsilon)
        self._parameters.addcdiv_(self._average, update, value=-rate)
        return norm

    def _weigh_squares(self, steps: int) -> tuple[float, float]:
        """Return the weights of the second moment and of the new square. Both keep the usual bias correction right."""
        if self.memory == 1 or steps == 1:
            return SQUARE_AVERAGE_DECAY, 1.0 - SQUARE_AVERAGE_DECAY
        before, correction = (1.0 - SQUARE_AVERAGE_DECAY**count for count in (steps - 1, steps))
        gain = max((1.0 - SQUARE_AVERAGE_DECAY) / self.memory, correction / steps)
        return (correction - gain) / before, gain

    @np.errstate(all="ignore")
    def _step_in_numpy(self, gradient: Array, learning_rate: float, max_gradient_norm: float) -> float:
        assert self._arrays is not None
        parameters, average, square_average, scratch = self._arrays
        norm = compute_norm(gradient, squares=scratch)
        if not norm < math.inf:
            return norm
        clip = min(1.0, max_gradient_norm / (norm + _NORM_EPSILON))
        counter = self._steps.numpy()
        counter[()] = steps = int(counter) + 1
        decay, gain = self._weigh_squares(steps)
        scratch *= gain * clip * clip
        square_average *= decay
        square_average += scratch
        average *= AVERAGE_DECAY
        average += np.multiply(gradient, (1.0 - AVERAGE_DECAY) * clip, out=scratch)
        # The bias correction of the square root is moved to epsilon and the rate, which saves a pass.
        correction = (1.0 - SQUARE_AVERAGE_DECAY**steps) ** 0.5
        np.sqrt(square_average, out=scratch)
        scratch += self._epsilon * correction
        np.divide(average, scratch, out=scratch)
        scratch *= learning_rate * correction / (1.0 - AVERAGE_DECAY**steps)
        parameters -= scratch
        return norm

    def queue_step(self, gradient: Tensor, *, learning_rate: float, max_gradient_norm: float) -> None:
        """Take a `step` without waiting for a GPU. `state` is complete only after `finish_steps`."""
        if self._parameters.device.type == "cpu":
            self._norms.append(self.step(gradient, learning_rate=learning_rate, max_gradient_norm=max_gradient_norm))
            return
        if not self._queued_norms:
            self._queued_steps = self._parameters.new_full((), int(self._steps), dtype=torch.float64)
        self._queued_norms.append(self._step_on_device(gradient, self._queued_steps, learning_rate, max_gradient_norm))

    def finish_steps(self) -> list[float]:
        """Return the gradient norms of the steps queued since the last call. The host waits once for a GPU."""
        norms, self._norms = self._norms, []
        if self._queued_norms:
            norms, self._queued_norms = torch.stack(self._queued_norms).tolist(), []
            self._steps.add_(sum(map(math.isfinite, norms)))
        return norms

    @torch.no_grad()
    def _step_on_device(
        self, gradient: Tensor, steps: Tensor, learning_rate: float, max_gradient_norm: float
    ) -> Tensor:
        """Make a `step` whose decisions are all taken on the device, count it in `steps` [], and return the norm []."""
        norm = torch.linalg.vector_norm(gradient)
        is_finite = norm.isfinite()
        clipped = torch.where(is_finite, gradient * (max_gradient_norm / (norm + _NORM_EPSILON)).clamp(max=1.0), 0.0)
        made = is_finite.to(torch.float32)
        steps.add_(made)
        self._average.lerp_(clipped, made * (1.0 - AVERAGE_DECAY))
        decay, gain = self._weigh_squares(int(self._steps) + len(self._queued_norms) + 1)
        self._square_average.lerp_(clipped.square_().mul_(gain / (1.0 - decay)), made * (1.0 - decay))
        correction = (1.0 - SQUARE_AVERAGE_DECAY**steps).sqrt()
        rate = learning_rate / (1.0 - AVERAGE_DECAY**steps)
        update = torch.sqrt(self._square_average, out=self._scratch).div_(correction).add_(self._epsilon)
        self._parameters.sub_(torch.where(is_finite, torch.div(self._average, update, out=update).mul_(rate), 0.0))
        return cast(Tensor, norm)
