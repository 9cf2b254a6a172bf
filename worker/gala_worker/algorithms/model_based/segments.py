"""Segments of consecutive stored steps, from which the model learns and imagined rollouts start."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
from torch import Tensor

from gala_worker.algorithms.replay.experience import Experience
from gala_worker.algorithms.replay.steps.buffer import Steps
from gala_worker.model.policy import PolicyNetwork
from gala_worker.system.hardware.transfer import upload

LENGTH: Final = 4
"""The steps over which the model is trained. With one, a noisy sensor would teach that every change fades."""
FOLDS: Final = 8
FOLD_STEPS: Final = 25
"""An episode's blocks of this many steps belong to the folds in turn. Member k never learns from fold k."""
INDEX_GROWTH: Final = 0.01
"""The share of new steps after which the steps are sorted again."""


class Segments(NamedTuple):
    """Tensors [1 + LENGTH, ...]: the step before each segment, and then its own steps."""

    states: Tensor
    following: Tensor
    outputs: Tensor
    """The policy's actions in [-1, 1]."""
    rewards: Tensor
    peaks: Tensor
    terminated: Tensor
    exists: Tensor
    """False before an episode's start, and from its end or a gap on. The other tensors then repeat the first step."""
    has_following: Tensor
    """Whether the step exists, and its next observation is known."""
    folds: Tensor


class Neighbours:
    """Finds the steps around a step, in a store that interleaves its simulators' steps and may overwrite them."""

    def __init__(self) -> None:
        self._order = self._ranks = np.zeros(0, np.intp)
        self._added = 0

    def read(self, steps: Steps, added: int, firsts: npt.NDArray[Any]) -> tuple[Steps, npt.NDArray[np.bool_]]:
        """Return the steps [N x (1 + LENGTH)] around the indices `firsts` [N], and which of them exist.

        `added` counts all steps that the store has taken.
        """
        if not 0 <= added - self._added < INDEX_GROWTH * len(self._order) or steps.size < len(self._order):
            self._order, self._added = np.lexsort((steps.positions, steps.episodes)), added
            self._ranks = self._order.argsort()
        firsts, offsets = firsts[:, None], np.arange(-1, LENGTH)
        rows = self._order.take(self._ranks.take(firsts, mode="clip") + offsets, mode="clip")
        rows[:, 1:2] = firsts
        exists = steps.episodes[rows] == steps.episodes[firsts]
        exists &= steps.positions[rows] == steps.positions[firsts] + offsets
        exists[:, 1:] = np.logical_and.accumulate(exists[:, 1:], 1)
        return steps.select(np.where(exists, rows, firsts).ravel()), exists.ravel()


def draw(
    experience: Experience,
    neighbours: Mapping[str, Neighbours],
    count: int,
    policy: PolicyNetwork,
    reward_bounds: tuple[float, float],
    left_out: npt.NDArray[np.bool_] | None = None,
) -> Segments:
    """Return `count` segments on the policy's device, half of them of recorded steps if there are any.

    `neighbours` has the entries "buffer" and "recorded". With hindsight most segments have a new goal. None begins
    with a step of the buffer that is `left_out`.
    """
    buffer, recorded, hindsight, rng = experience.buffer, experience.recorded, experience.hindsight, experience.rng
    of_recorded = 0 if recorded is None else count // 2
    firsts = buffer.draw(count - of_recorded, rng)
    while left_out is not None and (again := left_out[firsts]).any():
        firsts[again] = buffer.draw(int(again.sum()), rng)
    steps, exists = neighbours["buffer"].read(buffer.steps, buffer.added, firsts)
    if hindsight is not None:
        steps = hindsight.relabel(steps, rng, 1 + LENGTH)
    if recorded is not None:
        firsts = rng.integers(recorded.size, size=of_recorded)
        others, also = neighbours["recorded"].read(recorded, recorded.size, firsts)
        if hindsight is not None:
            others = hindsight.relabel_recorded(others, rng, 1 + LENGTH)
        steps, exists = Steps.join((steps, others)), np.concatenate((exists, also))
    folds = (steps.episodes + steps.positions // FOLD_STEPS) % FOLDS
    numbers = steps.observations, steps.next_observations, steps.actions, steps.rewards.clip(*reward_bounds)
    flags = steps.terminated, exists, exists & steps.has_next & ~steps.terminated, folds
    arrays = (each.reshape(count, 1 + LENGTH, *each.shape[1:]) for each in (*numbers, steps.peaks, *flags))
    tensors = [upload(each.swapaxes(0, 1).copy(), policy.device) for each in arrays]
    tensors[:2] = (policy.prepare(each.flatten(0, 1)).view(*each.shape[:2], -1) for each in tensors[:2])
    return Segments(*tensors)
