"""The few steps whose rewards outweigh all others, such as those of a diverging simulation.

No learner can tell them from a real catastrophe, so the user is told.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

import numpy as np
import numpy.typing as npt

from gala.formats.notices import Kind
from gala_worker.algorithms.replay.rewards.sizes import PENALTY_GAP, USUAL_QUANTILE
from gala_worker.algorithms.replay.steps.buffer import Steps
from gala_worker.algorithms.replay.steps.episodes import EpisodeCounter
from gala_worker.system.notices import notify

OUTLIER_RATIO: Final = 100.0
"""An outlier is over this many times the usual size."""
RISE_RATIO: Final = 10.0
"""Rewards of over this many times the usual size show that an outlier did not come suddenly."""
MIN_SHARE: Final = 0.9
"""The share of the rewards' sum of squares from which outliers are reported."""
MIN_OTHERS: Final = 100
"""The steps of other episodes that give the usual size without the episode of the largest reward."""
RECURRENCES: Final = 3
"""Outliers are a penalty if this many episodes have them at once, and at the same size within a factor of 2."""
FEW_EPISODES: Final = 0.1
MAX_NAMED: Final = 2
REPORT_BLOCKS: Final = 16
"""The blocks of minibatches from the first outlier to its notice. Meanwhile a divergence runs its course, and a penalty
recurs."""


class OutlierCheck:
    """Gives one notice of the outliers among the rewards. It changes nothing."""

    def __init__(self, limit: Callable[[npt.NDArray[np.float32]], npt.NDArray[np.float64]]) -> None:
        """`limit` applies `rewardRange`."""
        self._limit = limit
        self._blocks_left = 0
        """Those until the notice; 0 without outliers, and -1 once it has been given."""

    def on_block(self, sources: Mapping[str, Steps], *, has_changed: bool, bound: float | None) -> None:
        """Count a block. The steps are searched if their scale `has_changed`. `bound` is `RewardScale.clipped_at`."""
        if self._blocks_left == 0 and has_changed and self._describe(sources):
            self._blocks_left = REPORT_BLOCKS
        if self._blocks_left <= 0:
            return
        self._blocks_left -= 1
        if self._blocks_left == 0 and (found := self._describe(sources)):
            self._blocks_left = -1
            found += "" if bound is None else f"; they count as at most {bound:.3g} in size until they recur"
            notify(
                f"{found}. If they are real, nothing needs to change. If the simulation has diverged, resume with "
                "spec.hyperparameters.rewardRange: {min: ..., max: ...} around the real rewards",
                Kind.REWARD_OUTLIER,
            )

    def _describe(self, sources: Mapping[str, Steps]) -> str:
        for name, steps in sources.items():
            if found := describe_outliers(steps, self._limit(steps.rewards)):
                return f"in {name}, {found}"
        return ""


def describe_outliers(steps: Steps, rewards: npt.NDArray[np.float64]) -> str:
    """Return the place and the size of the outliers among the steps' `rewards` [N]; "" if there are none or many."""
    sizes = np.abs(rewards)
    if np.count_nonzero(sizes) < RECURRENCES:
        return ""
    reference = _measure_reference(steps, sizes)
    rows = np.flatnonzero(sizes > OUTLIER_RATIO * reference)
    episodes, of_row = np.unique(steps.episodes[rows], return_inverse=True)
    peaks, least = np.zeros(len(episodes)), np.full(len(episodes), np.inf)
    np.maximum.at(peaks, of_row, sizes[rows])
    np.minimum.at(least, of_row, sizes[rows])
    is_sudden = peaks < 10 * least
    sudden = np.sort(peaks[is_sudden])
    alike = sudden.searchsorted(2 * peaks, "right") - sudden.searchsorted(peaks / 2)
    is_rare = peaks > 10 * peaks[is_sudden & (alike >= RECURRENCES)].max(initial=0.0)
    rows, count = rows[is_rare[of_row]], int(is_rare.sum())
    if np.square(sizes[rows]).sum() < MIN_SHARE * np.square(sizes).sum():
        return ""
    if count >= RECURRENCES and count > FEW_EPISODES * len(np.unique(steps.episodes)):
        return ""
    named = episodes[np.argsort(-peaks)[: min(count, MAX_NAMED)]]
    places = [_describe_place(steps, rows[steps.episodes[rows] == each]) for each in named]
    places += [f"{count - MAX_NAMED} more of the episodes"] * (count > MAX_NAMED)
    return (
        f"rewards up to {rewards[sizes.argmax()]:.3g} in {len(rows):,} of {len(sizes):,} steps outweigh all others, "
        f"most of which are within {reference:.3g} of 0: {' and '.join(places)}"
    )


def find_divergence(steps: Steps, rewards: npt.NDArray[np.float64]) -> npt.NDArray[np.bool_]:
    """Return the mask [N] of one divergence, if `describe_outliers` names a burst of outliers around the largest.

    It covers that episode and the outliers that were stored just before and after, since simulators may share a solver.
    It is empty for what may be a penalty: a single step, one far above the costs before it, or one that recurs.
    """
    sizes, none = np.abs(rewards), np.zeros(len(rewards), np.bool_)
    top = sizes.argmax()
    is_own = steps.episodes == steps.episodes[top]
    if 2 * sizes[~is_own].max(initial=0.0) >= sizes[top] or not describe_outliers(steps, rewards):
        return none
    reference = _measure_reference(steps, sizes)
    is_outlier = sizes > OUTLIER_RATIO * reference
    if is_outlier.sum() == 1 and not steps.terminated[top]:  # perhaps the first of a divergence that is under way
        is_outlier = is_own & (sizes > RISE_RATIO * reference)
    stretches = np.cumsum(~is_outlier)
    burst = is_outlier & (is_own | ((stretches == stretches[top]) & ~steps.terminated))
    positions = steps.positions[burst & is_own]
    if (
        burst.sum() < 2
        or np.ptp(positions) >= 2 * len(positions)
        or sizes[top] > PENALTY_GAP * np.sort(sizes[burst])[-2]
    ):
        return none
    return np.asarray(burst | is_own)


def _measure_reference(steps: Steps, sizes: npt.NDArray[np.float64]) -> float:
    """Return the usual size of a reward, if possible without the episode of the largest."""
    others = sizes[(sizes > 0) & (steps.episodes != steps.episodes[sizes.argmax()])]
    return float(np.quantile(others if len(others) >= MIN_OTHERS else sizes[sizes > 0], USUAL_QUANTILE, method="lower"))


def _describe_place(steps: Steps, rows: npt.NDArray[np.intp]) -> str:
    first, last = (1 + int(choose(steps.positions[rows])) for choose in (np.min, np.max))
    span = f"step {first:,}" if first == last else f"steps {first:,} to {last:,}"
    episode = 1 + int(steps.episodes[rows[0]]) % EpisodeCounter.SERIALS
    return f"{span} of episode {episode:,} (simulator {steps.simulators[rows[0]]})"
