"""The trunk's three convolutions, computed sparsely for images whose pixels are mostly static.

Each simulator's image is compared with its image from the previous step. On a rollout's first step the weights are new,
so the comparison is with the background image, which the backward pass treats as one more image of the rollout (see
`gradient_routing`).

`convolution` uses this module instead of `dense_trunk` while few enough positions change.
"""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from gala_worker.backends.cpu.cache.activations import Activations
from gala_worker.backends.cpu.cache.gradient_routing import GradientRouter, Positions, all_subtree_sums
from gala_worker.backends.cpu.cache.sparse_convolution import (
    Mask,
    OutputGradients,
    SparseConvolution,
    route_through_relu,
    scatter_rows,
)
from gala_worker.model.networks.network import NatureWeights


class SparseTrunk:
    """The three sparse layers. Their only state is scratch memory."""

    def __init__(self, num_images: int) -> None:
        """Allocate for at most `num_images` images, including the background."""
        self._first = SparseConvolution(21, 2, 1, num_images=num_images)
        self._second = SparseConvolution(20, 4, 2, num_images=num_images)
        self._third = SparseConvolution(9, 3, 1, num_images=num_images)

    def find_changed(self, changed: Mask) -> tuple[Mask, Mask, Mask]:
        """Return the changed positions [M, 20, 20], [M, 9, 9] and [M, 7, 7] for changed patches [M, 21, 21]."""
        first = self._first.find_changed(changed)
        second = self._second.find_changed(first)
        return first, second, self._third.find_changed(second)

    def forward(self, weights: NatureWeights, images: Activations, parents: Activations) -> None:
        """Compute the hidden activations of `images` in place, reusing those of `parents` (one each, or one for all).

        Images may share all buffers with their parents except the pixels.
        """
        first, second, third = self.find_changed(find_changed_patches(images.pixels, parents.pixels))
        convolutions = (
            (self._first, weights.conv1, weights.bias1, first),
            (self._second, weights.conv2, weights.bias2, second),
            (self._third, weights.conv3, weights.bias3, third),
        )
        for depth, (convolution, weight, bias, mask) in enumerate(convolutions):
            positions = np.flatnonzero(mask)
            outputs = images[depth + 1].copy_(parents[depth + 1])
            if len(positions):
                scatter_rows(outputs, positions, convolution.forward(weight, bias, images[depth], positions))

    def backward(self, weights: NatureWeights, images: Activations, output_gradients: Tensor) -> tuple[Tensor, ...]:
        """Return the float32 gradients of the first six fields of `NatureWeights`.

        Args:
            images: the background, then the rollout's T * B images.
            output_gradients: [T, B, 7, 7, 32], the gradients of the third layer's outputs for the rollout's images.
        """
        steps, num = output_gradients.shape[:2]

        def route(outputs: Tensor, positions: Positions, subtree_sums: Tensor) -> OutputGradients:
            router = GradientRouter(positions, steps, num, outputs.shape[1] ** 2)
            return route_through_relu(router, subtree_sums, outputs)

        background, rollout = images.pixels[0], images.pixels[1:]
        everything = np.ones((1, *background.shape[:2]), np.bool_)
        first_step = find_changed_patches(rollout[:num], background)
        later_steps = find_changed_patches(rollout[num:], rollout[:-num])
        first, second, third = self.find_changed(np.concatenate((everything, first_step, later_steps)))
        positions = np.flatnonzero(third)
        subtree_sums = all_subtree_sums(output_gradients).flatten(0, 2)[torch.from_numpy(positions)]
        routed = route(images.hidden3, positions, subtree_sums)
        third_gradients = self._third.gradients(images.hidden2, routed)
        routed = route(images.hidden2, *self._third.input_gradients(weights.conv3, routed, second))
        second_gradients = self._second.gradients(images.hidden1, routed)
        routed = route(images.hidden1, *self._second.input_gradients(weights.conv2, routed, first))
        return *self._first.gradients(images.pixels, routed), *second_gradients, *third_gradients


def find_changed_patches(pixels: Tensor, others: Tensor) -> Mask:
    """Return the mask [M, 21, 21] of patches that differ from `others` (one image each, or one for all).

    A patch is compared as eight words, and the eight results are read as one integer, so C must be 1, 2 or 4.
    """
    word = np.dtype(f"u{pixels.shape[-1] // 8}")
    flags: Mask = pixels.numpy().view(word) != others.numpy().view(word)
    differs: Mask = flags.view(np.uint64)[..., 0] != 0
    return differs
