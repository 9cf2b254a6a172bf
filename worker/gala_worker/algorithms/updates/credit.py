"""The steps of a rolling window that wait for a later reward before they are learned from."""

from __future__ import annotations

import math
from typing import Final

import numpy as np
import numpy.typing as npt

from gala_worker.environments.base import Flags

Counts = npt.NDArray[np.intp]
"""[B], a number of steps for each simulator."""

LEAST_CREDIT: Final = 0.01
"""A step does not wait for a reward whose weight in its advantage is smaller."""
LONG_CREDIT: Final = 0.5
"""Credit is long if a reward that is a whole rollout away still has this weight."""


class CreditGuard:
    """Holds back steps that would otherwise be learned from before a reward that whole rollouts credit to them.

    A step is in the window from the moment that it is made, so over all its uses it sees half a rollout of rewards,
    as the average step of a whole rollout does. Whole rollouts do better where they are in phase with the rewards: if
    episodes have a fixed length that fits them. There, and wherever credit is long, steps wait for their rewards.
    """

    def __init__(self, length: int, num_simulators: int, trace: float) -> None:
        """`length` is T, and `trace` the factor by which a reward's weight in an advantage falls with each step."""
        self._length, self._is_long = length, trace**length >= LONG_CREDIT
        reach = math.log(LEAST_CREDIT, trace) if 0 < trace < 1 else math.inf if trace else 0
        self._reach = math.ceil(min(length, reach))
        self._began, self._last_length = np.zeros((2, num_simulators), np.intp)
        """The first step of each simulator's episode, and the length of its last one."""
        self._is_steady = np.zeros(num_simulators, np.bool_)
        """Whether its last episode was its first, or as long as the one before."""

    def add(self, before: Counts, ended: Flags) -> None:
        """Note the episodes that `ended` [S, B] in the steps from `before` on."""
        for t in np.flatnonzero(ended.any(1)):
            which = ended[t]
            lengths, earlier = before[which] + t + 1 - self._began[which], self._last_length[which]
            self._is_steady[which] = (lengths == earlier) | (earlier == 0)
            self._last_length[which] = lengths
            self._began[which] += lengths

    def count_ready(self, end: Counts) -> Counts:
        """Return how many of each simulator's `end` steps need not wait. At most T do."""
        length, episode = self._length, self._last_length
        due = self._began + episode
        waits = self._is_steady & (end < due) & ((episode <= length) | (episode % length == 0))
        ready: Counts = np.where(waits, np.minimum(end, due - self._reach), end)
        if self._is_long:
            ready = np.minimum(ready, end - end % length)
        return np.maximum(ready, self._began)
