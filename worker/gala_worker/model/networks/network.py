"""The built-in trunks, which map observations to the features for the policy and value heads.

Shapes: B simulators; images uint8 or float32 [B, C, height, width], vectors [B, D]; features [B, H].
"""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from gymnasium import spaces
from torch import Tensor, nn
from torch.nn import functional

from gala_worker.model.normalisation.images import FloatImageNormalisation, ImageNormalisation

MIN_IMAGE_SIZE = 36
"""The smallest height and width, in pixels, for which the convolutions leave one output position."""
MIN_SMALL_IMAGE_SIZE = 10
"""The smallest height and width for `SmallCnn`. A smaller image is a grid that an MLP covers with few weights."""
RELU_GAIN = math.sqrt(2.0)

# The stride of the first convolution, in pixels.
_PATCH = 4


def init_orthogonal[Layer: (nn.Linear, nn.Conv2d)](layer: Layer, gain: float) -> Layer:
    """Initialise the layer with orthogonal weights of this gain and zero biases, and return it."""
    nn.init.orthogonal_(layer.weight, gain)
    assert layer.bias is not None
    nn.init.zeros_(layer.bias)
    return layer


def autocast_dtype(device: torch.device) -> torch.dtype:
    """Return the active autocast dtype, or float32 outside autocast."""
    return torch.get_autocast_dtype(device.type) if torch.is_autocast_enabled(device.type) else torch.float32


class NatureWeights(NamedTuple):
    """The trunk's parameters in the compute type, with the convolution weights in channels_last.

    They are differentiable with respect to the parameters, and are converted once for many forward passes.
    """

    conv1: Tensor
    """[32, 16 C, 2, 2], see `Nature32`."""
    bias1: Tensor
    conv2: Tensor
    bias2: Tensor
    conv3: Tensor
    bias3: Tensor
    full: Tensor
    bias: Tensor


class Nature32(nn.Module):
    """The convolutional network of GALA's experiments: 32 8x8/4, 64 4x4/2, 32 3x3/1, then 512 units, all ReLU.

    It computes in channels_last. The first convolution runs as a 2x2 convolution over patches: 4x4 pixels of C channels
    become the 16 C channels of one position, so 84x84 pixels become 21x21 positions. The result is the same and the
    parameters keep their usual shape, but moving bytes into patches four at a time is several times cheaper than
    interleaving C channels pixel by pixel. The second convolution is not rearranged: over 2x2 patches it is slower.
    """

    num_features = 512
    sees_images = True
    normalisation: ImageNormalisation | FloatImageNormalisation | None

    def __init__(self, shape: tuple[int, ...], *, scale: float, normalises: bool = False) -> None:
        """Build the network for images [C, height, width] with sides of at least MIN_IMAGE_SIZE.

        Args:
            scale: the factor that brings pixels into [0, 1]; 1/255 for bytes.
            normalises: apply an `ImageNormalisation` instead of `scale`. Requires uint8 images.
        """
        super().__init__()
        channels, *sides = shape
        self._plain_scale = scale
        self.normalisation = ImageNormalisation(shape) if normalises else None
        self.conv1 = init_orthogonal(nn.Conv2d(channels, 32, 8, stride=4), RELU_GAIN)
        self.conv2 = init_orthogonal(nn.Conv2d(32, 64, 4, stride=2), RELU_GAIN)
        self.conv3 = init_orthogonal(nn.Conv2d(64, 32, 3, stride=1), RELU_GAIN)
        # The last feature map is flattened in memory order: height, width, channel.
        positions = math.prod(layer_sizes(side)[-1] for side in sides)
        self.full = init_orthogonal(nn.Linear(positions * 32, self.num_features), RELU_GAIN)

    @property
    def _scale(self) -> Tensor | float:
        return self._plain_scale if self.normalisation is None else self.normalisation.scale

    def _centre(self, observations: Tensor) -> Tensor:
        return observations if self.normalisation is None else self.normalisation.forward(observations)

    def weights(self, dtype: torch.dtype) -> NatureWeights:
        """Return the parameters converted for computing in `dtype`."""
        out, channels = self.conv1.weight.shape[:2]
        # Scale the weights, not the pixels: that takes thousands of multiplications instead of half a million, and
        # bfloat16 represents a byte exactly but not a byte divided by 255.
        first = (self.conv1.weight * self._scale).view(out, channels, 2, _PATCH, 2, _PATCH)
        first = first.permute(0, 1, 3, 5, 2, 4).reshape(out, channels * _PATCH * _PATCH, 2, 2)

        def convolution(weight: Tensor) -> Tensor:
            return weight.to(dtype, memory_format=torch.channels_last)

        def cast(layer: nn.Module) -> Tensor:
            assert isinstance(layer.bias, Tensor)
            return layer.bias.to(dtype)

        return NatureWeights(
            convolution(first),
            cast(self.conv1),
            convolution(self.conv2.weight),
            cast(self.conv2),
            convolution(self.conv3.weight),
            cast(self.conv3),
            self.full.weight.to(dtype),
            cast(self.full),
        )

    def gradients(self, weights: NatureWeights) -> tuple[Tensor, ...]:
        """Convert gradients with respect to `weights(dtype)` into float32 gradients of the parameters, in order."""
        out, channels = self.conv1.weight.shape[:2]
        first = weights.conv1.to(torch.float32).reshape(out, channels, _PATCH, _PATCH, 2, 2)
        first = first.permute(0, 1, 4, 2, 5, 3).reshape(out, channels, 2 * _PATCH, 2 * _PATCH) * self._scale
        return (first, *(gradient.to(torch.float32) for gradient in weights[1:]))

    def forward(self, observations: Tensor) -> Tensor:
        """Map images [B, C, height, width] to features [B, 512] in the autocast dtype."""
        if torch.compiler.is_exporting():
            return self._forward_for_export(observations)
        dtype = autocast_dtype(observations.device)
        weights = self.weights(dtype)
        hidden = to_patches(self._centre(observations)).to(dtype).permute(0, 3, 1, 2)
        hidden = functional.conv2d(hidden, weights.conv1, weights.bias1).relu_()
        hidden = functional.conv2d(hidden, weights.conv2, weights.bias2, stride=2).relu_()
        hidden = functional.conv2d(hidden, weights.conv3, weights.bias3).relu_()
        return functional.linear(hidden.permute(0, 2, 3, 1).flatten(1), weights.full, weights.bias).relu_()

    def run_first_layer(self, observations: Tensor) -> Tensor:
        """Return the first convolution's outputs before their ReLU, in float32."""
        outputs: Tensor = self.conv1(self._centre(observations.to(torch.float32)) * self._scale)
        return outputs

    def _forward_for_export(self, observations: Tensor) -> Tensor:
        """Compute the same features with plain convolutions: ONNX cannot reinterpret bytes, and is faster this way."""
        hidden = self.conv3(self.conv2(self.run_first_layer(observations).relu()).relu()).relu()
        features: Tensor = self.full(hidden.permute(0, 2, 3, 1).flatten(1)).relu()
        return features


def make_nature32(space: spaces.Box, *, normalises: bool) -> Nature32:
    """Build the network for one image [C, height, width]. `normalises` concerns uint8; floats are always normalised."""
    if space.dtype == np.uint8:
        return Nature32(space.shape, scale=1.0 / 255.0, normalises=normalises)
    network = Nature32(space.shape, scale=1.0)
    network.normalisation = FloatImageNormalisation(space.shape[0])
    return network


def layer_sizes(side: int) -> tuple[int, int, int, int]:
    """Return the side length in patches and after each convolution, for `side` pixels; 84 gives 21, 20, 9, 7."""
    first = side // _PATCH - 1
    second = first // 2 - 1
    return first + 1, first, second, second - 2


def to_patches(images: Tensor, out: Tensor | None = None) -> Tensor:
    """Rearrange images [B, C, 84, 84] into patches [B, 21, 21, 16 C], each ordered by channel, row and column.

    Other sizes give as many whole patches as fit; no convolution uses the up to 3 remaining pixels.

    Args:
        out: a contiguous tensor for the result, with the images' dtype and device.
    """
    batch, channels, rows, columns = (*images.shape[:2], *(side // _PATCH for side in images.shape[2:]))
    images = images[..., : rows * _PATCH, : columns * _PATCH]
    if out is None:
        out = images.new_empty(batch, rows, columns, channels * _PATCH * _PATCH)
    if images.dtype.itemsize == 1 and images.device.type == "cpu":
        # Move four adjacent bytes as one word through an index table: NumPy does this in a third of the time of torch's
        # permute. Rearranging only the newest of the stacked frames is no faster.
        order = _word_order(channels, rows, columns)
        words, moved = (each.numpy().ravel().view(np.uint32).reshape(batch, len(order)) for each in (images, out))
        words.take(order, axis=1, out=moved, mode="clip")  # the default mode copies through a temporary
    else:
        parts = images.reshape(batch, channels, rows, _PATCH, columns, _PATCH).permute(0, 2, 4, 1, 3, 5)
        out.view(parts.shape).copy_(parts)
    return out


@functools.cache
def _word_order(channels: int, rows: int, columns: int) -> npt.NDArray[np.intp]:
    """Return the index of the image's 32-bit word for each pixel row of each of the rows x columns patches."""
    words = np.arange(channels * rows * _PATCH * columns).reshape(channels, rows, _PATCH, columns)
    return words.transpose(1, 3, 0, 2).ravel()


class Mlp(nn.Module):
    """Fully connected layers, each followed by the `activation`, which names a function of torch."""

    sees_images = False

    def __init__(self, num_inputs: int, hidden_sizes: Sequence[int], activation: str = "tanh") -> None:
        super().__init__()
        self.activation = {"tanh": torch.tanh, "relu": torch.relu}.get(activation) or getattr(functional, activation)
        sizes = [num_inputs, *hidden_sizes]
        self.num_features = sizes[-1]
        self.layers = nn.ModuleList(init_orthogonal(nn.Linear(*pair), RELU_GAIN) for pair in itertools.pairwise(sizes))

    def forward(self, observations: Tensor) -> Tensor:
        """Map vectors [B, D] to features [B, H]."""
        hidden = observations
        for layer in self.layers:
            hidden = self.activation(layer(hidden))
        return hidden


class SmallCnn(nn.Module):
    """The convolutional network for images too small for `Nature32`: 16 3x3/1, 32 3x3/2, 32 3x3/2, 256 units, all ReLU.

    Its input is one vector, so that the pixels are normalised like any other number: small images often hold labels or
    heights that use little of their declared range. Each image has its own convolutions.
    """

    num_features = 256
    sees_images = True

    def __init__(self, num_inputs: int, shapes: Sequence[tuple[int, ...]], scales: Sequence[float]) -> None:
        """Build the network for vectors [num_inputs] that end with flattened images [C, height, width] of `shapes`.

        Each image is multiplied by its entry of `scales`.
        """
        super().__init__()
        self._shapes, self._scales = list(shapes), list(scales)
        self.num_pixels = sum(math.prod(shape[1:]) for shape in shapes)
        self._sizes = [num_inputs - sum(map(math.prod, shapes)), *map(math.prod, shapes)]
        self.encoders = nn.ModuleList(
            nn.Sequential(
                init_orthogonal(nn.Conv2d(shape[0], 16, 3), RELU_GAIN),
                nn.ReLU(),
                init_orthogonal(nn.Conv2d(16, 32, 3, stride=2, padding=1), RELU_GAIN),
                nn.ReLU(),
                init_orthogonal(nn.Conv2d(32, 32, 3, stride=2, padding=1), RELU_GAIN),
                nn.ReLU(),
                nn.Flatten(),
            )
            for shape in shapes
        )
        positions = sum(math.prod(math.ceil((side - 2) / 4) for side in shape[1:]) for shape in shapes)
        self.full = init_orthogonal(nn.Linear(self._sizes[0] + 32 * positions, self.num_features), RELU_GAIN)

    def forward(self, observations: Tensor) -> Tensor:
        """Map vectors [B, D] to features [B, 256]."""
        vector, *images = torch.split(observations, self._sizes, 1)
        features = (
            encoder(image.reshape(-1, *shape) * scale)
            for encoder, image, shape, scale in zip(self.encoders, images, self._shapes, self._scales, strict=True)
        )
        return functional.relu(self.full(torch.cat((vector, *features), 1)))
