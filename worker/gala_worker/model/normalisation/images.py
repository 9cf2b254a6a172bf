"""Image normalisation: subtract the mean image of random play and divide by the standard deviation.

When little moves in front of a bright background, all observations look nearly the same to a new network, and it is
slow to tell them apart (benchmarks/results/studies.md). The statistics are one mean per pixel and one standard
deviation for the whole image, measured once, as in github.com/openai/large-scale-curiosity. A per-pixel deviation would
give a moving ball a different brightness at every position.

Float images have no standard range, and their declared bounds are often infinite or far wider than the data, so they
are always normalised, by one mean and one deviation per channel.

`training.agent` measures the statistics at the start of a run; `network.Nature32` applies them.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

import torch
from torch import Tensor, nn

MIN_DEVIATION: Final = 8.0
"""In grey levels out of 255.

Limits inputs to 32, even if random play moves almost nothing and a trained policy does.
"""
_MAX_NORMALISED: Final = 32.0
_MAX_MAGNITUDE: Final = 1e15


class ImageNormalisation(nn.Module):
    """Normalises images: `forward(images) * scale` is (images - mean) / deviation without each pixel's lowest bit.

    Dropping that bit lets a difference fit into a byte, so images need no extra memory and `cache.sparse_trunk` can
    compare them. The statistics are float32 buffers and so part of the flat vector. Until they are measured, the module
    scales bytes to [0, 1].
    """

    mean: Tensor
    deviation: Tensor

    def __init__(self, shape: Sequence[int]) -> None:
        """Create the statistics for uint8 images of `shape` [C, H, W]."""
        super().__init__()
        self.register_buffer("mean", torch.zeros(*shape))
        self.register_buffer("deviation", torch.tensor(255.0))

    def forward(self, images: Tensor) -> Tensor:
        """Return half the difference from the mean, [B, C, H, W]: int8 for uint8, float32 for float32 (ONNX)."""
        half_mean = (self.mean / 2).round()
        if images.dtype == torch.uint8:
            return (images >> 1).view(torch.int8).sub_(half_mean.to(torch.int8))
        return (images / 2).floor() - half_mean

    @property
    def scale(self) -> Tensor:
        """The scalar factor that the first layer applies to its weights."""
        return 2 / self.deviation.clamp(min=MIN_DEVIATION)


class FloatImageNormalisation(nn.Module):
    """Scales each channel of float images to mean 0 and a standard deviation of at most 1, and clips to [-32, 32].

    The statistics are float32 buffers and so part of the flat vector. Until they are measured, the module only clips.
    """

    scale = 1.0
    """The factor that the first layer applies to its weights, as for `ImageNormalisation`."""
    mean: Tensor
    deviation: Tensor

    def __init__(self, channels: int) -> None:
        super().__init__()
        self.register_buffer("mean", torch.zeros(channels, 1, 1))
        self.register_buffer("deviation", torch.ones(channels, 1, 1))

    def forward(self, images: Tensor) -> Tensor:
        """Normalise float32 images [B, C, H, W]."""
        return ((images - self.mean) / self.deviation).clamp_(-_MAX_NORMALISED, _MAX_NORMALISED)


class _PixelSums:
    """The sums for an `ImageNormalisation`. They are over integers and exact, so all machines get the same mean."""

    def __init__(self, normalisation: ImageNormalisation) -> None:
        self._normalisation = normalisation
        self._sums = torch.zeros(2, *normalisation.mean.shape, dtype=torch.float64)
        self._count = 0

    def add(self, images: Tensor) -> None:
        pixels = images.to(torch.float64)
        self._count += len(images)
        self._sums[0] += pixels.sum(0)
        self._sums[1] += pixels.square_().sum(0)

    def store(self) -> None:
        mean, mean_square = self._sums / self._count
        # Even integers are exact in bfloat16, and rounding errors from mixing cannot change what `forward` subtracts.
        self._normalisation.mean.copy_((mean.round() / 2).floor() * 2)
        self._normalisation.deviation.copy_((mean_square - mean.square()).mean().sqrt())


class _ChannelSums:
    """The sums for a `FloatImageNormalisation`. Pixels that are not finite or stand for "no reading" are skipped."""

    def __init__(self, normalisation: FloatImageNormalisation) -> None:
        self._normalisation = normalisation
        channels = len(normalisation.mean)
        self._sums = torch.zeros(3, channels, dtype=torch.float64)
        self._lowest = torch.full((channels,), torch.inf, dtype=torch.float64)
        self._highest = -self._lowest

    def add(self, images: Tensor) -> None:
        pixels = images.transpose(0, 1).flatten(1).to(torch.float64)
        usable = pixels.abs() < _MAX_MAGNITUDE  # false for NaN
        self._lowest = self._lowest.minimum(pixels.where(usable, torch.inf).amin(1))
        self._highest = self._highest.maximum(pixels.where(usable, -torch.inf).amax(1))
        pixels = pixels.where(usable, 0.0)
        self._sums += torch.stack((usable.sum(1), pixels.sum(1), pixels.square().sum(1)))

    def store(self) -> None:
        mean, mean_square = self._sums[1:] / self._sums[0].clamp(min=1.0)
        spread = self._highest - self._lowest
        # A channel with a few bright pixels has a tiny deviation, and one that never changed has none.
        deviation = (mean_square - mean.square()).clamp(min=0.0).sqrt().maximum(spread / 4)
        deviation = deviation.where(spread > 1 / _MAX_MAGNITUDE, mean.abs().clamp(min=1.0))
        self._normalisation.mean.copy_(mean.view(-1, 1, 1))
        self._normalisation.deviation.copy_(deviation.view(-1, 1, 1))


def measure_statistics(
    normalisations: Sequence[ImageNormalisation | FloatImageNormalisation | None], batches: Iterable[Sequence[Tensor]]
) -> None:
    """Set the statistics from one or more batches, each with one tensor [B, C, H, W] per entry of `normalisations`."""
    sums = {
        index: _PixelSums(each) if isinstance(each, ImageNormalisation) else _ChannelSums(each)
        for index, each in enumerate(normalisations)
        if each is not None
    }
    for batch in batches:
        for index, total in sums.items():
            total.add(batch[index])
    for total in sums.values():
        total.store()
