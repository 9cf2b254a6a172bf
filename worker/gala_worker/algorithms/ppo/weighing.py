"""The numbers with which PPO weighs a minibatch, so that rare and late rewards count as much as they are worth.

The published update takes them from the minibatch alone, which may lack a rare penalty, or hold only one episode or one
scene. README.md in `updates` names a task that fails without each rule.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from typing import Final, NamedTuple

from gala_worker.algorithms.ppo.centre import MIN_EPISODES, RunningCentre
from gala_worker.algorithms.updates.scales import RunningScales

RESTART_GROWTH: Final = 10.0
"""Adam starts anew if one reward raises the rewards' divisor by this factor. Its moments, which stem from the small
rewards alone, would slow the correction for many updates."""
OUTLIER_RATIO: Final = 4.0
NORM_UPDATES: Final = 20
"""Where a minibatch may hold one scene, gradients are clipped only above `OUTLIER_RATIO` times their mean norm in this
many updates. The clip would otherwise give all scenes one weight, whatever the size of their rewards."""


class Numbers(NamedTuple):
    """Those for the minibatches of the loaded steps."""

    scale: float | None
    centre: float | None
    """See `Objective`."""
    least_limit: float
    """No gradient is clipped to less than this norm."""
    restarts_optimizer: bool


class Weighing:
    """Follows one learner's rollouts, or its window."""

    def __init__(self) -> None:
        self.scales = RunningScales()
        self._unit = self._least_limit = 0.0
        """The rewards' divisor at the last optimiser step, or 0 if it is unknown; and see `Numbers`."""
        self._window: RunningCentre | None = None
        self._norms: deque[float] = deque(maxlen=NORM_UPDATES)
        self._moments: tuple[float, float] | None = None
        self._running: tuple[float, float] | None = None
        """The mean and the variance of the advantages: for this rollout, and over the last ones."""

    def begin_update(self, window: RunningCentre | None = None, *, independent: bool = False) -> None:
        """Follow a whole rollout, or the `window`, whose simulators may be `independent`."""
        has_scenes = window is not None and self._norms and (independent or window.centre is not None)
        self._window, self._moments = window, None
        self._least_limit = OUTLIER_RATIO * statistics.fmean(self._norms) if has_scenes else 0.0

    def add_part(self, moments: tuple[float, float], columns: int, *, is_split: bool) -> None:
        """Note the `moments` of a rollout of `columns` simulators, whose minibatches are too small to have their own.

        If the batch `is_split` into parts with fewer than `MIN_EPISODES` of them, running means span as many. Moments
        that are not finite are left out, so that only the minibatches with bad data are skipped.
        """
        self._moments = moments if math.isfinite(sum(moments)) else None
        if is_split and self._moments:
            weight, (mean, variance) = min(1.0, columns / MIN_EPISODES), self._running or moments
            self._moments = mean + weight * (moments[0] - mean), variance + weight * (moments[1] - variance)
            self._running = self._moments

    def add_norm(self, norm: float) -> None:
        """Note the mean norm of the gradients in an update of the window."""
        self._norms.append(norm)

    def choose(self) -> Numbers:
        """Return the numbers for the next optimiser steps."""
        scales, (centre, variance) = self.scales, self._moments or (None, 0.0)
        restarts, self._unit = 0 < RESTART_GROWTH * self._unit < scales.unit, scales.unit if scales.deviation else 0.0
        centre = centre if self._window is None else self._window.centre
        return Numbers(scales.deviation or math.sqrt(variance) or None, centre, self._least_limit, restarts)
