"""The observations on which a policy does not correct its controller: all of them, or those that it does not know.

A missing reading is known by its entry, its position in that entry as rows hold it, and its kind. A lidar whose beams
were infinite in the training is thus corrected as ever, until one of them is NaN.

Any other reading is known if it is within `FAR` widths of its range in the training. It must also be within its
declared bounds, unless the training went beyond them.
"""

from __future__ import annotations

import functools
import operator
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from gala_worker.environments.base import Flags
from gala_worker.environments.spaces.packing import Entry
from gala_worker.model.normalisation.observation_survey import MAX_MAGNITUDE, MAX_READING
from gala_worker.model.normalisation.vectors import decode_variance

Readings = Mapping[str, Mapping[str, Sequence[int]]]
"""By entry and by kind, the positions of missing readings. Every entry that the actor sees is a key."""

KINDS: Final[Mapping[str, Callable[[Any], Any]]] = {
    "NaN": lambda values: values != values,
    "inf": lambda values: values >= MAX_READING,
    "-inf": lambda values: values <= -MAX_READING,
    "huge": lambda values: (abs(values) >= MAX_MAGNITUDE) & (abs(values) < MAX_READING),
}
"""The tests for arrays and tensors."""
FAR: Final = 2.0
ROUNDING: Final = 1e-5
MAX_RANGES: Final = 256
"""A larger entry, such as an image, has one range for all its numbers."""
DEVIATIONS: Final = 3.0
"""Without a record, a range extends this many standard deviations from the training's mean."""


def _list_values(space: Any, rows: npt.NDArray[Any]) -> Iterator[tuple[str, npt.NDArray[Any]]]:
    """Yield the name and the values [B, N] of each entry of floats in rows [B, ...] of an `EntrySpace`."""
    for name, entry in space.entries.items():
        if entry.space.dtype.kind == "f":
            yield name, np.ascontiguousarray(rows[:, space.slices[name]]).view(entry.space.dtype)


def find_missing(space: Any, rows: npt.NDArray[Any]) -> Iterator[tuple[str, str, Flags]]:
    """Yield the entry, the kind and the flags [B, N] of the missing readings in those rows."""
    for name, values in _list_values(space, rows):
        if not float(np.abs(values).max(initial=0)) < MAX_MAGNITUDE:
            found = ((name, kind, test(values.astype(np.float64))) for kind, test in KINDS.items())
            yield from (each for each in found if each[2].any())


def find_ranges(space: Any, rows: npt.NDArray[Any]) -> Iterator[tuple[str, npt.NDArray[np.float64]]]:
    """Yield each entry's highest negated reading and highest reading [2, N or 1]; NaN where there is none."""
    for name, values in _list_values(space, rows) if len(rows) else ():
        values = values.reshape(-1, values.shape[1] if values.shape[1] <= MAX_RANGES else 1).astype(np.float64)
        values[abs(values) >= MAX_MAGNITUDE] = np.nan
        yield name, np.fmax.reduce([-values, values], 1)


def estimate_ranges(policy: Any) -> dict[str, Any]:
    """Return `Guard.ranges` from a policy's statistics of its observations, if it has such."""
    if policy.normalisation is None or policy.encoders is not None:
        return {}
    _, mean, variance = policy.normalisation.moments
    sides = mean.cpu().numpy() + DEVIATIONS * np.sqrt(decode_variance(variance.cpu().numpy()).clip(0)) * [[-1], [1]]
    sizes = policy.vector_sizes
    return dict(zip(sizes, np.split(sides, np.cumsum([*sizes.values()]), 1), strict=False))


@dataclass(frozen=True)
class Guard:
    """Where it blocks an observation, the correction is 0 and a memory starts anew."""

    seen: Readings | None = None
    """None if the training has not recorded them. Every missing reading is blocked then."""
    blocks_all: bool = False
    """Whether the model is the controller itself."""
    ranges: Mapping[str, Any] | None = None
    """By entry, the lows and the highs of the training's readings, if it has recorded them."""

    def find_blocked(self, space: Any, rows: npt.NDArray[Any]) -> Flags:
        """Return the flags [B] for the simulators' rows [B, ...]."""
        blocked = np.full(len(rows), self.blocks_all)
        for name, kind, flags in find_missing(space, rows):
            blocked |= (flags & self._find_unseen(name, kind, flags.shape[1])).any(1)
        for name, values in _list_values(space, rows):
            low, high = self._find_bounds(name, space.entries[name])
            blocked |= (((values < low) | (values > high)) & (abs(values) < np.float32(MAX_MAGNITUDE))).any(1)
        return blocked

    def trace_blocked(self, batches: Mapping[str, Tensor], entries: Mapping[str, Entry]) -> Tensor:
        """Do the same in an exported graph, for each entry's batch [B, ...] in the form of the rows."""
        tests = []
        for name, batch in batches.items():
            values = batch.reshape(batch.shape[0], -1).to(torch.float32)
            if batch.is_floating_point():
                low, high = map(torch.tensor, self._find_bounds(name, entries[name]))
                tests.append((((values < low) | (values > high)) & (abs(values) < MAX_MAGNITUDE)).any(1))
            for kind, test in KINDS.items():
                unseen = self._find_unseen(name, kind, values.shape[1]) & batch.is_floating_point()
                tests += [(test(values) & torch.tensor(unseen)).any(1)] if unseen.any() else []
        return functools.reduce(operator.or_, tests, torch.full((values.shape[0],), self.blocks_all))

    @functools.cached_property
    def _bounds(self) -> dict[str, Any]:
        return {}

    def _find_bounds(self, name: str, entry: Entry) -> Any:
        """Return the lowest and the highest known readings [2, N or 1] of an entry."""
        if name not in self._bounds:
            declared = np.array([-entry.space.low.ravel(), entry.space.high.ravel()], np.float64)
            seen = np.array((self.ranges or {}).get(name, [[None], [None]]), np.float64) * [[-1], [1]]
            declared = np.where((seen > declared) | (name not in (self.seen or [name])), np.inf, declared)
            most = np.fmin(declared, seen + FAR * seen.sum(0))
            with np.errstate(over="ignore"):
                self._bounds[name] = ((most + ROUNDING * abs(most)) * [[-1], [1]]).astype(np.float32)
        return self._bounds[name]

    def _find_unseen(self, name: str, kind: str, size: int) -> Flags:
        if self.seen is None or name not in self.seen:
            return np.full(size, self.seen is None)
        return np.isin(np.arange(size), self.seen[name].get(kind, ()), invert=True)
