"""The scaling of Box actions, which follows from their bounds and is not among a policy's parameters.

A model file records the bounds, so that `pretrained` parameters are used only where they act as they did in training.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np
import numpy.typing as npt
from gymnasium import spaces

from gala.errors import SimulatorError
from gala.formats.conventions import CURRENT, ORIGINAL, WIDE, is_original, widens
from gala_worker.environments.spaces.actions import MixedSpace

MAX_NARROW_RANGE: Final = 1000.0
"""Under conventions 2 and 3, a wider range stands for "no limit"."""
MIN_DOUBTFUL_BOUND: Final = 1e6
"""From here on, a bound is as likely to stand for "no limit" as to be meant."""


def find_scaled_actions(low: npt.ArrayLike, high: npt.ArrayLike, conventions: int) -> npt.NDArray[np.bool_]:
    """Return which dimensions of a Box action are scaled to their bounds.

    Under conventions 1, these are all whose range is finite in float32. From 2 on, the range must also be at most
    `MAX_NARROW_RANGE`, or that many times its distance from zero; from 4 on, bounds below `MIN_DOUBTFUL_BOUND` suffice.
    """
    with np.errstate(over="ignore", invalid="ignore"):
        low, high = np.asarray(low).astype(np.float32), np.asarray(high).astype(np.float32)
        width = high - low
        is_scaled = np.isfinite(width)
        if not is_original(conventions):
            is_narrow = width / MAX_NARROW_RANGE <= np.maximum(np.abs(np.clip(0.0, low, high)), 1.0)
            is_scaled &= is_narrow | (widens(conventions) & (np.maximum(-low, high) < MIN_DOUBTFUL_BOUND))
    return np.asarray(is_scaled)


def has_wide_range(space: spaces.Space[Any]) -> bool:
    """Return whether a new run's actions need the conventions `WIDE`.

    Raises: SimulatorError if only the user can know whether a range is meant.
    """
    space = space.groups[-1] if isinstance(space, MixedSpace) else space
    if not isinstance(space, spaces.Box):
        return False
    low, high = space.low, space.high
    is_scaled = find_scaled_actions(low, high, WIDE)
    if (is_doubtful := space.bounded_below & space.bounded_above & ~is_scaled).any():
        raise SimulatorError(
            f"spec.environment: the action bounds {describe_bounds(low[is_doubtful], high[is_doubtful])} may be meant, "
            'or stand for "no limit". To explore the whole range, declare floats from -1 to 1 and scale them in '
            "step(); if the action_space is one finite float Box, {id: RescaleAction, kwargs: {min_action: -1.0, "
            "max_action: 1.0}} in spec.environment.wrappers does that. For no limit, with actions that start near 0, "
            "write np.inf in the action_space; {id: ClipAction} does that for all dimensions of one Box. GALA-SAC "
            "needs the bounds of the useful actions"
        )
    return bool((is_scaled & ~find_scaled_actions(low, high, CURRENT)).any())


def compute_action_scaling(
    low: npt.ArrayLike, high: npt.ArrayLike, conventions: int = ORIGINAL
) -> tuple[npt.NDArray[Any], npt.NDArray[Any]]:
    """Return `middle` and `scale`, in the float dtype of the bounds: an action is `middle + scale * output`, clipped.

    In a scaled dimension, the outputs -1 and 1 map to the bounds. Another has the scale 1 and starts at 0 or, under
    conventions 2, at the bound nearest to 0 if 0 is out of range, where otherwise all actions would be clipped alike.
    By default every finite range is scaled.
    """
    low, high = np.asarray(low), np.asarray(high)
    is_scaled = find_scaled_actions(low, high, conventions)
    origin = np.zeros_like(low) if is_original(conventions) else np.clip(np.zeros_like(low), low, high)
    with np.errstate(over="ignore", invalid="ignore"):
        half = high / 2 - low / 2 if low.dtype == np.float16 else (high - low) / 2
        return np.where(is_scaled, low + half, origin), np.where(is_scaled, half, np.ones_like(low))


def describe_bounds(low: npt.ArrayLike, high: npt.ArrayLike) -> str:
    """Return text such as `-1 to 1` or `[0, -2] to [1, 2]`."""

    def describe(bound: npt.ArrayLike) -> str:
        numbers = [f"{number:.7g}" for number in np.ravel(bound)]
        return numbers[0] if len(set(numbers)) == 1 else f"[{', '.join(numbers)}]"

    return f"{describe(low)} to {describe(high)}"
