"""Statistics of the rewards in a buffer, whose scale is their root mean square divided by `measure_excess`."""

from __future__ import annotations

from typing import Final

import numpy as np
import numpy.typing as npt

USUAL_QUANTILE: Final = 0.9
PENALTY_GAP: Final = 50.0
"""Rewards above a gap of this factor are not usual, even if they are up to half of all."""
HEAVY_RATIO: Final = 4.0
"""The ratio of the root mean square to the usual size from which penalties hide the other rewards."""
USUAL_GAIN: Final = 4.0
"""The most that the usual size is once it is scaled. It stands out from the critics' errors at the penalties."""
MAX_EXCESS: Final = 1e6


def measure_usual_size(rewards: npt.NDArray[np.float64]) -> float:
    """Return the size of rewards [N] without their rare penalties; 0 if all are 0.

    Rare gains count in full: a policy learns to seek them, so they remain what decides its return.
    """
    sizes = np.sort(np.abs(rewards[rewards != 0]))
    if not len(sizes):
        return 0.0
    upper = sizes[(len(sizes) - 1) // 2 : int(USUAL_QUANTILE * len(sizes)) + 1]
    gaps = np.flatnonzero(upper[1:] > PENALTY_GAP * upper[:-1])
    return float(max(upper[gaps[0] if len(gaps) else -1], np.sqrt(np.square(rewards.clip(0)).mean())))


def measure_excess(sources: list[npt.NDArray[np.float64]]) -> float:
    """Return the excess of the rewards of one or more sources, which have the same weight."""
    mean_square = np.mean([np.square(each).mean() for each in sources])
    return compute_excess(float(np.sqrt(mean_square)), max(map(measure_usual_size, sources)))


def compute_excess(root_mean_square: float, usual: float) -> float:
    """Return the factor by which the reward scale lies below the root mean square.

    It is 1 up to `HEAVY_RATIO` times the usual size, and then rises without a jump.
    """
    ratio = root_mean_square / usual if usual else 1.0
    return max(1.0, min((ratio / HEAVY_RATIO) ** 2, USUAL_GAIN * ratio, MAX_EXCESS))
