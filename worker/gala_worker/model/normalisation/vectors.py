"""Running normalisation of vector observations."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from gala_worker.model.normalisation.observation_survey import MAX_MAGNITUDE, ObservationSurvey

CLIP = 10.0
EPSILON = 1e-8
MIN_EPSILON = 1e-24
"""That of an entry with a mean of 0, if it is relative. A simulator's rounding errors stay near 0."""
MISSING = -3.0
"""The normalised value of NaN: unlike most readings, and small enough not to saturate the first layer."""


class Moments(NamedTuple):
    """Count, mean and population variance of a set of observations, all float32.

    Shapes: weight [], the count; mean [D]; variance [D].
    """

    weight: Tensor
    mean: Tensor
    variance: Tensor

    def is_valid(self) -> bool:
        """Return whether observations that `RunningNormalisation` accepts can have these moments."""
        is_integer = self.weight == self.weight.floor()
        bounded = (self.mean.abs() < MAX_MAGNITUDE) & (self.variance >= 0) & (self.variance <= MAX_MAGNITUDE**2)
        return bool((self.weight >= 0) & is_integer & bounded.all())


def merge_moments(one: Moments, other: Moments) -> Moments:
    """Return the moments of the union of two sets.

    Uses Chan's formula, which is stable in float32, unlike sums of squares. An empty set's mean and variance are
    ignored; if both are empty, the result is `one`.
    """
    return Moments(*_merge(*one, *other))


def _merge(*moments: Any) -> tuple[Any, Any, Any]:
    """Compute `merge_moments` from the fields of both sets, as tensors or as NumPy arrays."""
    weight, mean, variance, other_weight, other_mean, other_variance = moments
    total = weight + other_weight
    share = other_weight / (total + (total == 0))
    delta = other_mean - mean
    variance = variance * (1.0 - share) + other_variance * share + delta * delta * (share * (1.0 - share))
    return total, mean + delta * share, variance


class RunningNormalisation(nn.Module):
    """Scales observations to mean 0 and variance 1 using running statistics, and clips them to [-10, 10].

    A value that is not finite or not below `MAX_MAGNITUDE` is a missing reading. It stays out of its entry's
    statistics, and becomes -10 or 10 by its sign, or `MISSING` if it is NaN.

    The statistics are float32 buffers and so part of the flat vector: neighbours average them like parameters, and
    checkpoints and the final model include them. They must only be changed in place.
    """

    mean: Tensor
    variance: Tensor
    count: Tensor

    _is_relative = False  # pickles of 0.6.0 lack it

    def __init__(self, num_features: int, *, is_relative: bool = False) -> None:
        """If it `is_relative`, `EPSILON` shrinks with the square of a mean below 1, so that no unit is too large."""
        super().__init__()
        self._is_relative = is_relative
        self.register_buffer("mean", torch.zeros(num_features))
        self.register_buffer("variance", torch.ones(num_features))
        self.register_buffer("count", torch.zeros(()))
        self._recent: Moments | None = None
        self._unread: Tensor | None = None
        """bool [D], the entries that have never had a reading; None before the first update."""
        self.survey = ObservationSurvey(is_relative=is_relative)

    def forward(self, observations: Tensor) -> Tensor:
        """Normalise observations [B, D] of any numeric dtype to float32 [B, D]."""
        epsilon = (EPSILON * self.mean.square()).clamp(MIN_EPSILON, EPSILON) if self._is_relative else EPSILON
        scale = torch.rsqrt(self.variance + epsilon)
        normalised = ((observations - self.mean) * scale).clamp_(-CLIP, CLIP)
        return normalised.masked_fill_(normalised.isnan(), MISSING)

    @torch.no_grad()
    def update(self, observations: Tensor, valid: Tensor | None = None) -> None:
        """Add a batch [N, D] to the statistics, or only its rows where `valid` (bool [N]) is true.

        Raises:
            SimulatorError: see `ObservationSurvey`.
        """
        self.survey.add(observations, valid)
        if self._unread is None:
            self._unread = (self.mean == 0) & (self.variance == 1)
        batch = observations.to(torch.float32)
        if batch.device.type == "cpu" and not self._unread.numpy().any():
            rows = batch.detach().numpy() if valid is None else batch.detach().numpy()[valid.numpy()]
            if (np.abs(rows) < MAX_MAGNITUDE).all():
                self._update_in_numpy(rows.astype(np.float64))
                return
        # Masked sums, because selecting the readings would make the host wait for a GPU.
        usable = batch.abs() < MAX_MAGNITUDE  # false for NaN
        if valid is not None:
            usable &= valid.unsqueeze(-1)
        batch, readings = batch.to(torch.float64), usable.sum(0)
        mean = torch.where(usable, batch, 0.0).sum(0) / readings
        variance = torch.where(usable, batch - mean, 0.0).square().sum(0) / readings
        # All entries share one count. One without readings therefore contributes the statistics that it has, and an
        # entry's first readings replace its initial statistics, whatever weight those have gathered.
        is_read = readings > 0
        moments = Moments(
            usable.any(1).sum(dtype=torch.float32),
            torch.where(is_read, mean.to(torch.float32), self.mean),
            torch.where(is_read, variance.to(torch.float32), self.variance),
        )
        is_first, self._unread = self._unread & is_read, self._unread & ~is_read
        for known in (self.moments,) if self._recent is None else (self.moments, self._recent):
            merged = merge_moments(known, moments)
            known.weight.copy_(merged.weight)
            known.mean.copy_(torch.where(is_first, moments.mean, merged.mean))
            known.variance.copy_(torch.where(is_first, moments.variance, merged.variance))

    def _update_in_numpy(self, rows: npt.NDArray[np.float64]) -> None:
        """Add rows [N, D] of readings. On a CPU, torch's forty operations would cost a tenth of a short rollout."""
        if not len(rows):
            return
        mean = np.add.reduce(rows) / len(rows)
        seen = float(len(rows)), mean, np.add.reduce(np.square(rows - mean)) / len(rows)
        for moments in (self.moments,) if self._recent is None else (self.moments, self._recent):
            views = [each.numpy() for each in moments]
            for view, value in zip(views, _merge(float(views[0]), *views[1:], *seen), strict=True):
                view[...] = value

    @torch.no_grad()
    def merge(self, seen: Moments) -> None:
        """Add the moments of further observations, such as another rank's, to the statistics."""
        self.set_moments(merge_moments(self.moments, seen))

    @torch.no_grad()
    def set_moments(self, moments: Moments) -> None:
        """Overwrite the statistics in place."""
        for statistic, value in zip(self.moments, moments, strict=True):
            statistic.copy_(value)

    def track_recent(self) -> None:
        """Start accumulating the observations passed to `update` separately, for `pop_recent`."""
        self._recent = Moments(*map(torch.zeros_like, self.moments))

    def pop_recent(self) -> Moments:
        """Return the moments of the observations since the last call; the weight is 0 if there were none."""
        assert self._recent is not None
        recent = self._recent
        self.track_recent()
        return recent

    @property
    def moments(self) -> Moments:
        """The statistics as views, not copies."""
        return Moments(self.count, self.mean, self.variance)
