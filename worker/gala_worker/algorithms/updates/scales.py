"""Running scales for PPO's advantages and gradients, for steps that arrive in bursts.

PPO normalises the advantages of each minibatch and clips its gradient, so all minibatches weigh the same. In lockstep
each is a sample of all scenes. A burst fills minibatches with one fast scene, and the slow scenes then have theirs to
themselves. The size of a scene's rewards would no longer count.
"""

from __future__ import annotations

import math
from typing import Final

import numpy as np

from gala_worker.algorithms.updates.credit import Counts

MEMORY_UPDATES: Final = 20
"""The span of the running means, and the time for which they apply after a burst."""
BURST_RATIO: Final = 4
"""A segment is a burst if half of the simulators have made at most the mean steps divided by this."""
OUTLIER_RATIO: Final = 4.0
"""A gradient is still clipped at this multiple of the mean norm."""


class RunningScales:
    """The means of the advantages' variance and of the gradient's norm, over the last updates."""

    def __init__(self, steps_per_update: int) -> None:
        """Time is counted in optimiser steps, of which an update has `steps_per_update`."""
        self._memory = MEMORY_UPDATES * steps_per_update
        self._steps = self._steps_left = 0
        self._means = np.zeros(2)

    def add_segment(self, lengths: Counts) -> None:
        """Note the steps [B] that the simulators have made in a segment."""
        if BURST_RATIO * np.sort(lengths)[(len(lengths) - 1) // 2] <= lengths.mean():
            self._steps_left = self._memory

    def add_step(self, variance: float, gradient_norm: float) -> None:
        """Note an optimiser step. Non-finite numbers are left out."""
        if math.isfinite(variance + gradient_norm):
            self._steps, self._steps_left = self._steps + 1, self._steps_left - 1
            self._means += (np.array([variance, gradient_norm]) - self._means) / min(self._steps, self._memory)

    def choose(self, variance: float) -> tuple[float | None, float]:
        """Return the divisor for advantages of this `variance`, and the least limit for the gradient's norm.

        They are None and 0 unless there has been a burst.
        """
        if self._steps_left <= 0 or not self._steps:
            return None, 0.0
        return max(float(self._means[0]), variance / OUTLIER_RATIO**2) ** 0.5, OUTLIER_RATIO * float(self._means[1])
