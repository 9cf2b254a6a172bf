"""The background image: for each patch, the pixels that most simulators show most of the time.

Before each rollout, `convolution` updates it and asks whether the images are static enough for `sparse_trunk`.
"""

from __future__ import annotations

from typing import Final

import torch
from torch import Tensor

from gala_worker.backends.cpu.cache.sparse_trunk import SparseTrunk, find_changed_patches
from gala_worker.system.hardware import processor

MAX_CHANGED_SHARE: Final = 0.6
"""Sparse convolution is faster while less than this share of the second layer's positions change.

`benchmarks/atari/background.py` measures the break-even point.
"""


def supports_sparse(pixels: Tensor, dtype: torch.dtype) -> bool:
    """Return whether sparse convolution can be faster on this machine, for these patches and this compute type.

    AMX multiplies bfloat16 so fast that finding the changed positions takes longer than a dense convolution.
    """
    is_known = pixels.shape[1:3] == (21, 21) and pixels.shape[-1] in (16, 32, 64)
    is_comparable = is_known and pixels.device.type == "cpu" and pixels.dtype.itemsize == 1
    return is_comparable and not (dtype == torch.bfloat16 and processor.has_feature("amx_bf16"))


class Background:
    """Maintains the background image by a running vote, and decides between sparse and dense convolution."""

    def __init__(self, image: Tensor, num_images: int) -> None:
        """Track the background in `image` [21, 21, 16 C], which only `update` changes. `num_images` includes it."""
        self.trunk = SparseTrunk(num_images)
        """The sparse trunk that uses this background."""
        self._image = image
        self._turn = 0

    def update(self, pixels: Tensor) -> None:
        """Update the background from the simulators' current patches [B, 21, 21, 16 C].

        The simulators take turns as the candidate. A candidate's patch wins if it matches more simulators.
        """
        candidate = pixels[self._turn % len(pixels)]
        self._turn += 1
        is_better = find_changed_patches(pixels, candidate).sum(0) < find_changed_patches(pixels, self._image).sum(0)
        self._image.copy_(torch.where(torch.from_numpy(is_better).unsqueeze(-1), candidate, self._image))

    def changed_share(self, pixels: Tensor, before: Tensor, steps: int) -> float:
        """Estimate the share of the second layer's positions that change in a rollout of `steps` steps.

        The first step compares `pixels` with the background; each later one is assumed to differ from its predecessor
        as `pixels` differs from `before`.

        Shapes: pixels [B, 21, 21, 16 C]; before likewise, or one image for all simulators.
        """
        first, later = (
            self.trunk.find_changed(find_changed_patches(pixels, parents))[1].mean()
            for parents in (self._image, before)
        )
        return float(first + (steps - 1) * later) / steps

    def is_mostly_static(self, pixels: Tensor, before: Tensor, steps: int) -> bool:
        """Return whether the sparse trunk is faster for such a rollout. The arguments are as for `changed_share`."""
        return self.changed_share(pixels, before, steps) < MAX_CHANGED_SHARE
