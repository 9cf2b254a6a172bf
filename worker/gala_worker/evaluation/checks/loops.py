"""Detection of episodes that are stuck in a loop, such as a Pong rally that repeats itself.

A greedy policy is deterministic, so once an Atari game returns to an earlier state, it repeats the same steps until its
time limit of 27,000 steps. A loop without reward adds nothing to the return, and is cut. Other environments are not
checked, because their observations need not show their state: a constant one may hide a countdown to a reward.
"""

from __future__ import annotations

import zlib

import numpy as np

from gala_worker.environments.base import Flags, Transition
from gala_worker.evaluation.results.result import LOOP_STEPS


class LoopDetector:
    """Watches the episodes of B simulators."""

    def __init__(self, num: int) -> None:
        self._seen: list[set[int]] = [set() for _ in range(num)]
        """Checksums of each simulator's observations since its last reward."""
        self._repeats = np.zeros(num, np.int64)

    def update(self, transition: Transition, playing: Flags) -> Flags:
        """Add one step of the simulators in the mask [B]. Returns the mask [B] of those that are stuck."""
        restarts = (transition.rewards != 0) | transition.starts | transition.terminated | transition.truncated
        for i in np.flatnonzero(playing).tolist():
            seen, checksum = self._seen[i], zlib.crc32(transition.observations[i].tobytes())
            if restarts[i]:
                seen.clear()
            self._repeats[i] = self._repeats[i] + 1 if checksum in seen else 0
            seen.add(checksum)
        return playing & (self._repeats >= LOOP_STEPS)
