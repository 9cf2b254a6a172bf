"""Running normalisation of vector observations."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from gala_worker.model.normalisation.observation_survey import MAX_MAGNITUDE, MAX_READING, ObservationSurvey
from gala_worker.old_pickles import Migrated

CLIP = 10.0
EPSILON = 1e-8
MIN_EPSILON = 1e-24
"""That of an entry with a mean of 0, if it is relative. A simulator's rounding errors stay near 0."""
MISSING = -3.0
"""The normalised value of NaN: unlike most readings, and small enough not to saturate the first layer."""
MAX_PLAIN_VARIANCE = 2.0**100
"""V, about 1e30. A larger variance v might overflow float32, and is stored as V (1 + ln(v / V))."""
READING_FACTOR = 1000.0
"""A value below this many times its entry's root mean square is a reading, however large."""


def encode_variance(variance: Any) -> Any:
    """Return the stored form of a float64 tensor or array of variances; see `MAX_PLAIN_VARIANCE`."""
    log = torch.log if isinstance(variance, Tensor) else np.log
    return variance.clip(max=MAX_PLAIN_VARIANCE) * (1 + log((variance / MAX_PLAIN_VARIANCE).clip(min=1.0)))


def decode_variance(stored: Any) -> Any:
    """Return the float64 variances for a tensor or an array in the stored form."""
    stored = stored.double() if isinstance(stored, Tensor) else stored.astype(np.float64)
    return stored.clip(max=MAX_PLAIN_VARIANCE) * compute_growth(stored, 1.0)


def compute_growth(stored: Any, power: float) -> Any:
    """Return (variance / `MAX_PLAIN_VARIANCE`) ^ `power` for a stored variance above that bound, and otherwise 1."""
    exp = torch.exp if isinstance(stored, Tensor) else np.exp
    return exp(power * (stored / MAX_PLAIN_VARIANCE - 1).clip(min=0.0))


class Moments(NamedTuple):
    """Count, mean and population variance of a set of observations, all float32.

    Shapes: weight [], the count; mean [D]; variance [D], as `encode_variance` stores it.
    """

    weight: Tensor
    mean: Tensor
    variance: Tensor

    def is_valid(self) -> bool:
        """Return whether observations that `RunningNormalisation` accepts can have these moments."""
        is_integer = self.weight == self.weight.floor()
        variance = decode_variance(self.variance)
        bounded = (self.mean.abs() < MAX_READING) & (variance >= 0) & (variance <= MAX_READING**2)
        return bool((self.weight >= 0) & is_integer & bounded.all())


def merge_moments(one: Moments, other: Moments) -> Moments:
    """Return the moments of the union of two sets.

    Uses Chan's formula, which does not cancel, unlike sums of squares. An empty set's mean and variance are
    ignored; if both are empty, the result is `one`.
    """
    wide = [(each.weight.double(), each.mean.double(), decode_variance(each.variance)) for each in (one, other)]
    weight, mean, variance = _merge(*wide[0], *wide[1])
    return Moments(weight.float(), mean.float(), encode_variance(variance).float())


def _merge(*moments: Any) -> tuple[Any, Any, Any]:
    """Merge the counts, means and plain variances of two sets, as tensors or as NumPy arrays."""
    weight, mean, variance, other_weight, other_mean, other_variance = moments
    total = weight + other_weight
    share = other_weight / (total + (total == 0))
    delta = other_mean - mean
    variance = variance * (1.0 - share) + other_variance * share + delta * delta * (share * (1.0 - share))
    return total, mean + delta * share, variance


class RunningNormalisation(Migrated, nn.Module):
    """Scales observations to mean 0 and variance 1 using running statistics, and clips them to [-10, 10].

    A value that is not finite, or is `MAX_MAGNITUDE` or more in an entry of a smaller usual size, is a missing reading.
    It stays out of its entry's statistics, and becomes -10 or 10 by its sign, or `MISSING` if it is NaN.

    The statistics are float32 buffers and so part of the flat vector: neighbours average them like parameters, and
    checkpoints and the final model include them. They must only be changed in place.
    """

    mean: Tensor
    variance: Tensor
    count: Tensor

    _huge: Tensor | None = None
    """[3, D], the count, the least and the largest size of this process's values from `MAX_MAGNITUDE` on."""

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
        scale = torch.rsqrt(self.variance.clamp(max=MAX_PLAIN_VARIANCE) + epsilon) * compute_growth(self.variance, -0.5)
        normalised: Tensor = ((observations - self.mean) * scale).clamp_(-CLIP, CLIP)
        return normalised.masked_fill_(normalised.isnan(), MISSING)

    @torch.no_grad()
    def update(self, observations: Tensor, valid: Tensor | None = None) -> None:
        """Add a batch [N, D] to the statistics, or only its rows where `valid` (bool [N]) is true.

        Raises:
            SimulatorError: see `ObservationSurvey`.
        """
        if self._unread is None:
            self._unread = (self.mean == 0) & (self.variance == 1)
        batch = observations.to(torch.float32)
        if batch.device.type == "cpu" and not self._unread.numpy().any():
            rows = batch.detach().numpy() if valid is None else batch.detach().numpy()[valid.numpy()]
            is_plain = self._huge is None and np.abs(self.mean.numpy()).max() < MAX_MAGNITUDE
            if is_plain and self.variance.numpy().max() <= MAX_PLAIN_VARIANCE and (np.abs(rows) < MAX_MAGNITUDE).all():
                self.survey.add(observations, valid)
                self._update_in_numpy(rows.astype(np.float64))
                return
        # Masked sums, because selecting the readings would make the host wait for a GPU.
        sizes = batch.abs() if valid is None else torch.where(valid.unsqueeze(-1), batch.abs(), torch.nan)
        limits = self._find_limits(sizes)
        self.survey.add(observations, valid, limits)
        usable = sizes < limits  # false for NaN
        batch, readings = batch.to(torch.float64), usable.sum(0)
        mean = torch.where(usable, batch, 0.0).sum(0) / readings
        variance = torch.where(usable, batch - mean, 0.0).square().sum(0) / readings
        # All entries share one count. One without readings therefore contributes the statistics that it has, and an
        # entry's first readings replace its initial statistics, whatever weight those have gathered.
        is_read = readings > 0
        moments = Moments(
            usable.any(1).sum(dtype=torch.float32),
            torch.where(is_read, mean.to(torch.float32), self.mean),
            torch.where(is_read, encode_variance(variance).to(torch.float32), self.variance),
        )
        is_first, self._unread = self._unread & is_read, self._unread & ~is_read
        for known in (self.moments,) if self._recent is None else (self.moments, self._recent):
            merged = merge_moments(known, moments)
            known.weight.copy_(merged.weight)
            known.mean.copy_(torch.where(is_first, moments.mean, merged.mean))
            known.variance.copy_(torch.where(is_first, moments.variance, merged.variance))

    def _find_limits(self, sizes: Tensor) -> Tensor:
        """Count the huge values among `sizes` [N, D], and return the sizes [D] from which a value is no reading.

        An entry's usual size is huge if such values vary, unlike one that stands for "no reading", and if they are most
        of its values or all others are 0.
        """
        size = (self.mean.double().square() + decode_variance(self.variance)).sqrt()
        limits: Tensor = (READING_FACTOR * size).clamp(MAX_MAGNITUDE, MAX_READING).float()
        is_huge = (sizes >= MAX_MAGNITUDE) & (sizes < MAX_READING)
        if not len(sizes) or (self._huge is None and sizes.device.type == "cpu" and not is_huge.any()):
            return limits
        if self._huge is None:
            self._huge = torch.stack([torch.full_like(limits, each) for each in (0.0, MAX_READING, 0.0)])
        count, least, largest = self._huge
        count = count + is_huge.sum(0)
        least = least.minimum(torch.where(is_huge, sizes, MAX_READING).amin(0))
        largest = largest.maximum(torch.where(is_huge, sizes, 0.0).amax(0))
        self._huge = torch.stack((count, least, largest))
        is_usual = (least < largest) & ((2 * count > self.count + len(sizes)) | (size == 0))
        return torch.where(is_usual & (READING_FACTOR * size < least), MAX_READING, limits)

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
