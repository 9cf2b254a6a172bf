"""Routes gradients from reused convolution outputs to the position where they were computed.

The images of a rollout form a tree. Each image copies the outputs at its unchanged positions from its *parent*:

    background <- simulator 0 at step 0 <- at step 1 <- ... <- at step T - 1
               <- simulator 1 at step 0 <- ...

At each changed position of an image, the backward pass needs two sums of output gradients:

* The *direct sum* is over the image and those descendants that reuse this very output. They all had the same input
  window, so this sum passes through the ReLU and into the weight gradient like the gradient of a single image.
* The *subtree sum* is over the image and all its descendants. That set is the same at every position, so subtree sums
  can be backpropagated through a convolution like the gradients of a single image.

`sparse_convolution` converts between the two in every layer. Direct sums are differences of subtree sums, so rounding
errors grow with the rollout's length: in bfloat16, up to 0.5 % of the gradient with 5 steps and 2.3 % with 400.

Shapes: M = 1 + T * B images, the background first, then step by step; P positions per image, K changed positions in
all.
"""

from __future__ import annotations

import itertools

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

Positions = npt.NDArray[np.intp]


class GradientRouter:
    """Converts between direct sums and subtree sums at the changed positions of one layer."""

    def __init__(self, positions: Positions, steps: int, num_simulators: int, num_positions: int) -> None:
        """Index the changed `positions` [K].

        They are flat indices over all images, grouped by image, and include every position of the background.
        """
        self.positions = positions
        later, per_step = positions[num_positions:] - num_positions, num_simulators * num_positions
        rows = np.zeros((1 + steps, num_simulators, num_positions), np.intp)
        rows[0, :, positions[:num_positions]] = np.arange(num_positions)[:, None]
        rows[1:].ravel()[later] = np.arange(num_positions, len(positions))
        for before, now in itertools.pairwise(rows):
            np.maximum(before, now, out=now)
        self._replaced = torch.from_numpy(rows.ravel()[later])
        """[K - P]: for each row after the background's, the row that holds the parent's output at that position."""
        self._first = num_positions
        self._starts: list[int] = np.searchsorted(later // per_step, np.arange(1 + steps)).tolist()
        """The index in `_replaced` at which each step starts."""

    def to_direct_sums(self, subtree_sums: Tensor) -> Tensor:
        """Convert subtree sums [K, C] to direct sums of the same shape and dtype."""
        exact = subtree_sums.to(torch.float32)
        return exact.index_add(0, self._replaced, exact[self._first :], alpha=-1).to(subtree_sums.dtype)

    def to_subtree_sums(self, direct_sums: Tensor) -> Tensor:
        """Invert `to_direct_sums`."""
        sums = direct_sums.to(torch.float32, copy=True)
        for end, start in itertools.pairwise(reversed(self._starts)):
            earlier, rest = sums.tensor_split([self._first + start])
            earlier.index_add_(0, self._replaced[start:end], rest[: end - start])
        return sums.to(direct_sums.dtype)


def all_subtree_sums(output_gradients: Tensor) -> Tensor:
    """Return the subtree sums [M, ...] at all positions, for gradients [T, B, ...]. The background adds no gradient."""
    sums = output_gradients.to(torch.float32, copy=True)
    for later, earlier in itertools.pairwise(reversed(sums.unbind())):
        earlier.add_(later)
    return torch.cat((sums[0].sum(0, keepdim=True), sums.flatten(0, 1))).to(output_gradients.dtype)
