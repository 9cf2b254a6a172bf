"""Turns records into drawable curves: sorted, downsampled, and with gaps where a learner was down.

Shapes: a curve's x and y are [K]; a NaN in y is a gap. Grids are [G].
"""

from __future__ import annotations

import itertools
import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from gala.report.metrics import RETURN, combine_learners, select_current
from gala.report.read import LearnerRecords, get_number

Array = npt.NDArray[np.float64]

MAX_POINTS = 400
"""The largest number of points in a drawn curve: about one per pixel."""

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


def downsample(full: Curve, limit: int = MAX_POINTS) -> Curve:
    """Reduce a curve to about `limit` points, keeping both ends, the gaps and each bucket's minimum and maximum.

    Averaging would hide the spikes that matter in a disagreement or throughput curve.
    """
    if full.x.size <= limit:
        return full
    bounds = np.linspace(0, full.x.size, limit // 2 + 1).astype(np.intp)
    keep: set[int] = {0, full.x.size - 1}
    for start, stop in itertools.pairwise(bounds):
        part = full.y[start:stop]
        finite = np.isfinite(part)
        if not finite.all():
            keep.add(int(start + np.flatnonzero(~finite)[0]))
        if finite.any():
            keep.add(int(start + np.nanargmin(part)))
            keep.add(int(start + np.nanargmax(part)))
    index = np.array(sorted(keep))
    return Curve(full.x[index], full.y[index])


def smooth_curve(full: Curve, buckets: int = 80) -> Curve:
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


@dataclass(frozen=True, slots=True)
class CurveSpread:
    """Several curves on one grid; all [G]. NaN where fewer than half of the curves have a value."""

    x: Array
    mean: Array
    low: Array
    high: Array
    total: Array
    """The sum of the curves that have a value."""

    @property
    def curve(self) -> Curve:
        """The mean as a curve."""
        return Curve(self.x, self.mean)


def aggregate_curves(curves: Sequence[Curve]) -> CurveSpread | None:
    """Return the mean, minimum, maximum and sum of the curves on a common grid; None if all are empty."""
    curves = [one for one in curves if one]
    if not curves:
        return None
    known_at = [one.known.x for one in curves]  # the grid covers only x with values
    start, stop = min(float(x[0]) for x in known_at), max(float(x[-1]) for x in known_at)
    is_line = any(x.size > 1 for x in known_at)  # single points are merged and drawn as one dot
    grid = np.linspace(start, stop, GRID_POINTS) if is_line and stop > start else np.array([stop])
    values, lows, highs = (
        np.stack(rows) for rows in zip(*(_resample_on_grid(one, grid) for one in curves), strict=True)
    )
    known = np.isfinite(values)
    count = known.sum(axis=0)
    total = np.where(known, values, 0.0).sum(axis=0)
    enough = count * 2 >= len(curves)
    mean = np.where(enough, total / np.maximum(count, 1), np.nan)
    low = np.where(enough, np.where(known, lows, np.inf).min(axis=0), np.nan)
    high = np.where(enough, np.where(known, highs, -np.inf).max(axis=0), np.nan)
    return CurveSpread(grid, mean, low, high, np.where(count > 0, total, np.nan))


def _resample_on_grid(one: Curve, grid: Array) -> tuple[Array, Array, Array]:
    """Return the mean, minimum and maximum in each grid cell. Cells without a point are interpolated."""
    finite = np.isfinite(one.y)
    x, y = one.x[finite], one.y[finite]
    first, last = np.flatnonzero(finite)[[0, -1]]
    # The gaps are included so that nothing is interpolated across them.
    between = np.interp(grid, one.x[first : last + 1], one.y[first : last + 1], left=np.nan, right=np.nan)
    # Extend the end values slightly, because learners report at different times. Do not extend them if the learner
    # explicitly reported no value there.
    hold = 2 * float(np.median(np.diff(x))) if x.size > 1 else 0.0
    if finite[0]:
        between[(grid < x[0]) & (grid >= x[0] - hold)] = y[0]
    if finite[-1]:
        between[(grid > x[-1]) & (grid <= x[-1] + hold)] = y[-1]
    cell = np.searchsorted((grid[:-1] + grid[1:]) / 2, x)
    points = np.bincount(cell, minlength=grid.size)
    sums = np.bincount(cell, weights=y, minlength=grid.size)
    mean = np.where(points > 0, sums / np.maximum(points, 1), between)
    low, high = mean.copy(), mean.copy()
    np.minimum.at(low, cell, y)
    np.maximum.at(high, cell, y)
    return mean, low, high


def compute_rolling_maximum(points: Curve, window: float) -> Curve:
    """Return the maximum of y over the preceding `window` units of x, for each x."""
    known = points.known
    order = np.argsort(known.x, kind="stable")
    x, y = known.x[order], known.y[order]
    result = np.empty_like(y)
    candidates: deque[int] = deque()  # indices with falling y; the first is the maximum of the window
    for i in range(x.size):
        while candidates and y[candidates[-1]] <= y[i]:
            candidates.pop()
        candidates.append(i)
        while x[candidates[0]] < x[i] - window:
            candidates.popleft()
        result[i] = y[candidates[0]]
    return Curve(x, result)
