"""Reward clipping and normalisation, which give the critic targets of a learnable scale in any environment.

`rollout` applies them. The return statistics are part of the learner's `Counters`, and so of its checkpoints and of the
state that a joining learner receives.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from gala.spec import RunSpec
from gala_worker.environments import is_atari
from gala_worker.environments.base import Flags

MAX_NORMALISED_REWARD: Final = 10.0
"""The scale is raised until no reward exceeds this. The first reward after a long run of zeros would be huge."""
PLAUSIBLE_GROWTH: Final = 1000.0
"""A reward that raises the scale by at most this factor counts in full at once."""
FIRST_GROWTH: Final = 2.0
"""The factor by which a larger reward raises it. It grows tenfold whenever it is not enough."""


@dataclass(slots=True)
class ReturnStatistics:
    """Running count, mean and variance of the discounted returns."""

    count: int = 0
    mean: float = 0.0
    variance: float = 0.0

    def add(self, values: npt.NDArray[np.float64]) -> None:
        """Add values [N]. Like `normalisation.merge_moments`, but with floats: tensors take six times as long."""
        if not len(values):
            return
        self.count += len(values)
        share = len(values) / self.count
        mean = float(np.add.reduce(values)) / len(values)
        variance, delta = float(np.add.reduce(np.square(values - mean))) / len(values), mean - self.mean
        self.mean += share * delta
        self.variance += share * (variance - self.variance + (1.0 - share) * delta**2)


def clips_rewards(spec: RunSpec) -> bool:
    """Return whether the run clips rewards to [-1, 1]."""
    asked = spec.hyperparameters.reward_clipping
    return is_atari(spec.environment.id) if asked is None else asked


def configure_rewards(spec: RunSpec, statistics: ReturnStatistics) -> tuple[bool, RewardNormalisation | None]:
    """Return whether the run clips rewards, and its reward normalisation, if any.

    `statistics` are reset if no rewards within `rewardRange` can have them: they are from before that was set.
    """
    hyper = spec.hyperparameters
    largest = max(map(abs, hyper.reward_bounds))
    if (1 - hyper.discount) * max(abs(statistics.mean), math.sqrt(statistics.variance)) > largest:
        statistics.count, statistics.mean, statistics.variance = 0, 0.0, 0.0
    clips = clips_rewards(spec)
    normalises = not clips if hyper.normalize_rewards is None else hyper.normalize_rewards
    return clips, RewardNormalisation(hyper.discount, statistics) if normalises else None


class RewardNormalisation:
    """Divides rewards by the running standard deviation of the discounted return (arXiv 2005.12729, algorithm 1).

    All rewards get the same divisor, so that their ratios, and with them the task, stay the same. It is raised as far
    as a rare large reward needs, and if the returns barely vary, so that their mean is at most
    `MAX_NORMALISED_REWARD` / 2. A single absurd reward, as of a diverging simulation, must not set the scale for
    good, so the divisor follows such rewards in growing steps, and the first few of them are clipped.
    """

    def __init__(self, discount: float, statistics: ReturnStatistics) -> None:
        """Continue from `statistics`, which cover the returns of all steps so far and are updated in place."""
        self._discount = discount
        self._statistics = statistics
        self._returns: npt.NDArray[Any] | float = 0.0
        self._growth = FIRST_GROWTH

    def __call__(
        self, rewards: npt.NDArray[np.float32], over: Flags, valid: Flags, present: Flags | None = None
    ) -> npt.NDArray[np.float32]:
        """Normalise a rollout's rewards. `over` marks episode ends and `valid` real steps; all are [T, B].

        Rows that are not `present` pad the columns of simulators that made fewer steps, and leave their returns alone.
        """
        statistics, returns = self._statistics, np.empty(rewards.shape)
        limit = MAX_NORMALISED_REWARD * self.scale or math.inf
        low, high = np.array(statistics.mean - limit), np.array(statistics.mean + limit)
        discounts = np.where(np.ones((len(rewards), 1), np.bool_) if present is None else present, self._discount, 1.0)
        for row, reward, discount, continues in zip(returns, rewards.astype(np.float64), discounts, ~over, strict=True):
            np.add(discount * self._returns, reward, out=row)
            np.minimum(np.maximum(row, low, out=row), high, out=row)  # np.clip takes several times as long
            # A non-finite value would otherwise stay in the return until the episode ends, which may be never.
            self._returns = np.where(continues & np.isfinite(row), row, 0.0)
        statistics.add(returns[valid & np.isfinite(returns)])
        is_finite = np.isfinite(rewards)
        largest = float(np.maximum.reduce(np.abs(rewards), None, initial=0.0, where=valid & is_finite))
        if largest > MAX_NORMALISED_REWARD * self.scale:
            if largest > limit * max(self._growth, PLAUSIBLE_GROWTH):
                largest, self._growth = limit * self._growth, 10.0 * self._growth
            statistics.variance = max(statistics.variance, (largest / MAX_NORMALISED_REWARD) ** 2)
        scaled = rewards.astype(np.float64) / (self.scale or 1.0)
        clipped = np.minimum(np.maximum(scaled, -MAX_NORMALISED_REWARD), MAX_NORMALISED_REWARD)
        return np.where(is_finite, clipped, scaled).astype(np.float32)

    @property
    def scale(self) -> float:
        """The divisor for rewards; 0 until the first non-zero reward."""
        return max(math.sqrt(self._statistics.variance), 2.0 * abs(self._statistics.mean) / MAX_NORMALISED_REWARD)
