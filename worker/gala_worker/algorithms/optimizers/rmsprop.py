"""RMSprop on one flat vector, with clipping by the global gradient norm.

The parameters, the gradient and the optimiser state are one contiguous tensor each, so a step is a few in-place
operations instead of a loop over layers. On a CPU they run block by block, so that the data stays in the processor's
cache from one operation to the next. Without `momentum` the arithmetic matches torch's, with epsilon outside the square
root (TensorFlow has it inside). A small vector on a CPU is stepped in NumPy, whose operations cost less to call.
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from gala_worker.algorithms.optimizers.momentum import SlowMomentum

Array = npt.NDArray[np.float32]

SQUARE_AVERAGE = "optimizer.square_average"

BLOCK: Final = 1 << 17
"""The number of elements per block on a CPU."""
SMALL: Final = 1 << 15
"""The most elements that are stepped in NumPy. torch's fused operations make fewer passes over a larger vector."""

# torch.nn.utils.clip_grad_norm_ adds this to the norm.
_NORM_EPSILON = 1e-6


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
        self._parameters = parameters.detach()
        self._decay = decay
        self._epsilon = epsilon
        size = BLOCK if parameters.device.type == "cpu" else max(1, len(parameters))
        self._blocks = [slice(start, start + size) for start in range(0, len(parameters), size)]
        self._scratch = torch.empty_like(self._parameters[:size])
        self.square_average = torch.zeros_like(self._parameters)
        self.state = {SQUARE_AVERAGE: self.square_average}
        """The state by checkpoint tensor name."""
        self.momentum: SlowMomentum | None = None
        """Extends every step, if it is set. Its owner prepares it before a step, and stores its state."""
        self._arrays = small_arrays(self._parameters, self.square_average, self._scratch)

    def step(
        self, gradient: Tensor, *, learning_rate: float, max_gradient_norm: float, measure_update: bool = False
    ) -> Step:
        """Take one step with `gradient` [P], clipped to `max_gradient_norm`. `gradient` is not modified.

        A non-finite gradient changes nothing, so that one bad rollout cannot destroy the parameters of the whole ring.
        The caller detects it from the returned norm.
        """
        gradient = gradient.detach() if gradient.requires_grad else gradient
        if self._arrays is not None:
            return self._step_in_numpy(gradient.numpy(), learning_rate, max_gradient_norm, measure_update)
        norm = float(torch.linalg.vector_norm(gradient))
        if not norm < float("inf"):
            return Step(norm, 0.0 if measure_update else None)
        # Clipping is folded into the scalar factors below, which saves a pass over the gradient.
        clip = min(1.0, max_gradient_norm / (norm + _NORM_EPSILON))
        momentum = self._get_active_momentum()
        scale = learning_rate * clip if momentum is None else learning_rate
        squared_length = 0.0
        for block in self._blocks:
            block_gradient, average, parameters = gradient[block], self.square_average[block], self._parameters[block]
            average.mul_(self._decay).addcmul_(block_gradient, block_gradient, value=(1.0 - self._decay) * clip * clip)
            update = square_root(average, out=self._scratch[: len(average)]).add_(self._epsilon)
            if momentum is None and not measure_update:
                parameters.addcdiv_(block_gradient, update, value=-scale)
                continue
            torch.div(block_gradient, update, out=update)
            if momentum is not None:
                momentum.extend_(update if clip == 1 else update.mul_(clip), block)
            parameters.add_(update, alpha=-scale)
            if measure_update:
                squared_length += float(torch.dot(update, update))
        return Step(norm, scale * math.sqrt(squared_length) if measure_update else None)

    def _get_active_momentum(self) -> SlowMomentum | None:
        return self.momentum if self.momentum is not None and self.momentum.weight else None

    @np.errstate(all="ignore")
    def _step_in_numpy(self, gradient: Array, learning_rate: float, max_gradient_norm: float, measures: bool) -> Step:
        assert self._arrays is not None
        parameters, average, scratch = self._arrays
        norm = compute_norm(gradient, squares=scratch)
        if not norm < math.inf:
            return Step(norm, 0.0 if measures else None)
        clip = min(1.0, max_gradient_norm / (norm + _NORM_EPSILON))
        scratch *= (1.0 - self._decay) * clip * clip
        average *= self._decay
        average += scratch
        np.sqrt(average, out=scratch)
        scratch += self._epsilon
        np.divide(gradient, scratch, out=scratch)
        if (momentum := self._get_active_momentum()) is None:
            scratch *= learning_rate * clip
        else:
            scratch *= clip
            momentum.extend_in_numpy_(scratch)
            scratch *= learning_rate
        parameters -= scratch
        return Step(norm, compute_norm(scratch, squares=scratch) if measures else None)


def small_arrays(*vectors: Tensor) -> list[Array] | None:
    """Return NumPy views of equally long vectors, or None if they are on a GPU or longer than `SMALL`."""
    is_small = vectors[0].device.type == "cpu" and len(vectors[0]) <= SMALL
    return [vector.numpy() for vector in vectors] if is_small else None


def compute_norm(vector: Array, *, squares: Array) -> float:
    """Return the Euclidean norm of `vector`, and leave its squares in `squares`. `np.dot` might start threads."""
    return math.sqrt(np.add.reduce(np.square(vector, out=squares)))


def square_root(squares: Tensor, *, out: Tensor) -> Tensor:
    """Write the square roots into `out` and return it. Both tensors are contiguous float32 of the same length.

    On a CPU this uses NumPy. torch calls MKL, which takes three times as long on zeros, and zeros are common because
    inactive units have zero gradients.
    """
    if out.device.type != "cpu":
        return torch.sqrt(squares, out=out)
    np.sqrt(squares.numpy(), out=out.numpy())
    return out
