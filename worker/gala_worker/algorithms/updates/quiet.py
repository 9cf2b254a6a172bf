"""Keeps the small rewards of some states from being hidden by the huge ones of other states.

A factor on the advantages that depends only on the state leaves each state's best action as it is. So where all large
returns have come from one box of observations, the states outside it, the *quiet* ones, get a scale of their own.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, Final

import numpy as np
import numpy.typing as npt

Array = npt.NDArray[Any]

HIDDEN: Final = 30.0
"""A number is hidden by one that is this many times as large."""
MIN_EVIDENCE: Final = 4
"""The box is trusted once it has foreseen this many large returns in a row."""
NEW_SIZE: Final = 4.0
"""A return that is this many times the largest so far begins a new box."""
ROUNDING: Final = 1e-12
"""A variance below this share of another is float32's rounding."""


class QuietStates:
    """The box around the observations with large returns, and the variance of the advantages outside it."""

    def __init__(self, memory_steps: int) -> None:
        self._memory = memory_steps
        self._box: Array | None = None
        """[2, D], the least and the greatest entries."""
        self._largest = self._evidence = self._steps = self._variance = 0.0

    def find(
        self, returns: Array, valid: Array, read_inputs: Callable[[], Array | None], steps: int, change: float
    ) -> Array | None:
        """Note the returns [N], of which `steps` are new. Return the indices of the quiet states, if there are some.

        `change` converts the units of the last call to those of this one.
        """
        sizes = np.abs(returns[valid])
        earlier, self._variance = change * self._largest, change**2 * self._variance
        self._largest = max(math.exp(-steps / self._memory / 2) * earlier, float(sizes.max()))
        if self._largest > NEW_SIZE * earlier:
            self._box, self._evidence, self._steps = None, 0.0, 0.0
        is_large = sizes > self._largest / HIDDEN
        if 2 * np.count_nonzero(is_large) > len(sizes) or (inputs := read_inputs()) is None:
            self._evidence = 0.0
            return None
        inputs = inputs[valid]
        is_outside, large = self._are_outside(inputs), inputs[is_large]
        if len(large):
            is_foreseen = not is_outside[is_large].any()
            self._evidence = self._evidence + len(large) * steps / len(sizes) if is_foreseen else 0.0
            known = large if self._box is None else np.concatenate([large, self._box])
            self._box = np.stack([known.min(0), known.max(0)])
        quiet = np.flatnonzero(valid)[is_outside]
        return quiet if self._evidence >= MIN_EVIDENCE and len(quiet) > 2 else None

    def amplify(self, returns: Array, advantages: Array, quiet: Array, steps: int, variance: float) -> Array:
        """Return the advantages [N], with the `quiet` ones raised to the `variance` of all if that hides them.

        The critic's errors would hide them too, so the part that is linear in its values is removed first.
        """
        own = advantages[quiet].astype(np.float64)
        values = returns[quiet] - own
        own, values = own - own.mean(), values - values.mean()
        own -= values * (values * own).mean() / (np.square(values).mean() + ROUNDING)
        self._steps = min(self._steps + steps, self._memory)
        self._variance += min(1.0, steps / max(1.0, self._steps)) * (float(np.square(own).mean()) - self._variance)
        if ROUNDING * variance < self._variance < variance / HIDDEN**2:
            advantages = advantages.copy()
            advantages[quiet] = own * math.sqrt(variance / self._variance)
        return advantages

    def _are_outside(self, inputs: Array) -> Array:
        """Return which inputs [N, D] are beyond the box by half of the sum of its width and their deviation."""
        if self._box is None:
            return np.ones(len(inputs), np.bool_)
        low, high = self._box
        margin = (high - low + inputs.std(0)) / 2
        return np.asarray(((inputs < low - margin) | (inputs > high + margin)).any(1))
