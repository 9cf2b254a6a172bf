"""A packed multi-input observation space, and random observations from it."""

from __future__ import annotations

import math

import numpy as np
import torch
from gymnasium import spaces
from torch import Tensor

from gala_worker.environments.spaces.packing import PackedSpace

BOTH = PackedSpace(
    {
        "camera": spaces.Box(0, 255, (1, 41, 38), np.uint8),
        "eye": spaces.Box(0, 255, (3, 37, 39), np.uint8),
        "map": spaces.Box(0, 255, (1, 5, 3), np.uint8),  # too small for a convolutional network
        "joints": spaces.Box(-math.inf, math.inf, (3,), np.float32),
    }
)


def observe(*batch: int, generator: torch.Generator) -> Tensor:
    """Return random packed observations [*batch, N]."""
    pixels = torch.randint(0, 256, (*batch, *BOTH.shape), dtype=torch.uint8, generator=generator)
    joints = torch.randn(*batch, BOTH.num_floats, generator=generator)
    return torch.cat((joints.view(torch.uint8), pixels[..., 4 * BOTH.num_floats :]), -1)
