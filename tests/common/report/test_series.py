"""Curves: downsampling, smoothing and aggregation over learners."""

from __future__ import annotations

import numpy as np
import pytest

from gala.report.series import Curve, add_curves, compute_rolling_maximum, smooth_curve


def test_averaging_makes_noise_small_and_keeps_gaps() -> None:
    y = np.random.default_rng(0).normal(3, 1, 8000)
    y[4000:4200] = np.nan
    drawn = smooth_curve(Curve(np.arange(8000.0), y), 80)
    assert np.nanmean(drawn.y) == pytest.approx(3, abs=0.1)
    assert np.nanstd(drawn.y) < 0.2
    assert np.isnan(drawn.y).any()
    few = Curve(np.arange(100.0), np.arange(100.0))
    assert smooth_curve(few, 80) is few


def test_a_sum_is_over_the_learners_that_run() -> None:
    x = np.arange(0.0, 101.0)
    down = Curve(x + 0.5, np.where((x > 70) & (x < 80), np.nan, 20.0))
    total = add_curves([Curve(x, np.full(101, 10.0)), down, Curve(x[:51], np.full(51, 30.0))])
    assert np.interp([0, 25, 60, 75, 100.5], total.x, total.y).tolist() == pytest.approx([60, 60, 30, 10, 30])


def test_the_sum_of_empty_curves_is_empty() -> None:
    empty = Curve(np.empty(0), np.empty(0))
    assert not add_curves([empty, Curve(np.arange(3.0), np.full(3, np.nan))])
    assert add_curves([Curve(np.array([5.0]), np.array([1.0])), empty]).y.tolist() == [1.0]


def test_rolling_maximum_forgets_after_its_window() -> None:
    points = Curve(np.array([3.0, 0.0, 1.0, 2.0, 13.0]), np.array([1.0, 5.0, np.nan, 2.0, 0.5]))
    result = compute_rolling_maximum(points, 10.0)
    assert result.x.tolist() == [0, 2, 3, 13]
    assert result.y.tolist() == [5, 5, 5, 1]
