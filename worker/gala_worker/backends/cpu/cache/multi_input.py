"""The activation cache of a multi-input trunk: one convolution cache per image, plus the vectors."""

from __future__ import annotations

from typing import cast

import torch
from torch import Tensor

from gala_worker.backends.cpu.cache.convolution import ConvolutionCache
from gala_worker.model.networks.multi_input import MultiInputTrunk
from gala_worker.model.networks.network import Nature32


class MultiInputCache:
    """Caches the N = T * B observations of a rollout. A slot is a slice of N."""

    def __init__(self, trunk: MultiInputTrunk, num_observations: int, dtype: torch.dtype) -> None:
        self._trunk = trunk
        self._encoders = [ConvolutionCache(cast(Nature32, encoder), num_observations, dtype) for encoder in trunk.eyes]
        self.vectors = trunk.full.weight.new_empty(num_observations, trunk.reader.vector_size)
        """[N, D], the vector part of the trunk's inputs."""

    def load_weights(self) -> None:
        """See `ConvolutionCache.load_weights`."""
        for encoder in self._encoders:
            encoder.load_weights()

    @torch.no_grad()
    def forward(self, inputs: Tensor, slot: slice | None) -> Tensor:
        """Return features [B, 512] for trunk inputs [B, M], and cache them in `slot`, if any."""
        reader = self._trunk.reader
        vector = reader.input_vector(inputs)
        if slot is not None:
            self.vectors[slot] = vector
        images = zip(self._encoders, reader.input_images(inputs), strict=True)
        return self._trunk.fuse([encoder.forward(image, slot) for encoder, image in images], vector)

    def replay(self) -> Tensor:
        """Return the cached features [N, 512], differentiable as in `ConvolutionCache.replay`."""
        return self._trunk.fuse([encoder.replay() for encoder in self._encoders], self.vectors)
