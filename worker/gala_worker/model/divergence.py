"""Keeps the observations of a diverged episode out of the statistics, whose variance would hide all sound ones.

Episodes are dealt into `GROUPS` groups in turn. For each entry x, with c its first value,

    a group's peak = the largest |x - c| in its episodes
    limit          = FACTOR x the largest peak without the top quarter of the groups, and at least without the top one

A row with |x - c| > limit > 0 is left out. If a gauge stays within 1 of c, an episode's readings of 25 to 1e7 are. A
new range that the policy has learned to reach counts once five episodes have been in it, however rare they are.

A lone simulator's first episode has no other to be compared with. After n rows,

    limit = FACTOR x GROWTH x its peak after n / 4 to n / 2 rows, or the stored standard deviation if larger
"""

from __future__ import annotations

from typing import Any, Final

import numpy.typing as npt
import torch
from torch import Tensor

from gala_worker.model.normalisation.observation_survey import MAX_MAGNITUDE
from gala_worker.model.normalisation.vectors import Moments
from gala_worker.model.policy import PolicyNetwork
from gala_worker.system.hardware.transfer import upload

GROUPS: Final = 16
FACTOR: Final = 5.0
GROWTH: Final = 4.0
"""It lets an entry grow with the square of the time."""
FEW_ROWS: Final = 8
"""Among n fewer rows a sound one is often that far out by chance, so the factor is (FEW_ROWS / n)^3 times larger."""
FORGOTTEN_AFTER: Final = 64
WILD_FACTOR: Final = 1e4
"""Whenever the episodes' numbers have risen by `FORGOTTEN_AFTER`, peaks of over this many times the usual one are
forgotten, so that rare divergences never add up. Lower ones may be those of a rare load."""


class DivergenceFilter:
    """Judges one stream of observations."""

    def __init__(self) -> None:
        self._state: tuple[Tensor, Tensor, Tensor] | None = None
        """c [D], the peaks [`GROUPS`, D], and those [2, D] of a lone episode when its rows last doubled."""
        self._groups, self._period, self._rows, self._doubled_at = set[int](), 0, 0, 0

    def observe(
        self, policy: PolicyNetwork, observations: Tensor, episodes: npt.NDArray[Any], valid: Tensor | None = None
    ) -> None:
        """Do what `PolicyNetwork.observe` does, with the sound rows."""
        if policy.normalisation is not None and (vectors := policy.extract_vector(observations)) is not None:
            is_sound = self.select(vectors, episodes)
            policy.normalisation.update(vectors, is_sound if valid is None else is_sound & valid)

    @torch.no_grad()
    def select(self, vectors: Tensor, episodes: npt.NDArray[Any], known: Moments | None = None) -> Tensor:
        """Return the mask [N] of the sound rows among `vectors` [N, D]. A simulator's `episodes` [N] count upwards."""
        if not len(vectors):
            return vectors.new_ones(0, dtype=torch.bool)
        vectors, groups = vectors.float(), episodes % GROUPS
        if self._state is None:
            first = vectors.nan_to_num(0.0, 0.0, 0.0).sort(0).values[len(vectors) // 2]
            self._state = first.clone(), vectors.new_zeros(GROUPS, len(first)), vectors.new_zeros(2, len(first))
            if len(vectors) == 1 and known is not None and known.weight > 0:  # a lone simulator resumes
                self._state[0][:], self._state[2][:], self._rows = known.mean, known.variance.sqrt(), FEW_ROWS
        first, peaks, earlier = self._state
        distances = (vectors - first).abs_()
        distances = torch.where(distances < MAX_MAGNITUDE, distances, 0.0)  # the others are missing readings
        peaks.scatter_reduce_(0, upload(groups, vectors.device).unsqueeze(1).expand_as(distances), distances, "amax")
        if len(self._groups) < GROUPS:
            self._groups.update(groups.tolist())
        usual = peaks.topk(1 + max(1, len(self._groups) // 4), dim=0).values[-1]
        if (period := int(episodes.max()) // FORGOTTEN_AFTER) > self._period:
            self._period = period
            peaks.copy_(torch.where(peaks > WILD_FACTOR * usual, usual, peaks))
        self._rows += len(vectors)
        if len(self._groups) == 1:
            usual = GROWTH * earlier[0]
            if self._rows >= 2 * self._doubled_at:
                earlier[0], self._doubled_at = earlier[1], self._rows
                earlier[1].clamp_(min=peaks.amax(0))
        factor = FACTOR * max(1.0, FEW_ROWS / self._rows) ** 3
        return ((distances <= factor * usual) | (usual == 0)).all(1)
