"""The weights that give each independent simulator the same share of the training, as it has in lockstep."""

from __future__ import annotations

from typing import Final

import numpy as np
import numpy.typing as npt

from gala_worker.algorithms.ppo.credit import Counts
from gala_worker.environments.base import Flags

MAX_WEIGHT: Final = 64.0
"""It bounds the optimiser steps that one step of a simulator can earn."""
RECENT_DECAY: Final = 0.9
"""The share of a simulator's recent steps that a segment leaves."""


class Shares:
    """Weighs each simulator's steps by its slowness so far, which is the learner's steps for one of its own.

    A weight is fixed before its episode begins, so neither the episode's scene nor its actions can change it. A first
    episode may never end. It counts as slow only as far as the simulators that have ended theirs are still faster. In
    lockstep all weights are 1.
    """

    def __init__(self, num_simulators: int) -> None:
        self._steps, self._wait, self._longest_wait = np.zeros((3, num_simulators))
        """Each simulator's steps, and the others' during its present and its longest wait."""
        self._weights, self._recent_steps = np.ones(num_simulators), np.zeros(num_simulators)
        self._has_ended = np.zeros(num_simulators, np.bool_)

    def weigh(self, lengths: Counts, ended: Flags) -> npt.NDArray[np.float64]:
        """Return the weights [S, B] of a segment with these `lengths` [B] and ends of episodes [S, B]."""
        latest, has_ended = self._estimate(), self._has_ended
        if has_ended.any() and not has_ended.all():
            usual = np.median((self._recent_steps * self._weights)[has_ended])
            relative = np.maximum(1.0, usual / np.maximum(self._recent_steps, 1e-9))
            latest = np.where(has_ended, latest, np.minimum(latest, relative))
        weights = np.where(np.logical_or.accumulate(np.vstack([~has_ended, ended])), latest, self._weights)
        self._weights, self._has_ended = weights[-1], self._has_ended | ended.any(0)
        self._steps += lengths
        self._recent_steps = RECENT_DECAY * self._recent_steps + lengths
        self._wait = np.where(lengths, 0, self._wait + lengths.sum())
        self._longest_wait = np.maximum(self._longest_wait, self._wait)
        return weights[:-1]

    def _estimate(self) -> npt.NDArray[np.float64]:
        """Return the weights [B], whose mean over all steps is 1. A single pause does not make a simulator slow."""
        steps, total = self._steps, self._steps.sum()
        elapsed = total - self._longest_wait
        weights = np.ones_like(steps)
        np.divide(elapsed * total, steps * elapsed.sum(), out=weights, where=steps > 0)
        return np.minimum(weights, MAX_WEIGHT, out=weights)
