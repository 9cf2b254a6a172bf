"""The observations, actions and declared `info` values of running episodes, in bounded memory."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import reduce
from itertools import islice
from operator import getitem
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
from gymnasium import spaces

from gala.formats.traces import MAX_SERIES
from gala.spec import Environment
from gala_worker.environments.base import Flags
from gala_worker.environments.infos import InfoTally
from gala_worker.environments.spaces.tensors import to_host

Values = npt.NDArray[np.float64]


class Trace(NamedTuple):
    """Some steps of one episode; see `gala.formats.traces`."""

    steps: list[int]
    names: list[tuple[str, str]]
    """The group and the name of each series."""
    values: Values
    """[steps, series]"""
    travel: Mapping[str, float] = {}
    """By action, the sum of the sizes of its changes over all steps."""


class Recorder:
    """Keeps evenly spaced steps of B episodes, their last steps, and those of the extremes of each `info` value."""

    def __init__(self, observations: Any, actions: Any, environment: Environment, num: int, points: int) -> None:
        """Take the spaces of one simulator. Once an even number of `points` is reached, every second is dropped."""
        self._num, self._points = num, points
        groups = {"observations": observations, "actions": actions}
        self._numbers = {name: [*islice(_list_numbers(space), MAX_SERIES)] for name, space in groups.items()}
        self._tally = InfoTally(num, environment)
        self._info_names = [*self._tally.read_step({})][:MAX_SERIES]
        self._series: dict[tuple[str, str], Values] = {}
        self._kept = np.empty((0, 0, 0))
        """[B, places, 1 + series]: the step's number and its values. The places are the points, the last, the peaks."""
        self._peaks = np.full((num, 2 * len(self._info_names)), -np.inf)
        self._travel = {name: np.zeros(num) for name, _, _ in self._numbers["actions"]}
        self._steps, self._strides = np.zeros(num, np.int64), np.ones(num, np.int64)

    def begin_step(self, observations: Any, actions: Any) -> None:
        """Copy a step's observations and actions [B, ...], which the simulator may then overwrite."""
        for (group, numbers), batch in zip(self._numbers.items(), (observations, actions), strict=True):
            for name, path, index in numbers:
                self._series[group, name] = values = np.full(self._num, np.nan)
                with suppress(LookupError, TypeError, ValueError):  # a drawing must not cost an episode
                    values[:] = np.reshape(to_host(reduce(getitem, path, batch)), (self._num, -1))[:, index]

    def end_step(self, infos: Any, valid: Flags, restarted: Flags | None = None) -> None:
        """Add the step of the simulators `valid`. See `InfoTally.add` for the arguments."""
        info = self._tally.read_step(infos, restarted)
        self._series |= {("info", name): info[name] for name in self._info_names}
        values = np.stack([self._steps, *self._series.values()], 1, dtype=np.float64)
        if not self._kept.size:
            self._kept = np.full((self._num, self._points + 1 + self._peaks.shape[1], values.shape[1]), np.nan)
        for row in np.flatnonzero(self._steps == self._points * self._strides):
            self._kept[row, : self._points // 2] = self._kept[row, : self._points : 2]
            self._kept[row, self._points // 2 : self._points] = np.nan
            self._strides[row] *= 2
        rows = np.flatnonzero(valid & (self._steps % self._strides == 0))
        self._kept[rows, self._steps[rows] // self._strides[rows]] = values[rows]
        first = 1 + len(self._numbers["observations"])
        for column, travel in enumerate(self._travel.values(), first):
            travel += np.fmax(0, abs(values[:, column] - self._kept[:, self._points, column])) * valid
        self._kept[valid, self._points] = values[valid]
        declared = values[:, values.shape[1] - len(self._info_names) :]
        signed = np.hstack([declared, -declared])
        rows, places = np.nonzero((signed > self._peaks) & valid[:, None])
        self._peaks[rows, places] = signed[rows, places]
        self._kept[rows, self._points + 1 + places] = values[rows]
        self._steps += valid

    def pop(self, row: int) -> Trace:
        """Return a simulator's steps since the last call."""
        kept = self._kept[row][~np.isnan(self._kept[row, :, 0])]
        steps, first = np.unique(kept[:, 0], return_index=True)
        self._kept[row], self._peaks[row], self._steps[row], self._strides[row] = np.nan, -np.inf, 0, 1
        travel = {name: float(each[row]) for name, each in self._travel.items()}
        for each in self._travel.values():
            each[row] = 0.0
        return Trace(steps.astype(int).tolist(), [*self._series], kept[first, 1:], travel)


def _list_numbers(space: Any, path: tuple[Any, ...] = ()) -> Iterator[tuple[str, tuple[Any, ...], int]]:
    """Yield the name, the keys of its array and the index in that of each number, except those of images."""
    if isinstance(space, spaces.Dict | spaces.Tuple):
        for key, part in space.items() if isinstance(space, spaces.Dict) else enumerate(space.spaces):
            yield from _list_numbers(part, (*path, key))
    elif space.shape is not None and len(space.shape) < (2 if space.dtype == np.uint8 else 3):
        name, size = "/".join(map(str, path)), math.prod(space.shape)
        for index in range(size):
            yield (f"{name}[{index}]" if size > 1 else name) if name else str(index), path, index
