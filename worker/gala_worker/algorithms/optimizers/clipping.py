"""Clipping by the global gradient norm, without a decision on the host."""

from __future__ import annotations

from typing import Final

import torch
from torch import Tensor

from gala_worker.system.hardware.backend import Number

NORM_EPSILON: Final = 1e-6
"""torch.nn.utils.clip_grad_norm_ adds this to the norm."""


def measure_gradient(gradient: Tensor, max_norm: Number) -> tuple[Tensor, Tensor, Tensor]:
    """Return the norm [] of `gradient` [P], the divisor [] that clips it, and whether the norm is finite."""
    norm = torch.linalg.vector_norm(gradient)
    return norm, ((norm + NORM_EPSILON) / max_norm).clamp_(min=1.0), norm < torch.inf
