"""A one-time look at a learner's first vector observations, for entries that normalisation cannot bring to scale."""

from __future__ import annotations

from typing import Final

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from gala.errors import SimulatorError
from gala.processes.restarts import REFUSAL
from gala_worker.old_pickles import Migrated
from gala_worker.system.notices import notify

ROWS: Final = 2048
"""The size of the sample."""
MAX_ROWS_PER_BATCH: Final = 256
"""Spreads the sample over time when there are many simulators."""
MAX_MAGNITUDE: Final = 1e15
"""A value of this size or more is no reading, unless that is its entry's usual size."""
MAX_READING: Final = 1e30
"""The same for any entry: a sum of such values might overflow float32."""
MIN_DEVIATION: Final = 1e-5
"""`normalisation.EPSILON` leaves an entry with this standard deviation at a tenth of its due size."""
NOISE: Final = 1e-13
"""Beside other entries, a smaller standard deviation is taken for a simulator's rounding errors."""
MIN_SHARE: Final = 1e-3
"""Differences are lost if they are smaller than this share of the distance to a value that stands for "no reading"."""
MAX_LISTED: Final = 8


class ObservationSurvey(Migrated):
    """Collects a sample, and then warns of such entries by position, or refuses the environment."""

    def __init__(self, *, is_relative: bool = False) -> None:
        """`is_relative` is that of the normalisation."""
        self._is_relative = is_relative
        self.is_sole_input = False
        """Whether the policy sees nothing else, such as images. Only then can the environment be refused."""
        self._batches: list[tuple[Tensor, Tensor]] = []
        self._missing = ROWS

    def add(self, observations: Tensor, valid: Tensor | None = None, limits: Tensor | None = None) -> None:
        """Add observations [N, D], or their rows where `valid` (bool [N]) is true, unless the sample is complete.

        `limits` [D] are the sizes from which a value is no reading, by default `MAX_MAGNITUDE`.

        Raises:
            SimulatorError: every entry that varies is lost.
        """
        if self._missing <= 0 or not len(observations):
            return
        rows = observations.detach()[-MAX_ROWS_PER_BATCH:].clone()
        self._batches.append(
            (rows, rows.new_ones(len(rows), dtype=torch.bool) if valid is None else valid[-len(rows) :].clone())
        )
        self._missing -= len(rows)
        if self._missing <= 0:  # only now, because the host waits for a GPU
            sample, is_valid = (torch.cat(parts).cpu() for parts in zip(*self._batches, strict=True))
            self._batches.clear()
            sizes = [MAX_MAGNITUDE] * sample.shape[1] if limits is None else limits.tolist()
            self._report(sample[is_valid].double().numpy(), sizes)

    def _report(self, sample: npt.NDArray[np.float64], limits: list[float]) -> None:
        if len(missing := np.flatnonzero(np.isnan(sample).any(0))):
            notify(
                f"{_name(missing.tolist())} was NaN; the policy sees a fixed value in place of such a missing reading",
                source=__name__,
            )
        varying = [index for index in range(sample.shape[1]) if len(np.unique(sample[:, index])) > 1]
        losses = {index: _describe_loss(sample[:, index], limits[index], self._is_relative) for index in varying}
        lost = {index: loss for index, loss in losses.items() if loss}
        if self.is_sole_input and lost and len(lost) == len(varying):
            first = next(iter(lost))
            raise SimulatorError(f"spec.environment: nothing can be learned: {_name([first])} {lost[first]}{REFUSAL}")
        noticeable = [index for index in lost if not np.abs(sample[:, index]).max() < NOISE]
        if noticeable:
            others = f"; see also {_name(noticeable[1:])}" if noticeable[1:] else ""
            notify(
                f"the policy cannot use {_name(noticeable[:1])}, which {lost[noticeable[0]]}{others}", source=__name__
            )


def _describe_loss(values: npt.NDArray[np.float64], limit: float, is_relative: bool) -> str:
    """Return why differences between one entry's `values` [N] do not reach the network, with a remedy; else ""."""
    finite = values[np.isfinite(values)]
    if len(np.unique(np.abs(finite[np.abs(finite) >= limit]))) > 1:
        return (
            f"reaches {np.abs(finite).max():.3g}, and from {limit:.3g} on a value counts as no reading; return it"
            " in a larger unit"
        )
    readings = finite[np.abs(finite) < limit]
    if len(np.unique(readings)) < 2:
        return ""
    least = np.clip(MIN_DEVIATION * abs(readings.mean()), NOISE, MIN_DEVIATION) if is_relative else MIN_DEVIATION
    if (deviation := readings.std()) < least:
        return f"has a standard deviation of {deviation:.2g}, below {least:.2g}; return it in a smaller unit"
    if deviation < np.spacing(np.abs(readings.mean()).astype(np.float32)):
        return f"varies by {deviation:.2g} around {readings.mean():.6g}, which float32 cannot hold; subtract the offset"
    extreme = readings[np.abs(readings).argmax()]
    others = readings[readings != extreme]
    if len(readings) - len(others) > 1 and MIN_DEVIATION < others.std() < MIN_SHARE * deviation:
        return f"is often {extreme:g}, which hides its other values; return inf or NaN for a missing reading"
    return ""


def _name(indices: list[int]) -> str:
    listed = ", ".join(map(str, indices[:MAX_LISTED])) + (", ..." if indices[MAX_LISTED:] else "")
    return f"entry {listed} of the flattened observation"
