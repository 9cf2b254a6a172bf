"""Feeds a policy's observation statistics, without terminal observations and those of diverged episodes."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from gala_worker.environments.base import Flags, Transition
from gala_worker.environments.pool.simulators import Rows
from gala_worker.model import ActorCritic
from gala_worker.model.divergence import DivergenceFilter
from gala_worker.rollout.actors import to_device


class Observer:
    """Holds observations back until `update`, so that learning can use the statistics that acting did."""

    def __init__(self, policy: ActorCritic, num_rows: int) -> None:
        assert policy.normalisation is not None
        self._policy, self._statistics = policy, policy.normalisation
        self._divergence, self._episodes = DivergenceFilter(), np.arange(num_rows)
        self._held: tuple[Tensor, npt.NDArray[np.intp]] | None = None
        """The vectors [N, D] that the statistics have yet to get, and the numbers of their episodes [N]."""

    def hold_step(self, observations: Any, rows: Rows, step: Transition) -> None:
        """Take the observations [K, ...] after one step of some rows."""
        self._episodes[rows] += step.starts
        self._hold(observations, self._episodes[rows], step.terminated <= step.starts)

    def hold_segment(self, observations: Any, starts: Flags, terminated: Flags, present: Flags) -> None:
        """Take the observations [S, B, ...] after S steps, as far as those are `present` [S, B]."""
        episodes = self._episodes + (starts & present).cumsum(0)
        rows = observations.reshape(-1, *observations.shape[2:])
        self._hold(rows, episodes.ravel(), (present & (terminated <= starts)).ravel())
        self._episodes = episodes[-1]

    def _hold(self, observations: Any, episodes: npt.NDArray[np.intp], counts: Flags) -> None:
        vectors = self._policy.extract_vector(torch.as_tensor(observations))
        assert vectors is not None
        self._held = vectors[to_device(np.flatnonzero(counts), vectors.device)], episodes[counts]

    def update(self) -> None:
        """Add the held observations, if any, to the statistics."""
        if self._held is not None:
            self._statistics.update(self._held[0], self._divergence.select(*self._held, self._statistics.moments))
            self._held = None
