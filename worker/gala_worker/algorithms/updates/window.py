"""The last T steps of each of a learner's simulators, from which `rolling` draws its minibatches.

Every simulator has the same number of places, so a slow one keeps its share of the training.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from gala_worker.environments.base import Flags
from gala_worker.environments.spaces.tensors import upload
from gala_worker.rollout import Recording, Rollout
from gala_worker.rollout.streaming import Segment

Counts = npt.NDArray[np.intp]
"""[B], a number of steps for each simulator."""

LEAST_CREDIT: Final = 0.01
"""A step does not wait for a reward whose weight in its advantage is smaller."""
LONG_CREDIT: Final = 0.5
"""Credit is long if a reward that is a whole rollout away still has this weight."""


class Contents(NamedTuple):
    """The steps in a window."""

    rollout: Rollout
    """H steps, at most 2 T, which end with each simulator's newest. Shorter columns begin with invalid rows."""
    samples: Tensor
    """int64 [N], the positions in a flattened array [H, B] of the steps to learn from, at most T of each simulator."""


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


class Window:
    """A ring buffer of recorded steps with a column for each simulator, for a feed-forward policy."""

    def __init__(self, length: int, num_simulators: int, trace: float) -> None:
        """The arguments are those of `CreditGuard`. The memory is allocated by the first `append`."""
        self._length, self._capacity = length, 2 * length + 1
        self._guard = CreditGuard(length, num_simulators, trace)
        self._buffers: list[Tensor] = []
        """[capacity * B, ...], in which step t of simulator b is at (t % capacity) * B + b."""
        self._columns = np.arange(num_simulators)
        self._first, self._ready, self._end = np.zeros((3, num_simulators), np.intp)
        """For each simulator, counts of steps: those that are forgotten, that may be learned from, and all."""

    def clear(self) -> None:
        """Forget all steps."""
        self._first, self._ready = self._end.copy(), self._end.copy()

    def append(self, segment: Segment) -> Contents:
        """Add the steps that follow each simulator's last ones, and return a copy of the whole window.

        The result's `cache` and `num_steps` are those of the segment.
        """
        new, lengths = segment.rollout, segment.lengths
        assert new.recording is not None
        # The first three have a further row, for the state after the last step. The next steps overwrite it.
        parts = [new.recording.observations, new.recording.starts, new.values, new.recording.parameters]
        parts += [new.actions, new.rewards, new.terminated, new.truncated, new.valid]
        if not self._buffers:
            self._buffers = [part.new_zeros(self._capacity * len(lengths), *part.shape[2:]) for part in parts]
        for which, counts in ((slice(3), lengths + 1), (slice(3, None), lengths)):
            t, columns = np.nonzero(np.arange(len(new.values))[:, None] < counts)
            sources, targets = self._upload(t * len(lengths) + columns), self._locate(self._end[columns] + t, columns)
            for buffer, part in zip(self._buffers[which], parts[which], strict=True):
                buffer.index_copy_(0, targets, part.flatten(0, 1).index_select(0, sources))
        self._guard.add(self._end, segment.ended)
        is_filling = self._end - self._first < self._length  # nothing waits then, so that every update learns
        self._end = self._end + lengths
        self._ready = np.where(is_filling, self._end, np.maximum(self._ready, self._guard.count_ready(self._end)))
        return self._gather(new)

    def _gather(self, like: Rollout) -> Contents:
        start, end = np.maximum(self._first, self._ready - self._length), self._end
        height = int((end - start).max())
        steps = end - height + np.arange(height + 1)[:, None]
        positions = self._locate(np.maximum(steps, start), self._columns)
        observations, starts, values, parameters, actions, rewards, terminated, truncated, valid = (
            torch.unflatten(
                buffer.index_select(0, positions if index < 3 else positions[: -len(end)]), 0, (-1, len(end))
            )
            for index, buffer in enumerate(self._buffers)
        )
        is_held = steps[:-1] >= start
        rollout = replace(
            like,
            actions=actions,
            values=values,
            rewards=rewards,
            terminated=terminated,
            truncated=truncated,
            valid=valid if is_held.all() else valid & self._upload(is_held),
            recording=Recording(observations, starts, parameters, None),
        )
        return Contents(rollout, self._upload(np.flatnonzero(is_held & (steps[:-1] < self._ready))))

    def _locate(self, steps: Counts, columns: Counts) -> Tensor:
        return self._upload((steps % self._capacity * len(self._columns) + columns).ravel())

    def _upload(self, array: npt.NDArray[np.generic]) -> Tensor:
        return upload(array, self._buffers[0].device)
