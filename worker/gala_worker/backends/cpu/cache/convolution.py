"""The activation cache of one convolutional trunk, with a single backward pass over the whole rollout.

Acting writes its activations into buffers that span the rollout. For learning, they are wrapped in one autograd
function whose output is already known. `dense_trunk` computes the convolutions, or `sparse_trunk` on a CPU while most
pixels are static.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable

from gala_worker.backends.cpu.cache import dense_trunk
from gala_worker.backends.cpu.cache.activations import Activations, allocate_activations
from gala_worker.backends.cpu.cache.background import Background, supports_sparse
from gala_worker.backends.cpu.cache.products import linear_relu, matmul
from gala_worker.backends.cpu.cache.sparse_trunk import SparseTrunk
from gala_worker.model.networks.network import MIN_IMAGE_SIZE, Nature32, NatureWeights, to_patches

_BACKGROUND: Final = slice(0, 1)


class ConvolutionCache:
    """Caches the activations of a `Nature32` for the N = T * B images of a rollout. A slot is a slice of N.

    The buffers hold the background image first, then the N images, then B images for the bootstrap.
    """

    def __init__(self, trunk: Nature32, num_images: int, dtype: torch.dtype) -> None:
        self._trunk = trunk
        self._dtype = dtype
        self._num_images = num_images
        weight = trunk.conv1.weight
        self._features = weight.new_empty(num_images, trunk.num_features, dtype=dtype)
        self._images = allocate_activations(
            0, weight.new_empty(0, trunk.conv1.in_channels, MIN_IMAGE_SIZE, MIN_IMAGE_SIZE), dtype
        )
        self._latest = self._parents = self._images
        """The activations of the last `forward` call, and those of its parent images."""
        self._steps = 0
        """The number of `forward` calls since the last `load_weights`."""
        self._background: Background | None = None
        """None if sparse convolution cannot be faster on this machine or for these images."""
        self._sparse: SparseTrunk | None = None
        """None while the current rollout uses dense convolution."""
        self.load_weights()

    @torch.no_grad()
    def load_weights(self) -> None:
        """Convert the trunk's weights to the compute type, and choose between sparse and dense convolution.

        Call once per rollout, before its first `forward`.
        """
        # Neither prepacking the weights for oneDNN nor a persistent bfloat16 buffer is measurably faster.
        self._weights = self._trunk.weights(self._dtype)
        self._sparse = None
        steps, self._steps = max(1, self._steps), 0
        if self._background is None:
            return
        self._background.update(self._latest.pixels)
        if self._background.is_mostly_static(self._latest.pixels, self._parents.pixels, steps):
            self._sparse = self._background.trunk
            dense_trunk.forward(self._weights, self._images.select(_BACKGROUND))

    @torch.no_grad()
    def forward(self, observations: Tensor, slot: slice | None) -> Tensor:
        """Return float32 features [B, 512] for observations [B, C, height, width], and cache them in `slot`, if any."""
        if self._trunk.normalisation is not None:
            observations = self._trunk.normalisation(observations)
        if not len(self._images.pixels):
            self._allocate(observations)
        first = 1 + (self._num_images if slot is None else slot.start)
        images = self._images.select(slice(first, first + len(observations)))
        if self._background is not None:
            self._parents = self._select_parents(images)
        to_patches(observations, out=images.pixels)
        self._latest, self._steps = images, self._steps + 1
        if self._sparse is not None:
            self._sparse.forward(self._weights, images, self._parents)
        else:
            dense_trunk.forward(self._weights, images)
        features = linear_relu(images.hidden3.flatten(1), self._weights.full, self._weights.bias)
        if slot is not None:
            self._features[slot] = features
        return features.to(torch.float32)

    def _select_parents(self, images: Activations) -> Activations:
        """Return the parents of `images`: the most similar images whose activations use the current weights.

        These are the previous step's images, or the background on a rollout's first step. The background alone is not
        enough, because the simulators diverge: in Breakout, each soon has a different wall.
        """
        latest = self._latest
        if self._steps == 0 or len(latest.pixels) != len(images.pixels):
            return self._images.select(_BACKGROUND)
        return latest._replace(pixels=latest.pixels.clone()) if latest.pixels.is_set_to(images.pixels) else latest

    def _allocate(self, observations: Tensor) -> None:
        self._images = allocate_activations(1 + self._num_images + len(observations), observations, self._dtype)
        pixels = self._images.pixels
        if supports_sparse(pixels, self._dtype):
            self._background = Background(pixels[0], 1 + self._num_images)

    def replay(self) -> Tensor:
        """Return the cached float32 features [N, 512], differentiable once with respect to the trunk's parameters.

        Run the backward pass before the next rollout overwrites the buffers; autograd raises an error afterwards.
        """
        hidden = self._images.hidden3[1 : 1 + self._num_images]
        features: Tensor = _CachedTrunk.apply(
            self._trunk, self._weights, self._backward_convolutions, hidden, self._features, *self._trunk.parameters()
        )
        return features

    def _backward_convolutions(self, output_gradients: Tensor) -> tuple[Tensor, ...]:
        """Return the gradients of the convolutions' weights and biases, given those of the third layer's outputs."""
        if self._sparse is not None:
            output_gradients = torch.unflatten(output_gradients, 0, (-1, len(self._latest.pixels)))
            return self._sparse.backward(
                self._weights, self._images.select(slice(0, 1 + self._num_images)), output_gradients
            )
        return dense_trunk.backward(
            self._weights, self._images.select(slice(1, 1 + self._num_images)), output_gradients
        )


class _CachedTrunk(torch.autograd.Function):
    """The trunk as an autograd function of its parameters, whose forward pass returns the cached features."""

    @staticmethod
    def forward(
        ctx: Any,
        trunk: Nature32,
        weights: NatureWeights,
        backward_convolutions: Callable[[Tensor], tuple[Tensor, ...]],
        hidden: Tensor,
        features: Tensor,
        *_parameters: Tensor,
    ) -> Tensor:
        ctx.trunk, ctx.weights, ctx.backward_convolutions = trunk, weights, backward_convolutions
        ctx.save_for_backward(hidden, features)
        return features.to(torch.float32, copy=True)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        hidden, features = ctx.saved_tensors
        gradient = dense_trunk.backward_relu(gradient.to(features.dtype, copy=True), features)
        # Writing this straight into the flat gradient would save under 1 % of an update, and give that two owners.
        weight_gradient, bias_gradient = matmul(gradient.t(), hidden.flatten(1)), gradient.sum(0)
        hidden_gradient = matmul(gradient, ctx.weights.full).view_as(hidden)
        gradients = NatureWeights._make((*ctx.backward_convolutions(hidden_gradient), weight_gradient, bias_gradient))
        return (*(None,) * 5, *ctx.trunk.gradients(gradients))
