"""Feeds a policy's observation statistics, without terminal observations and those of diverged episodes."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from gala_worker.environments.base import Flags, Transition
from gala_worker.environments.pool.simulators import Rows
from gala_worker.model import PolicyNetwork
from gala_worker.model.divergence import DivergenceFilter
from gala_worker.system.hardware.transfer import upload


class Observer:
    """Holds observations back until `update`, so that learning can use the statistics that acting did."""

    def __init__(self, policy: PolicyNetwork, num_rows: int) -> None:
        assert policy.normalisation is not None
        self._policy, self._statistics = policy, policy.normalisation
        self._divergence, self._episodes = DivergenceFilter(), np.arange(num_rows)
        self._held: list[tuple[Tensor, npt.NDArray[np.intp]]] = []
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
        kept = (
            vectors.clone()
            if np.count_nonzero(counts) == len(counts)
            else vectors[upload(np.flatnonzero(counts), vectors.device)]
        )
        self._held.append((kept, episodes[counts]))

    def update(self) -> None:
        """Add the held observations, if any, to the statistics."""
        if not (held := self._held):
            return
        self._held, (vectors, episodes) = [], held[0]
        if len(held) > 1:
            vectors, episodes = torch.cat([each[0] for each in held]), np.concatenate([each[1] for each in held])
        self._statistics.update(vectors, self._divergence.select(vectors, episodes, self._statistics.moments))
