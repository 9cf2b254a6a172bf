"""The observations on which a policy does not correct its controller: all of them, or those with an unknown fault.

A missing reading is known by its entry, its position in that entry as rows hold it, and its kind. A lidar whose beams
were infinite in the training is thus corrected as ever, until one of them is NaN.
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
from gala_worker.model.normalisation.observation_survey import MAX_MAGNITUDE, MAX_READING

Readings = Mapping[str, Mapping[str, Sequence[int]]]
"""By entry and by kind, the positions of missing readings. Every entry that the actor sees is a key."""

KINDS: Final[Mapping[str, Callable[[Any], Any]]] = {
    "NaN": lambda values: values != values,
    "inf": lambda values: values >= MAX_READING,
    "-inf": lambda values: values <= -MAX_READING,
    "huge": lambda values: (abs(values) >= MAX_MAGNITUDE) & (abs(values) < MAX_READING),
}
"""The tests for arrays and tensors."""
UNRECORDED: Final = (
    "the model does not record which readings its training has seen missing, so its correction acts on any; train it "
    "again, or use the controller alone while a sensor is dead"
)


def find_missing(space: Any, rows: npt.NDArray[Any]) -> Iterator[tuple[str, str, Flags]]:
    """Yield the entry, the kind and the flags [B, N] of the missing readings in rows [B, ...] of an `EntrySpace`."""
    for name, entry in space.entries.items():
        if entry.space.dtype.kind == "f":
            values = np.ascontiguousarray(rows[:, space.slices[name]]).view(entry.space.dtype)
            if not float(np.abs(values).max(initial=0)) < MAX_MAGNITUDE:
                found = ((name, kind, test(values.astype(np.float64))) for kind, test in KINDS.items())
                yield from (each for each in found if each[2].any())


@dataclass(frozen=True)
class Guard:
    """Where it blocks an observation, the correction is 0 and a memory starts anew."""

    seen: Readings | None = None
    """None if the training has not recorded them. No reading is blocked then."""
    blocks_all: bool = False
    """Whether the model is the controller itself."""

    def find_blocked(self, space: Any, rows: npt.NDArray[Any]) -> Flags:
        """Return the flags [B] for the simulators' rows [B, ...]."""
        blocked = np.full(len(rows), self.blocks_all)
        for name, kind, flags in find_missing(space, rows):
            blocked |= (flags & self._find_unseen(name, kind, flags.shape[1])).any(1)
        return blocked

    def trace_blocked(self, entries: Mapping[str, Tensor]) -> Tensor:
        """Do the same in an exported graph, for each entry [B, ...] in the form of the rows."""
        tests = []
        for name, batch in entries.items():
            values = batch.reshape(batch.shape[0], -1).to(torch.float32)
            for kind, test in KINDS.items():
                unseen = self._find_unseen(name, kind, values.shape[1]) & batch.is_floating_point()
                tests += [(test(values) & torch.tensor(unseen)).any(1)] if unseen.any() else []
        return functools.reduce(operator.or_, tests, torch.full((values.shape[0],), self.blocks_all))

    def _find_unseen(self, name: str, kind: str, size: int) -> Flags:
        if self.seen is None or name not in self.seen:
            return np.zeros(size, np.bool_)
        return np.isin(np.arange(size), self.seen[name].get(kind, ()), invert=True)
