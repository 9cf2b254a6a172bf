"""The network's three convolutions where most of what is seen is background.

To learn from a rollout, the background counts as one more image of it, the first one.

Place in the flow: `convolution_tape` acts and learns with it in place of `dense_trunk` while the game is still enough.
"""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from gala_worker.model.activations import Activations
from gala_worker.model.network import NatureWeights
from gala_worker.model.sparse_convolution import Mask, SparseConvolution, before_relu, put


class SparseTrunk:
    """Has no state but memory to work in."""

    def __init__(self, num_images: int) -> None:
        """For at most `num_images`, the background included."""
        self._first = SparseConvolution(21, 2, 1, num_images=num_images)
        self._second = SparseConvolution(20, 4, 2, num_images=num_images)
        self._third = SparseConvolution(9, 3, 1, num_images=num_images)

    def active(self, pixels: Tensor, background: Tensor) -> tuple[Mask, Mask, Mask]:
        """Where the layers see something else than in the background: [M, 20, 20], [M, 9, 9], [M, 7, 7].

        Shapes: pixels [M, 21, 21, 16 C], background [21, 21, 16 C].
        """
        first = self._first.active(differing(pixels, background))
        second = self._second.active(first)
        return first, second, self._third.active(second)

    def forward(self, weights: NatureWeights, images: Activations, background: Activations) -> None:
        """Fills in what the layers make of the images' pixels; of the background's it is known."""
        first, second, third = self.active(images.pixels, background.pixels)
        convolutions = (
            (self._first, weights.conv1, weights.bias1, first),
            (self._second, weights.conv2, weights.bias2, second),
            (self._third, weights.conv3, weights.bias3, third),
        )
        for depth, (convolution, weight, bias, active) in enumerate(convolutions):
            places = np.flatnonzero(active)
            outputs = images[depth + 1].copy_(background[depth + 1])
            if len(places):
                put(outputs, places, convolution.forward(weight, bias, images[depth], places))

    def backward(self, weights: NatureWeights, images: Activations, slopes: Tensor) -> tuple[Tensor, ...]:
        """Gradients like the first six of `NatureWeights`, float32.

        Args:
            images: the background and a rollout's N images.
            slopes: [N, 7, 7, 32], the loss's by what the third layer makes of the N images.
        """
        masks = self.active(images.pixels, images.pixels[0])
        for mask in masks:
            mask[0] = True
        first, second, third = masks
        places = np.flatnonzero(third)
        total = slopes.sum(0, keepdim=True, dtype=torch.float32).to(slopes.dtype)
        rows = torch.cat((total, slopes)).view(-1, slopes.shape[-1])[torch.from_numpy(places)]
        before = before_relu(places, rows, images.hidden3)
        of_third = self._third.gradients(images.hidden2, before)
        before = before_relu(*self._third.back(weights.conv3, before, second), images.hidden2)
        of_second = self._second.gradients(images.hidden1, before)
        before = before_relu(*self._second.back(weights.conv2, before, first), images.hidden1)
        return *self._first.gradients(images.pixels, before), *of_second, *of_third


def differing(pixels: Tensor, background: Tensor) -> Mask:
    """Which patches differ from the background's: [M, 21, 21].

    A patch is compared as eight words, whose eight answers are read as one number: C must be 1, 2 or 4.
    """
    word = np.dtype(f"u{pixels.shape[-1] // 8}")
    answers: Mask = pixels.numpy().view(word) != background.numpy().view(word)
    differs: Mask = answers.view(np.uint64)[..., 0] != 0
    return differs
