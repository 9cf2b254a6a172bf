"""The credit that a rolling window gives a step for later rewards. README.md in `updates` has the formulas."""

from __future__ import annotations

import math
from typing import Final

import numpy as np
import numpy.typing as npt

from gala.spec.batch import LEAST_CREDIT
from gala_worker.environments.base import Flags

Counts = npt.NDArray[np.intp]
"""[B], a number of steps for each simulator."""

LONG_CREDIT: Final = 0.5
"""Credit is long if a reward that is a whole rollout away still has this weight."""


def count_reach(trace: float, most: int) -> int:
    """Return the steps, up to `most`, until a weight that falls by `trace` with each step is `LEAST_CREDIT`."""
    return math.ceil(min(most, math.log(LEAST_CREDIT, trace) if 0 < trace < 1 else math.inf if trace else 0))


class CreditGuard:
    """Holds back steps that would otherwise be learned from before a reward that whole rollouts credit to them.

    A step is in the window from the moment that it is made, so over all its uses it sees half a rollout of rewards,
    as the average step of a whole rollout does. Whole rollouts do better where they are in phase with the rewards: if
    episodes have a fixed length that fits them. There, and wherever credit is long, steps wait for their rewards.
    """

    def __init__(self, length: int, num_simulators: int, trace: float) -> None:
        """`length` is T, and `trace` is `discount` x `gaeLambda`."""
        self._length, self._is_long, self._reach = length, trace**length >= LONG_CREDIT, count_reach(trace, length)
        self._began, self._last_length = np.zeros((2, num_simulators), np.intp)
        """The first step of each simulator's episode, and the length of its last one."""
        self._is_steady = np.zeros(num_simulators, np.bool_)
        """Whether its last episode was its first, or as long as the one before."""
        self.releases_many = False
        """Whether more than T steps may become ready at once: credit is long, and an episode has outlasted T."""

    def add(self, before: Counts, ended: Flags) -> None:
        """Note the episodes that `ended` [S, B] in the steps from `before` on."""
        for t in np.flatnonzero(ended.any(1)):
            which = ended[t]
            lengths, earlier = before[which] + t + 1 - self._began[which], self._last_length[which]
            self._is_steady[which] = (lengths == earlier) | (earlier == 0)
            self._last_length[which] = lengths
            self._began[which] += lengths
            self.releases_many |= self._is_long and bool(lengths.max() > self._length)

    def count_ready(self, end: Counts) -> Counts:
        """Return how many of each simulator's `end` steps need not wait. At most T do."""
        length, episode = self._length, np.maximum(1, self._last_length)
        reach = np.where((episode <= length) | (episode % length == 0), self._reach, 0)
        due = self._began + episode
        ready: Counts = np.where(self._is_steady & (end < due), np.minimum(end, due - reach), end)
        if self._is_long:
            ready = np.minimum(ready, np.where(end - self._began < length, 0, end - end % length))
        return np.maximum(ready, self._began)
