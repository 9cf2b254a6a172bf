"""The replay buffer: a learner's last steps in the host's memory, in the environment's units."""

from __future__ import annotations

import math
import mmap
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

MAX_WEIGHT: Final = 64.0
"""The most that a slow simulator's step is drawn more often than one of the fastest."""
GROWTH: Final = 1.5
MOVED_BYTES: Final = 4 << 20
"""The memory that a growing buffer holds twice."""


class Steps(NamedTuple):
    """N steps. Observations are rows as the policy takes them: after its frozen encoders, and not normalised."""

    observations: npt.NDArray[Any]
    actions: npt.NDArray[np.float32]
    """[N, D], with -1 and 1 for the bounds."""
    rewards: npt.NDArray[np.float32]
    """[N], those to learn from: after a callback and after clipping, and not normalised."""
    environment_rewards: npt.NDArray[np.float32]
    next_observations: npt.NDArray[Any]
    """At the end of an episode its last observation. Without `has_next`, the row repeats `observations`."""
    terminated: npt.NDArray[np.bool_]
    simulators: npt.NDArray[np.int32]
    """[N], the learner's simulator, or agent of a game, that made the step."""
    episodes: npt.NDArray[np.int64]
    """[N], an id of the step's episode that no other episode in the run has; see `EpisodeCounter`."""
    positions: npt.NDArray[np.int32]
    """[N], the number of earlier steps in that episode."""
    has_next: npt.NDArray[np.bool_]
    """[N], false where the environment gave no usable next observation, or the run keeps no terminal ones."""
    peaks: npt.NDArray[np.float32]
    """[N, P], those that the run's `LimitWatch` names; NaN where one is unknown."""

    @property
    def size(self) -> int:
        """N."""
        return len(self.rewards)

    def select(self, rows: Any) -> Steps:
        """Return the steps at a NumPy index."""
        return Steps(*(each[rows] for each in self))

    @staticmethod
    def join(parts: Sequence[Steps]) -> Steps:
        """Concatenate one or more."""
        return Steps(*map(np.concatenate, zip(*parts, strict=True)))


def _allocate(size: int) -> mmap.mmap:
    """Return memory whose pages count only once they are written, and can be given back one by one."""
    return mmap.mmap(-1, max(1, size), access=mmap.ACCESS_COPY)


class ReplayBuffer:
    """Keeps the last `capacity` steps, and draws them so that every simulator has the same share."""

    def __init__(self, capacity: int, expected: int, num_simulators: int) -> None:
        """The first `add` allocates the memory for the `expected` steps. It grows if there are more."""
        self.capacity, self._expected = capacity, min(expected, capacity)
        self.added = 0
        """All steps so far. Step k is at the position k % `capacity`."""
        self._steps: Steps | None = None
        self._memory: list[mmap.mmap] = []
        self.moves = np.zeros(num_simulators)
        """The owner's count of each simulator's rows, valid or not. It is the same for all in lockstep."""

    def __len__(self) -> int:
        return min(self.added, self.capacity)

    @property
    def steps(self) -> Steps:
        """A view of all steps, in no order, which is valid until the next `add`. There must be some."""
        assert self._steps is not None
        return self._steps.select(slice(len(self)))

    def add(self, steps: Steps) -> None:
        """Add steps, which replace the oldest ones in a full buffer."""
        columns: Sequence[Any] = steps
        allocated = 0 if self._steps is None else self._steps.size
        if self._steps is None or allocated < min(self.added + steps.size, self.capacity):
            size = min(max(self._expected, int(GROWTH * allocated), self.added + steps.size), self.capacity)
            earlier = self._memory
            self._memory = [_allocate(size * math.prod(it.shape[1:]) * it.itemsize) for it in columns]
            pairs = zip(columns, self._memory, strict=True)
            self._steps = Steps(*(np.ndarray((size, *it.shape[1:]), it.dtype, memory) for it, memory in pairs))
            for old, larger in zip(earlier, self._memory, strict=False):
                for start in range(0, len(old), MOVED_BYTES):
                    larger.write(old[start : start + MOVED_BYTES])
                    old.madvise(mmap.MADV_DONTNEED, start, MOVED_BYTES)
        self.added += steps.size
        positions = self._locate(self.added - min(steps.size, self.capacity), self.added)
        kept: Sequence[Any] = self._steps
        for stored, new in zip(kept, columns, strict=True):
            stored[positions] = new[steps.size - len(positions) :]

    def clear(self) -> None:
        """Forget all steps."""
        self.added, self.moves[:] = 0, 0

    def read(self, start: int, stop: int) -> Steps:
        """Return a copy of the steps with these numbers, which must still be in the buffer."""
        return self.steps.select(self._locate(start, stop))

    def _locate(self, start: int, stop: int) -> npt.NDArray[np.intp]:
        return np.arange(start, stop) % self.capacity

    def sample(self, count: int, rng: np.random.Generator) -> Steps:
        """Return a copy of the steps that `draw` chooses."""
        assert self._steps is not None
        return self._steps.select(self.draw(count, rng))

    def draw(self, count: int, rng: np.random.Generator) -> npt.NDArray[np.int64]:
        """Draw rows [N] of `steps` with replacement, each in inverse proportion to its simulator's `moves`."""
        assert self._steps is not None
        if not np.ptp(moves := self.moves):
            return rng.integers(len(self), size=count)
        moves = np.maximum(moves, moves.max() / MAX_WEIGHT)
        acceptance, found = moves.min() / moves, np.zeros(0, np.int64)
        while len(found) < count:  # rejection sampling
            drawn = rng.integers(len(self), size=int(1.2 * count * moves.mean() / moves.min()))
            kept = rng.random(len(drawn)) < acceptance[self._steps.simulators[drawn] % len(moves)]
            found = np.concatenate((found, drawn[kept]))
        return found[:count]
