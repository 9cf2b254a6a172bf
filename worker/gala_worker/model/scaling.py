"""The scaling of Box actions, which follows from their bounds and is not among a policy's parameters.

A model file records the bounds, so that `pretrained` parameters are used only where they act as they did in training.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np
import numpy.typing as npt

MAX_ACTION_RANGE: Final = 1000.0
"""A wider range of a Box action stands for "no limit". Scaled to such a range, a new policy's exploration noise would
be hundreds of units, and one optimiser step would move its mean by whole units."""
MIN_WIDE_BOUND: Final = 100.0
"""Robot simulators often declare this where they mean "no limit", and their useful actions are near 1."""


def find_scaled_actions(low: npt.ArrayLike, high: npt.ArrayLike, conventions: int) -> npt.NDArray[np.bool_]:
    """Return which dimensions of a Box action are scaled to their bounds.

    Under conventions 1, these are all whose range is finite in float32. Under conventions 2, the range must also be at
    most `MAX_ACTION_RANGE`, or that many times its distance from zero: [2000, 8000] does not mean "no limit".
    """
    with np.errstate(over="ignore", invalid="ignore"):
        low, high = np.asarray(low).astype(np.float32), np.asarray(high).astype(np.float32)
        width = high - low
        is_scaled = np.isfinite(width)
        if conventions >= 2:
            is_scaled &= width / MAX_ACTION_RANGE <= np.maximum(np.abs(np.clip(0.0, low, high)), 1.0)
    return np.asarray(is_scaled)


def compute_action_scaling(
    low: npt.ArrayLike, high: npt.ArrayLike, conventions: int
) -> tuple[npt.NDArray[Any], npt.NDArray[Any]]:
    """Return `middle` and `scale`, in the float dtype of the bounds: an action is `middle + scale * output`, clipped.

    In a scaled dimension, the outputs -1 and 1 map to the bounds. Another has the scale 1 and starts at 0 or, under
    conventions 2, at the bound nearest to 0 if 0 is out of range, where otherwise all actions would be clipped alike.
    """
    low, high = np.asarray(low), np.asarray(high)
    is_scaled = find_scaled_actions(low, high, conventions)
    origin = np.clip(np.zeros_like(low), low, high) if conventions >= 2 else np.zeros_like(low)
    with np.errstate(over="ignore", invalid="ignore"):
        half = high / 2 - low / 2 if low.dtype == np.float16 else (high - low) / 2
        return np.where(is_scaled, low + half, origin), np.where(is_scaled, half, np.ones_like(low))


def describe_wide_bounds(space: Any) -> str:
    """Return a warning for GALA-SAC, which explores a Box's whole range, if a bound may stand for none; else ""."""
    if not ((space.low <= -MIN_WIDE_BOUND) & (space.high >= MIN_WIDE_BOUND)).any():
        return ""
    return (
        f"spec.environment: GALA-SAC explores the whole range of the actions, {describe_bounds(space.low, space.high)}"
        "; if the useful ones are far smaller, give its action_space their bounds"
    )


def describe_bounds(low: npt.ArrayLike, high: npt.ArrayLike) -> str:
    """Return text such as `-1 to 1` or `[0, -2] to [1, 2]`."""

    def describe(bound: npt.ArrayLike) -> str:
        numbers = [f"{number:.7g}" for number in np.ravel(bound)]
        return numbers[0] if len(set(numbers)) == 1 else f"[{', '.join(numbers)}]"

    return f"{describe(low)} to {describe(high)}"
