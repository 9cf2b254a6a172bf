"""Running scales for PPO's advantages and gradients, for steps that arrive in bursts or stem from few episodes.

PPO normalises the advantages of each minibatch and clips its gradient, so all minibatches weigh the same. In lockstep
each is a sample of all scenes. A burst fills minibatches with one fast scene, and the slow scenes then have theirs to
themselves. The size of a scene's rewards would no longer count.

A good action raises the advantages of all later steps in its episode. In a window of few episodes it thus raises the
mean and the deviation by which its own advantage is normalised, and can lose its lead.
"""

from __future__ import annotations

import math
from typing import Final

import numpy as np

from gala_worker.algorithms.updates.credit import Counts
from gala_worker.environments.base import Flags

MEMORY_UPDATES: Final = 20
"""The span of the running means, and the time for which they apply after a burst."""
BURST_RATIO: Final = 4
"""A segment is a burst if half of the simulators have made at most the mean steps divided by this."""
OUTLIER_RATIO: Final = 4.0
"""A gradient is still clipped at this multiple of the mean norm."""
MIN_EPISODES: Final = 8
"""Advantages are centred on at least this many episodes, or parts of them."""
LONG_EPISODE: Final = 64
"""One reward shifts few advantages of an episode that has this many steps and four times the mean reach of credit. A
minibatch's own mean is then sound, and a running one, which lags behind the episode's phases, slows learning."""


class RunningScales:
    """The means of the advantages, of their variance and of the gradient's norm, over the last updates."""

    def __init__(self, steps_per_update: int, size: int, trace: float, parts: int = 1) -> None:
        """An update has `steps_per_update` optimiser steps, and `size` environment steps.

        A minibatch sees one of these `parts` of the window's episodes. A sample of single steps sees all of them.
        `trace` is `discount` x `gaeLambda`.
        """
        self.least_episodes = MIN_EPISODES * parts
        """With fewer episodes in the window, a minibatch's own mean is not used."""
        self._memory = MEMORY_UPDATES * steps_per_update
        self._steps = self._steps_left = 0
        self._means = np.zeros(2)
        self._size, self._recent = size, np.zeros(2)
        """The ends of episodes, and the updates in which they were counted. Both fade within `MIN_EPISODES` updates."""
        self._episodes = self._new_episodes = self._centred_episodes = self._centre = 0.0
        """The episodes in a rollout, in the last segment and in the centre; and the mean advantage of those."""
        self._all_steps = self._all_ends = 0
        self._long_episode = max(LONG_EPISODE, 4 / (1 - trace)) if trace < 1 and parts == 1 else math.inf
        self._are_long = False

    @property
    def centre(self) -> float | None:
        """The number to subtract from the advantages; None if a minibatch's mean stems from enough episodes."""
        return self._centre if self._episodes < self.least_episodes and not self._are_long else None

    def add_segment(self, lengths: Counts, ended: Flags) -> None:
        """Note the steps [B] that the simulators have made in a segment, and its ends of episodes [S, B]."""
        updates = int(lengths.sum()) / self._size
        self._recent = (1 - updates / MIN_EPISODES) * self._recent + np.array([np.count_nonzero(ended), updates])
        self._episodes = max(len(lengths), float(self._recent[0] / self._recent[1]))
        self._new_episodes = updates * self._episodes
        self._all_steps, self._all_ends = self._all_steps + int(lengths.sum()), self._all_ends + int(ended.sum())
        self._are_long = self._all_steps > self._long_episode * (self._all_ends + len(lengths))
        if BURST_RATIO * np.sort(lengths)[(len(lengths) - 1) // 2] <= lengths.mean():
            self._steps_left = self._memory

    def add_window(self, mean: float) -> None:
        """Note the mean advantage in the window after that segment, unless it is not finite."""
        if math.isfinite(mean):
            self._centred_episodes = min(self._centred_episodes + self._new_episodes, MIN_EPISODES)
            self._centre += (mean - self._centre) * min(1.0, self._new_episodes / self._centred_episodes)

    def add_step(self, variance: float, gradient_norm: float) -> None:
        """Note an optimiser step. Non-finite numbers are left out."""
        if math.isfinite(variance + gradient_norm):
            self._steps, self._steps_left = self._steps + 1, self._steps_left - 1
            self._means += (np.array([variance, gradient_norm]) - self._means) / min(self._steps, self._memory)

    def choose(self, variance: float) -> tuple[float | None, float]:
        """Return the divisor for advantages of this `variance`, and the least limit for the gradient's norm.

        They are None and 0 unless there has been a burst, or the episodes are few.
        """
        if (self._steps_left <= 0 and self.centre is None) or not self._steps:
            return None, 0.0
        return max(float(self._means[0]), variance / OUTLIER_RATIO**2) ** 0.5, OUTLIER_RATIO * float(self._means[1])
