"""Buffers for the inputs and activations of the convolutional trunk over a whole rollout.

`convolution` owns them; `dense_trunk` and `sparse_trunk` fill them and read them in the backward pass.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from gala_worker.model.networks.network import layer_sizes


class Activations(NamedTuple):
    """The activations of M images, channels last. The hidden layers are in the compute type, after their ReLU.

    The shapes below are for 84x84 pixels; `network.layer_sizes` gives them for other sizes.
    """

    pixels: Tensor
    """[M, 21, 21, 16 C], from `network.to_patches`. Bytes are not converted, since float32 is four times as large."""
    hidden1: Tensor
    """[M, 20, 20, 32]"""
    hidden2: Tensor
    """[M, 9, 9, 64]"""
    hidden3: Tensor
    """[M, 7, 7, 32]"""

    def select(self, images: slice) -> Activations:
        """Return views of the activations of a slice of the images."""
        return Activations(*(tensor[images] for tensor in self))


def allocate_activations(num_images: int, observations: Tensor, dtype: torch.dtype) -> Activations:
    """Allocate buffers for `num_images` images like the observations [B, C, height, width]. The pixels are zero."""
    channels, *sides = observations.shape[1:]
    patches, *layers = zip(*map(layer_sizes, sides), strict=True)
    pixels = observations.new_zeros(num_images, *patches, 16 * channels)
    shapes = [(*positions, depth) for positions, depth in zip(layers, (32, 64, 32), strict=True)]
    return Activations(pixels, *(observations.new_empty(num_images, *shape, dtype=dtype) for shape in shapes))
