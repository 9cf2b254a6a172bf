"""The last steps of each of a learner's simulators, from which GALA-PPO draws its minibatches.

Each simulator's window moves on by its own steps, at the points where it would in lockstep. Every position of it is a
*view*: the steps to learn from, and the later ones whose rewards they are credited with. So the simulators' timing
decides when a view is learned from, but neither what it holds nor how often it is used.

T is the length of a rollout, and of the window.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from gala.spec import Hyperparameters
from gala_worker.algorithms.ppo.credit import Counts, CreditGuard
from gala_worker.algorithms.ppo.shares import Shares
from gala_worker.model.transitions import RawOutcomes
from gala_worker.rollout import Recording, Rollout, Segment
from gala_worker.rollout.records import find_cut_steps
from gala_worker.system.hardware.transfer import upload

MIN_SEGMENTS: Final = 4
"""A rollout has a segment for each epoch, but at least this many, because new steps wait for the end of theirs."""
MIN_SEGMENT_STEPS: Final = 4
"""Further segments must have this length, because each costs about as much as three optimiser steps."""
UNALIGNED_SEGMENTS: Final = 16
"""While simulators differ in their steps, segments are split into at most this many for a rollout. A view then waits
half a segment on average before it is learned from, and an eighth of a rollout slows learning clearly."""
GOLDEN_RATIO: Final = (1 + math.sqrt(5)) / 2


def split_rollout(hyperparameters: Hyperparameters) -> list[int]:
    """Return the lengths of a rollout's segments, which differ by at most 1."""
    length = hyperparameters.rollout_length
    count = min(length, max(MIN_SEGMENTS, min(hyperparameters.epochs, length // MIN_SEGMENT_STEPS)))
    return [(length + index) // count for index in range(count)]


class Contents(NamedTuple):
    """The V views to learn from during the next segment. In lockstep, each simulator has one."""

    rollout: Rollout
    """[H, V], the steps that end with each view's last. The rows before a view's first are not valid."""
    samples: Tensor
    """int64 [N] on the host, the positions in a flattened array [H, V] of the steps to learn from."""
    uses: npt.NDArray[np.float64]
    """[N], how often each is to be used."""


class _Views(NamedTuple):
    """V views, as int64 arrays [V]. Steps are counted for each simulator."""

    simulator: Counts
    start: Counts
    ready: Counts
    """The steps from `start` to here are learned from."""
    end: Counts
    parts: Counts
    """A view is spread over this many segments, so that each has some steps of all simulators, slow ones included."""
    parts_left: Counts


class Window:
    """A ring buffer of recorded steps with a column for each simulator."""

    def __init__(self, hyperparameters: Hyperparameters, num_simulators: int, context: int = 1) -> None:
        """`append` allocates the memory.

        For a memory to replay, a view also holds the steps since the last multiple of `context` before its start.
        """
        hyper, segments = hyperparameters, split_rollout(hyperparameters)
        self._length, self._epochs, self._context = hyper.rollout_length, hyper.epochs, context
        # A view reaches 2 T steps and a segment back, and is kept until the segment in which the next one ends.
        self._capacity = 3 * self._length + 2 * max(segments) + context
        self._to_move = np.concatenate([np.arange(length, 0, -1) for length in segments])
        """[T], the steps until a window next moves on, by its simulator's steps modulo T."""
        limits = UNALIGNED_SEGMENTS // len(segments), min(segments) // MIN_SEGMENT_STEPS, hyper.minibatches // 2
        self._max_splits = max(1, min(limits))
        self._longest_segment = max(segments)
        self._guard, self._shares = CreditGuard(self._length, num_simulators, hyper.trace), Shares(num_simulators)
        self._scale: float | None = None
        """The `Rollout.reward_scale` of the last segment."""
        self._buffers: list[Tensor] = []
        """[capacity * B, ...], in which step t of simulator b is at (t % capacity) * B + b. So are the next six."""
        self._weights, self._acted_at = np.zeros((2, self._capacity * num_simulators))
        """A step's weight, and the mean steps of a simulator when its action was chosen."""
        self._ready_at = np.zeros(self._capacity * num_simulators, np.intp)
        """The `end` of the first view that learns from a step, from which its age counts."""
        self._ended, self._cut = np.zeros((2, self._capacity * num_simulators), np.bool_)
        self._trace = hyper.discount * (1.0 if hyper.gae_lambda is None else hyper.gae_lambda)
        self._raw_rewards = np.zeros(self._capacity * num_simulators, np.float32)
        self._last_observations: dict[int, npt.NDArray[Any]] = {}
        self._keeps_outcomes = hyper.auxiliary_coefficient is not None
        self._columns = np.arange(num_simulators)
        self._first, self._start, self._ready, self._moved, self._end = np.zeros((5, num_simulators), np.intp)
        """For each simulator, counts of steps: the forgotten, `start`, `ready` and `end` of its last view, and all."""
        self._unfinished = np.zeros((len(_Views._fields), 0), np.intp)

    @property
    def next_rows(self) -> int:
        """The steps of all simulators that the next segment should have."""
        steps, surplus = divmod(int(self._end.sum()), len(self._end))
        rows = int(self._to_move[steps % self._length]) * len(self._end) - surplus
        return (rows - 1) % math.ceil(self._longest_segment * len(self._end) / self._splits) + 1

    @property
    def _splits(self) -> int:
        """The segments from one move of a typical simulator's window to the next; 1 in lockstep."""
        return self._max_splits if np.ptp(self._end) else 1

    def clear(self) -> None:
        """Forget all steps."""
        self._first = self._start = self._ready = self._end.copy()
        self._unfinished = self._unfinished[:, :0]

    def append(self, segment: Segment, *, may_wait: bool = True) -> Contents | None:
        """Add the steps that follow each simulator's last ones. Return a copy of the views that are due, if any.

        The result's `cache` and `num_steps` are those of the segment. `may_wait` lets steps wait for later rewards.
        """
        self._store(segment)
        found = [self._unfinished]
        while (moves := (end := self._moved + self._to_move[self._moved % self._length]) <= self._end).any():
            found.append(self._move(np.where(moves, end, self._moved), may_wait)[:, moves])
        views = _Views(*(stacked := np.concatenate(found, 1)))
        parts = np.where(views.end == self._moved[views.simulator], 1, views.parts_left)
        views.parts_left[:] -= parts
        self._unfinished = stacked[:, views.parts_left > 0]
        return self._gather(views, parts, segment.rollout) if (views.start < views.end).any() else None

    def _store(self, segment: Segment) -> None:
        new, lengths = segment.rollout, segment.lengths
        assert new.recording is not None
        # All but the first six have a further row, for the state after the last step. The next steps overwrite it.
        parts = [new.recording.parameters, new.actions, new.rewards, new.terminated, new.truncated, new.valid]
        parts += [new.recording.observations, new.recording.starts, new.values]
        parts += [] if new.recording.states is None else [new.recording.states]
        if not self._buffers:
            self._buffers = [part.new_zeros(self._capacity * len(lengths), *part.shape[2:]) for part in parts]
        if self._scale and new.reward_scale and new.reward_scale > 2 * self._scale:
            for index in (2, 8):  # the earlier rewards and values would outweigh the large reward that has raised it
                self._buffers[index] *= self._scale / new.reward_scale
        self._scale = new.reward_scale
        for which, counts in ((slice(6, None), lengths + 1), (slice(6), lengths)):
            t, columns = np.nonzero(np.arange(len(new.values))[:, None] < counts)
            steps = self._end[columns] + t
            sources, targets = (
                self._upload(t * len(lengths) + columns),
                self._upload(at := self._locate(steps, columns)),
            )
            for buffer, part in zip(self._buffers[which], parts[which], strict=True):
                buffer.index_copy_(0, targets, part.flatten(0, 1).index_select(0, sources))
        self._ended[at] = segment.ended[t, columns]
        self._cut[at] = segment.cut is not None and segment.cut[t, columns]
        self._weights[at] = self._shares.weigh(lengths, segment.ended)[t, columns]
        self._acted_at[self._locate(steps + 1, columns)] = self._end.mean()
        self._end = self._end + lengths
        if self._keeps_outcomes and (outcomes := new.recording.outcomes) is not None:
            self._raw_rewards[at], last = outcomes.rewards[t, columns], self._last_observations
            for place in last.keys() & at.tolist():
                del last[place]
            places = dict(zip((t * len(lengths) + columns).tolist(), at.tolist(), strict=True))
            last |= {places[position]: each for position, each in outcomes.last_observations.items()}

    def _move(self, end: Counts, may_wait: bool) -> Counts:
        """Move each simulator's window on to `end`, and return the new `_Views` as one array."""
        steps = self._moved + np.arange((end - self._moved).max())[:, None]
        self._guard.add(self._moved, self._ended[self._locate(steps, self._columns)] & (steps < end))
        ready = np.maximum(self._ready, self._guard.count_ready(end) if may_wait else end)
        ready = np.where(end > self._moved, ready, self._ready)
        t, columns = np.nonzero(np.arange((ready - self._ready).max())[:, None] < ready - self._ready)
        self._ready_at[self._locate(self._ready[columns] + t, columns)] = end[columns]
        self._ready, self._moved, span = ready, end, self._length
        if not self._guard.releases_many:
            self._start = np.maximum(self._first, ready - span)
        else:  # a step leaves at the age T, however many become ready at once
            steps = self._start + np.arange((ready - self._start).max())[:, None]
            is_old = self._ready_at[self._locate(steps, self._columns)] <= end - span
            self._start = self._start + (is_old & (steps < ready)).sum(0)
        weights = self._weights[self._locate(end - 1, self._columns)]
        parts = np.maximum(1, (self._splits * weights).round().astype(np.intp))
        return np.stack([self._columns, self._start, ready, end, parts, parts])

    def _gather(self, views: _Views, parts: Counts, like: Rollout) -> Contents | None:
        """Copy the views, of which this many `parts` [V] are due. Return None if those hold no step."""
        first = np.maximum(self._first[views.simulator], views.start - views.start % self._context)
        height, width = int((views.end - first).max()), len(views.end)
        steps = views.end - height + np.arange(height + 1)[:, None]
        at = self._locate(np.maximum(steps, first), views.simulator)
        positions = self._upload(at.ravel())
        parameters, actions, rewards, terminated, truncated, valid, observations, starts, values, *states = (
            torch.unflatten(buffer.index_select(0, positions[:-width] if index < 6 else positions), 0, (-1, width))
            for index, buffer in enumerate(self._buffers)
        )
        steps, at = steps[:-1], at[:-1]
        is_held = steps >= views.start
        if (cut := self._cut[at]).any():
            valid = valid & self._upload(~find_cut_steps(cut, self._ended[at], self._trace))
        # Old steps have waited a rollout longer than in lockstep. No learning rate could keep their KL low.
        is_recent = self._end.mean() - self._acted_at[at] <= views.end - steps + self._length
        is_recent &= (steps >= views.ready - self._length) | ~is_held
        replayed = None if self._context == 1 else valid & self._upload(steps >= first)
        rollout = replace(
            like,
            actions=actions,
            values=values,
            rewards=rewards,
            terminated=terminated,
            truncated=truncated,
            valid=valid if is_held.all() else valid & self._upload(is_held),
            recording=Recording(
                observations, starts, parameters, None, self._gather_outcomes(at), next(iter(states), None)
            ),
            recent=None if is_recent.all() else self._upload(is_recent),
            replayed=replayed,
        )
        fractions = self._divide_uses(views, parts, steps)
        # In lockstep a view lasts until the next, and a step is in the views of T steps.
        duration = self._to_move[views.end % self._length]
        uses = self._weights[at] * (fractions * duration * self._epochs / self._length)
        samples = np.flatnonzero(is_held & (steps < views.ready) & (fractions > 0))
        return Contents(rollout, torch.from_numpy(samples), uses.ravel()[samples]) if len(samples) else None

    def _divide_uses(self, views: _Views, parts: Counts, steps: Counts) -> npt.NDArray[np.float64]:
        """Return the fractions [H, V] of the uses of these `steps` that fall into the due `parts` [V].

        The parts of a split segment have different steps, as the minibatches of an epoch do. Independent draws would
        leave a third of them out. The golden ratio assigns them evenly, whatever the period of the episodes.
        """
        groups = np.where(views.parts < self._max_splits, views.parts, np.gcd(views.parts, self._max_splits))
        left = views.parts_left + (steps * GOLDEN_RATIO % 1 * groups).astype(np.intp)
        fractions: npt.NDArray[np.float64] = ((left + parts) // groups - left // groups) * groups / views.parts
        return fractions

    def _gather_outcomes(self, at: Counts) -> RawOutcomes | None:
        if not self._keeps_outcomes:
            return None
        last, ends = self._last_observations, np.flatnonzero(self._ended[at])
        places = zip(ends.tolist(), at.ravel()[ends].tolist(), strict=True)
        return RawOutcomes(
            self._raw_rewards[at], {position: last[place] for position, place in places if place in last}
        )

    def _locate(self, steps: Counts, columns: Counts) -> Counts:
        return steps % self._capacity * len(self._columns) + columns

    def _upload(self, array: npt.NDArray[np.generic]) -> Tensor:
        return upload(array, self._buffers[0].device)
