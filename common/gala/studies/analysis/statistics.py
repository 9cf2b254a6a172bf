"""Aggregates with confidence intervals for few runs, after Agarwal et al. 2021 (arXiv 2108.13264, "rliable").

Pure functions. Scores are one array per task (environment), [n_1], ..., [n_M]: the final scores of its runs, normalised
so that tasks can be averaged. Tasks may have different numbers of runs. A batch of resamples is also one array per
task, [R, n_m].

Shapes: M tasks, n_m runs of task m, R resamplings, K thresholds.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from statistics import NormalDist
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

Array = npt.NDArray[np.float64]

CONFIDENCE: Final = 0.95

RESAMPLINGS: Final = 20_000
"""Bootstrap resamples for a scalar: enough that the interval's first two decimals do not depend on the RNG seed."""

SEED: Final = 0
"""The bootstrap's RNG seed, fixed so that the same runs give the same interval."""


class Estimate(NamedTuple):
    """A number with its 95 % interval; low and high are NaN where there are too few runs for one."""

    value: float
    low: float
    high: float


Statistic = Callable[[Sequence[Array]], Array]
"""Maps a batch of resampled runs, [R, n_m] per task, to one value per resample, [R]."""


def iqm(tasks: Sequence[Array]) -> Array:
    """Return the interquartile mean: the mean of the middle half of all runs of all tasks (the paper's section 4.2).

    A quarter of the runs, rounded down, is cut off at either end, as `scipy.stats.trim_mean(x, 0.25)` does; with fewer
    than four runs it is the mean.
    """
    together = np.sort(np.concatenate(tasks, axis=-1), axis=-1)
    cut = together.shape[-1] // 4
    return np.asarray(together[..., cut : together.shape[-1] - cut].mean(axis=-1))


def mean(tasks: Sequence[Array]) -> Array:
    """Return the mean over tasks of the mean over runs."""
    return np.asarray(np.mean([task.mean(axis=-1) for task in tasks], axis=0))


def median(tasks: Sequence[Array]) -> Array:
    """Return the median over tasks of the mean over runs, the traditional Atari aggregate."""
    return np.asarray(np.median([task.mean(axis=-1) for task in tasks], axis=0))


def optimality_gap(tasks: Sequence[Array], target: float = 1.0) -> Array:
    """Return the mean shortfall from `target`, with scores above it clipped. Lower is better."""
    return np.asarray(target - np.mean([np.minimum(task, target).mean(axis=-1) for task in tasks], axis=0))


def estimate_statistic(statistic: Statistic, tasks: Sequence[Array], *, resamplings: int = RESAMPLINGS) -> Estimate:
    """Return `statistic` of the runs with its 95 % stratified bootstrap interval (percentile method).

    Runs are resampled with replacement within each task. If every task has a single run, there is no interval. With
    fewer than about ten runs in total the interval is too narrow, because it cannot extend beyond the observed scores.
    """
    return Estimate(*map(float, _bootstrap(statistic, tasks, resamplings)))


def probability_of_improvement(ours: Sequence[Array], theirs: Sequence[Array]) -> Array:
    """Return P(X > Y) for a run X of `ours` and a run Y of `theirs` on a random task; a tie counts half.

    This is the mean over tasks of the normalised Mann-Whitney statistic (the paper's section 4.3).

    Args:
        ours: batches [R, n_m].
        theirs: batches [R, k_m] of the same tasks.
    """
    shares = []
    for x, y in zip(ours, theirs, strict=True):
        difference = x[..., :, None] - y[..., None, :]
        shares.append(((difference > 0) + 0.5 * (difference == 0)).mean(axis=(-1, -2)))
    return np.asarray(np.mean(shares, axis=0))


def estimate_improvement(ours: Sequence[Array], theirs: Sequence[Array], *, resamplings: int = 2_000) -> Estimate:
    """Return `probability_of_improvement` with its 95 % interval, resampling both sides within each task."""
    return estimate_statistic(
        lambda tasks: probability_of_improvement(tasks[: len(ours)], tasks[len(ours) :]),
        [*ours, *theirs],
        resamplings=resamplings,
    )


def performance_profile(tasks: Sequence[Array], thresholds: Array) -> Array:
    """Return the fraction of runs above each threshold, averaged over tasks, [R, K] (the paper's section 4.2)."""
    return np.asarray(np.mean([(task[..., None] > thresholds).mean(axis=-2) for task in tasks], axis=0))


def estimate_profile(
    tasks: Sequence[Array], thresholds: Array, *, resamplings: int = 2_000
) -> tuple[Array, Array, Array]:
    """Return the performance profile and its pointwise 95 % stratified bootstrap band: value, low, high, all [K]."""
    return _bootstrap(lambda each: performance_profile(each, thresholds), tasks, resamplings)


def estimate_band(values: Array, *, resamplings: int = 1_000) -> tuple[Array, Array, Array]:
    """Return the interquartile mean of curves and its pointwise 95 % bootstrap band: value, low, high, all [G].

    Whole runs are resampled. The band is NaN where fewer than two runs have a value, the mean where none has.

    Args:
        values: [n, G]; NaN where a run has no value.
    """
    points = [runs[np.isfinite(runs)] for runs in values.T]
    # The seed is fixed, so all points of the same runs draw the same resamples.
    found = [_bootstrap(iqm, [runs], resamplings) if runs.size else [math.nan] * 3 for runs in points]
    value, low, high = np.array(found).T
    return value, low, high


def estimate_proportion(successes: int, trials: int) -> Estimate:
    """Return a proportion with its 95 % Wilson score interval (Wilson 1927).

    With ten seeds, Wilson's coverage is 95 % on average over proportions, whereas the "exact" Clopper-Pearson interval
    covers 98 % and is wider. Unlike the normal approximation, it has a non-zero width at 0 and 1 (Brown, Cai, DasGupta
    2001, "Interval estimation for a binomial proportion").
    """
    share = successes / trials
    z = NormalDist().inv_cdf((1 + CONFIDENCE) / 2)
    spread = 1 + z**2 / trials
    centre = (share + z**2 / (2 * trials)) / spread
    half = z / spread * math.sqrt(share * (1 - share) / trials + z**2 / (4 * trials**2))
    # The formula gives exactly 0 and 1 at the ends only up to rounding.
    low = 0.0 if successes == 0 else centre - half
    high = 1.0 if successes == trials else centre + half
    return Estimate(share, low, high)


def _bootstrap(statistic: Statistic, tasks: Sequence[Array], resamplings: int) -> tuple[Array, Array, Array]:
    """Return a statistic and the ends of its interval, which are NaN if every task has a single run."""
    value = statistic([task[None] for task in tasks])[0]
    if max(task.size for task in tasks) < 2:
        return value, np.full_like(value, math.nan), np.full_like(value, math.nan)
    generator = np.random.default_rng(SEED)
    drawn = [task[generator.integers(task.size, size=(resamplings, task.size))] for task in tasks]
    tail = 100 * (1 - CONFIDENCE) / 2
    low, high = np.percentile(statistic(drawn), [tail, 100 - tail], axis=0)
    return value, low, high
