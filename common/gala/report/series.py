"""Turns records into drawable curves: sorted, smoothed, and with gaps where a learner was down.

Shapes: a curve's x and y are [K]; a NaN in y is a gap. Grids are [G].
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from gala.report.metrics import RETURN, build_run_curve, combine_learners, select_current
from gala.report.read import LearnerRecords, get_number

Array = npt.NDArray[np.float64]


GRID_POINTS = 300
MAX_MEAN_POINTS = 2048
"""More than are drawn, since figures also look for the first crossing of a threshold."""


@dataclass(frozen=True, slots=True)
class Curve:
    """y over ascending x; NaN in y is a gap."""

    x: Array
    y: Array

    def __bool__(self) -> bool:
        return bool(np.isfinite(self.y).any())

    @property
    def at_end(self) -> float:
        """The last y, which is NaN if the curve ends in a gap."""
        return float(self.y[-1]) if self.y.size else math.nan

    @property
    def known(self) -> Curve:
        """The curve without its gaps."""
        finite = np.isfinite(self.y)
        return Curve(self.x[finite], self.y[finite])

    @property
    def last(self) -> float:
        """The last finite y; NaN if there is none."""
        return self.known.at_end


EMPTY = Curve(np.empty(0), np.empty(0))


def build_curve(learner: LearnerRecords, x: str, *y: str) -> Curve:
    """Return the value at path `y` of a learner's train records over `x` ("globalSteps" or "wallSeconds")."""
    rows = [(at, get_number(it, *y), get_number(it, "wallSeconds")) for at, it in select_current(learner.train, x)]
    xs, ys, walls = np.array(rows, dtype=float).reshape(-1, 3).T
    return _insert_gaps(xs, ys, walls) if np.isfinite(ys).any() else EMPTY


def build_mean_return(learners: Sequence[LearnerRecords], x: str) -> Curve:
    """Return the training return of an experiment's run over `x`, which lags equally throughout."""
    points = combine_learners(learners, x, RETURN, MAX_MEAN_POINTS)
    return Curve(np.array([point.x for point in points]), np.array([point.mean for point in points]))


def sample_step_function(one: Curve, grid: Array, until: float = math.inf) -> Array:
    """Sample the curve as a step function on `grid`. Each value holds until the next, the last one until `until`.

    NaN before the first value.
    """
    if not one:
        return np.full(grid.shape, math.nan)
    known = one.known
    index = np.searchsorted(known.x, grid, side="right") - 1
    return np.where((index >= 0) & (grid <= max(until, known.x[-1])), known.y[np.maximum(index, 0)], math.nan)


def _insert_gaps(x: Array, y: Array, wall: Array) -> Curve:
    """Insert a gap wherever the time between two records is far longer than usual."""
    if x.size < 3:
        return Curve(x, y)
    silence = np.diff(wall)
    known = silence[np.isfinite(silence)]
    usual = float(np.median(known)) if known.size else math.inf
    breaks = np.flatnonzero(silence > max(4 * usual, 15.0))
    middle = (x[breaks] + x[breaks + 1]) / 2
    return Curve(np.insert(x, breaks + 1, middle), np.insert(y, breaks + 1, np.nan))


def smooth_curve(full: Curve, buckets: int) -> Curve:
    """Smooth a noisy curve by averaging over `buckets` equal parts of its points. Gaps are preserved.

    A curve with fewer than two points per bucket is left as it is.
    """
    if full.x.size < 2 * buckets:
        return full
    points: list[tuple[float, float]] = []
    for part in np.array_split(np.arange(full.x.size), buckets):
        finite = part[np.isfinite(full.y[part])]
        if finite.size:
            points.append((float(full.x[finite].mean()), float(full.y[finite].mean())))
        if finite.size < part.size:
            points.append((float(full.x[part[-1]]), math.nan))
    return Curve(np.array([x for x, _ in points]), np.array([y for _, y in points]))


def build_spread(learners: Sequence[LearnerRecords], x: str, *y: str) -> tuple[Curve, Array, Array]:
    """Return the dashboard's mean over the learners of the value at path `y`, and the lowest and highest values."""
    places, mean, low, high = np.reshape(build_run_curve(learners, x, ".".join(y)), (-1, 4)).T
    return Curve(places, mean), low, high


def add_curves(curves: Sequence[Curve]) -> Curve:
    """Return the sum of the curves that have a value, on a common grid."""
    if not (curves := [one for one in curves if one]):
        return EMPTY
    grid = np.unique(np.linspace(min(one.x[0] for one in curves), max(one.x[-1] for one in curves), GRID_POINTS))
    rows = []
    for one in curves:
        # Extend the end values slightly, because learners report at different times.
        hold = 2 * float(np.median(np.diff(one.x))) if one.x.size > 1 else math.inf
        is_active = (grid >= one.x[0] - hold) & (grid <= one.x[-1] + hold)
        rows.append(np.where(is_active, np.interp(grid, one.x, one.y), math.nan))
    return Curve(grid, np.where(np.isnan(np.asarray(rows)).all(axis=0), math.nan, np.nansum(rows, axis=0)))


def compute_rolling_maximum(points: Curve, window: float) -> Curve:
    """Return the maximum of y over the preceding `window` units of x, for each x."""
    known = points.known
    order = np.argsort(known.x, kind="stable")
    x, y = known.x[order], known.y[order]
    return Curve(x, np.array([y[start : i + 1].max() for i, start in enumerate(np.searchsorted(x, x - window))]))
