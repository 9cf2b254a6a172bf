"""A running mean of the advantages, for a rolling window that holds few episodes.

A good action raises the advantages of all later steps in its episode. In a window of few episodes it thus raises the
mean that is subtracted from its own advantage, and can lose its lead.
"""

from __future__ import annotations

import math
from typing import Final

import numpy as np

from gala_worker.algorithms.ppo.credit import Counts
from gala_worker.environments.base import Flags

MIN_EPISODES: Final = 8
"""Advantages are centred on at least this many episodes, or parts of them."""
LONG_EPISODE: Final = 64
"""One reward shifts few advantages of an episode that has this many steps and four times the mean reach of credit. A
minibatch's own mean is then sound, and a running one, which lags behind the episode's phases, slows learning."""


class RunningCentre:
    """The mean advantage of the last `MIN_EPISODES` episodes."""

    def __init__(self, size: int, trace: float, parts: int = 1) -> None:
        """An update has `size` environment steps.

        A minibatch sees one of these `parts` of the window's episodes. A sample of single steps sees all of them.
        `trace` is `discount` x `gaeLambda`.
        """
        self.least_episodes = MIN_EPISODES * parts
        """With fewer episodes in the window, a minibatch's own mean is not used."""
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

    def add_window(self, mean: float) -> None:
        """Note the mean advantage in the window after that segment, unless it is not finite."""
        if math.isfinite(mean):
            self._centred_episodes = min(self._centred_episodes + self._new_episodes, MIN_EPISODES)
            self._centre += (mean - self._centre) * min(1.0, self._new_episodes / self._centred_episodes)
