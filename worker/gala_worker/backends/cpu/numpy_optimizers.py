"""Adam for a small vector, and RMSprop, in NumPy, whose operations cost less to call than torch's."""

from __future__ import annotations

import math
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from gala_worker.algorithms.optimizers.adam import AVERAGE_DECAY, SQUARE_AVERAGE_DECAY, Adam
from gala_worker.algorithms.optimizers.clipping import NORM_EPSILON
from gala_worker.algorithms.optimizers.momentum import DECAY
from gala_worker.algorithms.optimizers.rmsprop import RMSprop
from gala_worker.backends.cpu.numpy_distributions import Array

SMALL: Final = 1 << 15
"""The most elements for `NumpyAdam`. torch's fused kernel makes fewer passes over a larger vector."""
BLOCK: Final = 1 << 17
"""The elements that `NumpyRMSprop` steps at once, so that they stay in the processor's cache."""


class NumpyAdam(Adam):
    """`Adam` on views of the same tensors."""

    def __init__(self, parameters: Tensor, *, epsilon: float) -> None:
        super().__init__(parameters, epsilon=epsilon)
        self._arrays = [each.numpy() for each in (self._parameters, *self.state.values(), self._average.clone())]

    @np.errstate(all="ignore")
    def step(self, gradient: Tensor, *, learning_rate: Any, max_gradient_norm: Any) -> float:
        (parameters, average, square_average, counter, scratch), slope = self._arrays, gradient.numpy()
        if not (norm := _compute_norm(slope, squares=scratch)) < math.inf:
            return norm
        clip = min(1.0, max_gradient_norm / (norm + NORM_EPSILON))
        counter[()] = steps = int(counter) + 1
        scratch *= (1.0 - SQUARE_AVERAGE_DECAY) * clip * clip
        square_average *= SQUARE_AVERAGE_DECAY
        square_average += scratch
        average *= AVERAGE_DECAY
        average += np.multiply(slope, (1.0 - AVERAGE_DECAY) * clip, out=scratch)
        # The bias correction of the square root is moved to epsilon and the rate, which saves a pass.
        correction = (1.0 - SQUARE_AVERAGE_DECAY**steps) ** 0.5
        np.sqrt(square_average, out=scratch)
        scratch += self._epsilon * correction
        np.divide(average, scratch, out=scratch)
        scratch *= learning_rate * correction / (1.0 - AVERAGE_DECAY**steps)
        parameters -= scratch
        return norm


class NumpyRMSprop(RMSprop):
    """`RMSprop` on views of the same tensors."""

    def __init__(self, parameters: Tensor, *, decay: float, epsilon: float) -> None:
        super().__init__(parameters, decay=decay, epsilon=epsilon)
        self._arrays = [each.numpy() for each in (self._parameters, self.square_average)]
        self._scratch = self._arrays[1][:BLOCK].copy()

    @np.errstate(all="ignore")
    def step(
        self,
        gradient: Tensor,
        *,
        learning_rate: Any,
        max_gradient_norm: Any,
        blend: Any = None,
        measure_update: bool = False,
    ) -> tuple[float, float | None]:
        slopes, squares = gradient.numpy(), 0.0
        if len(slopes) <= BLOCK:
            norm = _compute_norm(slopes, squares=self._scratch)
        else:
            norm = float(torch.linalg.vector_norm(gradient))
        if not norm < math.inf:
            return norm, 0.0 if measure_update else None
        clip = min(1.0, max_gradient_norm / (norm + NORM_EPSILON))
        for start in range(0, len(slopes), BLOCK):
            parameters, square_average, slope = (each[start : start + BLOCK] for each in (*self._arrays, slopes))
            scratch = np.square(slope, out=self._scratch[: len(slope)])
            scratch *= (1.0 - self._decay) * clip * clip
            square_average *= self._decay
            square_average += scratch
            np.sqrt(square_average, out=scratch)
            scratch += self._epsilon
            np.divide(slope, scratch, out=scratch)
            if blend is None or self.momentum is None:
                scratch *= learning_rate * clip
            else:
                scratch *= clip
                average = self.momentum.average.numpy()[start : start + BLOCK]
                average *= DECAY
                average += blend.rate * scratch
                scratch *= blend.own
                scratch += blend.averaged * average
                scratch *= learning_rate
            parameters -= scratch
            if measure_update:
                squares += float(np.add.reduce(np.square(scratch, out=scratch)))
        return norm, math.sqrt(squares) if measure_update else None


def _compute_norm(vector: Array, *, squares: Array) -> float:
    """Return the Euclidean norm of `vector`, and leave its squares in `squares`. `np.dot` might start threads."""
    return math.sqrt(np.add.reduce(np.square(vector, out=squares)))
