"""Multi-input observations, which combine images and vectors: unpacking them, and their trunk.

Simulators pack such observations into rows of bytes (`environments.packing`); the policy unpacks them with a
`PackedReader`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt
import torch
from gymnasium import spaces
from torch import Tensor, nn
from torch.nn import functional

from gala_worker.environments.spaces.packing import PackedSpace
from gala_worker.model.networks.network import RELU_GAIN, Nature32, init_orthogonal, make_nature32


class PackedReader:
    """Splits packed observations [..., N] and trunk inputs [..., M] into a vector and images.

    Both start with a float32 vector [D], followed by the uint8 or float32 images. In trunk inputs the vector is
    normalised and may include small images. Rows are usually bytes. Exported models use float32 rows with one number
    per pixel, because ONNX cannot reinterpret bytes.
    """

    def __init__(self, space: PackedSpace, smallest: float) -> None:
        """Treat images with a side shorter than `smallest` pixels as part of the vector."""
        self.parts, self._slices = space.parts, space.slices
        self.num_bytes = space.shape[0]
        images = [part for part in space.parts.values() if len(part.shape) == 3]
        self._small = [image for image in images if min(image.shape[1:]) < smallest]
        self.image_spaces = images[len(self._small) :]
        """The space of each image that is not part of the vector."""
        self.images = [image.shape for image in self.image_spaces]
        """The shape [C, H, W] of each of these images."""
        self._num_floats = space.num_floats
        self.vector_size = space.num_floats + sum(math.prod(image.shape) for image in self._small)
        self._num_pixels = sum(map(math.prod, self.images))
        self._num_pixel_bytes = sum(image.low.nbytes for image in self.image_spaces)

    def extract_vector(self, observations: Tensor) -> Tensor:
        """Return the unnormalised float32 vector [B, D] of observations [B, N]."""
        if observations.dtype == torch.float32:
            return _read_floats(observations, self.vector_size)
        small = observations[:, 4 * self._num_floats : observations.shape[1] - self._num_pixel_bytes]
        pixels = (image.flatten(1).to(torch.float32) for image in _read_images(small, self._small))
        return torch.cat((_read_floats(observations, self._num_floats), *pixels), 1)

    def extract_array(self, rows: npt.NDArray[np.uint8]) -> npt.NDArray[np.float32]:
        """Do what `extract_vector` does in NumPy, for a reader without `images`. The result is a new array."""
        parts = [rows[:, self._slices[name]].view(part.dtype) for name, part in self.parts.items()]
        return np.concatenate(parts, axis=1, dtype=np.float32)

    def build_inputs(self, numbers: Tensor, observations: Tensor) -> Tensor:
        """Pack the normalised vector `numbers` [B, D] and the images of observations [B, N] into trunk inputs [B, M].

        Without images, the result is the vector itself.
        """
        if not self.images:
            return numbers
        pixels = self._pixels(observations)
        return torch.cat((numbers if pixels.dtype == torch.float32 else numbers.view(torch.uint8), pixels), 1)

    def input_vector(self, inputs: Tensor) -> Tensor:
        """Return the float32 vector [..., D] of trunk inputs [..., M]."""
        return _read_floats(inputs, self.vector_size) if self.images else inputs

    def input_images(self, inputs: Tensor) -> list[Tensor]:
        """Return each image [B, C, H, W] of rows [B, M] or [B, N].

        The images are copies, because `to_patches` moves them as 32-bit words, which must be aligned.
        """
        return _read_images(self._pixels(inputs), self.image_spaces)

    def split_by_name(self, inputs: Tensor) -> dict[str, Tensor]:
        """Split trunk inputs [B, M] into named float32 vectors [B, D] and images [B, C, H, W].

        uint8 images are scaled to [0, 1]. Requires a reader that treats no image as part of the vector.
        """
        sizes = [part.shape[0] for part in self.parts.values()][: len(self.parts) - len(self.images)]
        vectors = torch.split(self.input_vector(inputs), sizes, 1)
        pairs = zip(self.input_images(inputs), self.image_spaces, strict=True)
        images = (image / 255.0 if space.dtype == np.uint8 else image for image, space in pairs)
        return dict(zip(self.parts, (*vectors, *images), strict=True))

    def _pixels(self, rows: Tensor) -> Tensor:
        """Return the end [B, P] of the rows, which holds all `images`."""
        return rows[:, rows.shape[1] - (self._num_pixels if rows.dtype == torch.float32 else self._num_pixel_bytes) :]


def _read_images(rows: Tensor, images: Sequence[spaces.Box]) -> list[Tensor]:
    """Return a copy [B, C, H, W] of each image in rows that hold nothing else."""
    if not images:
        return []
    is_bytes = rows.dtype == torch.uint8
    parts = torch.split(rows, [image.low.nbytes if is_bytes else image.low.size for image in images], 1)
    copies = (
        _read_floats(part, image.low.size) if is_bytes and image.dtype == np.float32 else _contiguous_copy(part)
        for part, image in zip(parts, images, strict=True)
    )
    return [copy.view(-1, *image.shape) for copy, image in zip(copies, images, strict=True)]


def _read_floats(rows: Tensor, num: int) -> Tensor:
    """Return the first `num` floats of each row. Bytes are copied, so that the floats are aligned."""
    if rows.dtype == torch.float32:
        return rows[..., :num]
    return _contiguous_copy(rows[..., : 4 * num]).view(-1).view(torch.float32).view(*rows.shape[:-1], num)


def _contiguous_copy(part: Tensor) -> Tensor:
    return part.clone(memory_format=torch.contiguous_format)


class MultiInputTrunk(nn.Module):
    """One `Nature32` encoder per image; their features and the vector feed one more ReLU layer of 512 units."""

    num_features = 512
    sees_images = True

    def __init__(self, reader: PackedReader, *, normalises: bool = False) -> None:
        super().__init__()
        self.reader = reader
        # The attribute names are tensor names in checkpoints and models.
        self.eyes = nn.ModuleList(make_nature32(image, normalises=normalises) for image in reader.image_spaces)
        num_inputs = Nature32.num_features * len(self.eyes) + reader.vector_size
        self.full = init_orthogonal(nn.Linear(num_inputs, self.num_features), RELU_GAIN)

    def forward(self, inputs: Tensor) -> Tensor:
        """Map trunk inputs [B, M] to float32 features [B, 512]."""
        images = zip(self.eyes, self.reader.input_images(inputs), strict=True)
        return self.fuse([encoder(image) for encoder, image in images], self.reader.input_vector(inputs))

    def fuse(self, features: Sequence[Tensor], numbers: Tensor) -> Tensor:
        """Apply the last layer to the encoders' `features`, each [B, 512], and the vector `numbers` [B, D].

        It always runs in float32, because the vector may need the full precision.
        """
        with torch.autocast(numbers.device.type, enabled=False):
            together = torch.cat((*(part.to(torch.float32) for part in features), numbers), 1)
            return functional.relu(self.full(together))
