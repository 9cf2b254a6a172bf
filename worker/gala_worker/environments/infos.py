"""The numbers that an episode takes from `info`: those of its last step, and sums, means and extremes over its steps.

A key is a path through nested dictionaries, joined with `/` or `.`. A key that names a dictionary stands for all the
numbers in it. Missing values, and those that are not finite numbers, are left out, except that the latter make
the extremes infinite.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, ClassVar, Final

import numpy as np
import numpy.typing as npt

from gala.formats.limits import CONTROLLER_FAILED, is_extreme, name_breaches, name_extremes
from gala.spec import Environment
from gala.spec.environment import LimitWatch
from gala_worker.environments.base import Flags
from gala_worker.environments.spaces.tensors import to_host

SUCCESS_KEY: Final = "is_success"
SUCCESS_KEYS: Final = (SUCCESS_KEY, "success")
"""The keys that give `Episode.success`. The second, which ManiSkill uses, counts only if it is 0 or 1."""
NUMBERS_KEY: Final = "episode_numbers"
"""The key under which GALA's wrappers pass the `Numbers` of an episode on, in the info of its last step."""
PEAKS_KEY: Final = "peaks"
"""Likewise for `InfoTally.peaks`, in the info of every step."""
FLOAT32_ROUNDING: Final = 2**-24
"""A value that is clipped to its bound in float32 may exceed it by this fraction."""
MAX_NUMBERS: Final = 64
"""The number of values that one episode keeps. They are part of every record in metrics.jsonl."""

Numbers = tuple[tuple[str, float], ...]
"""Names and values. Not a dictionary, which a vector environment would take apart."""
Columns = dict[str, npt.NDArray[np.float64]]
"""By name, the values [B] of all simulators; NaN where there is none."""


class InfoTally:
    """Collects the `Numbers` of the episodes of B simulators.

    Its methods take one step's `infos`: a list with each simulator's dictionary, or one dictionary of batches.
    """

    listener: ClassVar[Callable[[Any, Columns], None] | None] = None
    """In the check before training, gets each step's `infos` and the extremes of its limited keys."""

    def __init__(self, num: int, environment: Environment | None = None) -> None:
        """Without an `environment`, only `SUCCESS_KEYS` are read."""
        self._num = num
        self._last_keys = (*SUCCESS_KEYS, *(environment.info_keys or () if environment else ()))
        self._sum_keys = environment.info_sums or () if environment else ()
        self._mean_keys = environment.info_means or () if environment else ()
        self._watch = environment.watch if environment else LimitWatch()
        self._limited_keys = self._watch.keys
        self._own_keys = (CONTROLLER_FAILED,) * self._watch.explores
        self.peaks: npt.NDArray[np.float32] | None = None
        """[B, bounds], those of the last step if the learner gets them; NaN where `info` had no finite number."""
        self.accumulates = bool(self._sum_keys or self._mean_keys or self._limited_keys)
        """Whether `add` must be called at every step."""
        self._totals: dict[tuple[str, bool], npt.NDArray[np.float64]] = {}
        """By name and whether the mean is wanted, the sums and counts [2, B]."""
        self._extremes = {key: np.full((2, num), np.nan) for key in self._limited_keys}
        """By key, the highest of the negated values and of the values [2, B]."""
        self._breaches = {key: np.zeros((2, num)) for key in self._limited_keys}
        """By key, the steps beyond a bound and the sum of their distances [2, B]."""

    def select(self, infos: Any) -> Any:
        """Return the entries of one step's `infos` that the other methods may read."""
        if not isinstance(infos, Mapping):
            return infos
        keys = (*self._last_keys, *self._sum_keys, *self._mean_keys, *self._limited_keys)
        paths = {*keys, *(key[:index] for key in keys for index, each in enumerate(key) if each in "/.")}
        kept = {name: each for name, each in infos.items() if name in paths or str(name).removeprefix("_") in paths}
        return kept | ({"final_info": self.select(infos["final_info"])} if "final_info" in infos else {})

    def restart(self) -> None:
        """Discard the episodes in progress."""
        self._totals.clear()
        for extremes in self._extremes.values():
            extremes.fill(np.nan)
        for breaches in self._breaches.values():
            breaches.fill(0.0)

    def add(self, infos: Any, *, valid: Flags | None = None, restarted: Flags | None = None) -> None:
        """Add a step of the simulators `valid`, or of all. Those that it `restarted` are read from `final_info`."""
        for is_mean, keys in ((False, self._sum_keys), (True, self._mean_keys)):
            for name, values in self._read(infos, keys, restarted).items():
                if (totals := self._totals.get((name, is_mean))) is None:
                    totals = self._totals[name, is_mean] = np.zeros((2, self._num))
                counts = np.isfinite(values) if valid is None else np.isfinite(values) & valid
                np.add(totals[0], values, out=totals[0], where=counts)
                totals[1] += counts
        extremes = self._read(infos, self._limited_keys, restarted, _read_extremes)
        if InfoTally.listener is not None:
            InfoTally.listener(infos, extremes)
        for key, values in extremes.items():
            np.fmax(self._extremes[key], values, out=self._extremes[key], where=True if valid is None else valid)
        peaks = [extremes[bound.key][int(bound.sign > 0)] for bound in self._watch.bounds]
        for bound, peak in zip(self._watch.bounds, peaks, strict=True):
            if (is_beyond := peak - bound.most > FLOAT32_ROUNDING * abs(peak)).any():
                is_beyond = is_beyond if valid is None else is_beyond & valid
                self._breaches[bound.key] += is_beyond, np.where(is_beyond, peak - bound.most, 0.0)
        if self._watch.gives_peaks:
            self.peaks = np.nan_to_num(np.stack(peaks, 1).astype(np.float32), False, np.nan, np.nan, np.nan)

    def read_step(self, infos: Any, restarted: Flags | None = None) -> Columns:
        """Return one step's extremes of each limited key, and its number for each other key that the spec names."""
        columns: Columns = {}
        for key, extremes in self._read(infos, self._limited_keys, restarted, _read_extremes).items():
            columns |= zip(name_extremes(key), extremes * [[-1], [1]], strict=True)
        keys = [*self._last_keys[len(SUCCESS_KEYS) :], *self._sum_keys, *self._mean_keys]
        found = self._read(infos, keys, restarted)
        return columns | {key: found.get(key, np.full(self._num, np.nan)) for key in keys}

    def finish(self, infos: Any, rows: list[int], *, restarted: Flags | None = None) -> list[Numbers]:
        """Return the numbers of the episodes that end in these simulators, after `add` has seen their last step."""
        columns: Columns = {}
        for key, extremes in self._extremes.items():
            columns |= zip(name_extremes(key), extremes[:, rows] * [[-1], [1]], strict=True)
            columns |= zip(name_breaches(key), self._breaches[key][:, rows], strict=True)
            extremes[:, rows], self._breaches[key][:, rows] = np.nan, 0.0
        last = self._read(infos, (*self._own_keys, *self._last_keys), restarted)
        columns |= {name: values[rows] for name, values in last.items()}
        for (name, is_mean), totals in self._totals.items():
            sums, counts = totals[:, rows]
            values = np.where(counts > 0, sums / np.maximum(counts, 1) if is_mean else sums, np.nan)
            columns[f"{name}/{'mean' if is_mean else 'sum'}"] = values
            totals[:, rows] = 0.0
        if not columns:
            return [()] * len(rows)
        return [
            tuple(
                (name, value)
                for name, value in zip(columns, row, strict=True)
                if math.isfinite(value) or (math.isinf(value) and is_extreme(name))
            )[: MAX_NUMBERS + 4 * len(self._extremes) + len(self._own_keys)]
            for row in np.stack(list(columns.values()), 1).tolist()
        ]

    def _read(
        self, infos: Any, keys: Sequence[str], restarted: Flags | None, read: Callable[..., Columns] | None = None
    ) -> Columns:
        read = read or read_columns
        columns = read(infos, keys, self._num)
        if restarted is None or not isinstance(infos, Mapping) or infos.get("final_info") is None:
            return columns
        final = read(infos["final_info"], keys, self._num)
        return {
            name: np.where(restarted, final.get(name, np.nan), columns.get(name, np.nan)) for name in columns | final
        }


def read_columns(infos: Any, keys: Sequence[str], num: int) -> Columns:
    columns: Columns = {}
    if isinstance(infos, Mapping):
        for name, value, is_present in _select(infos, keys):
            if (values := _to_floats(value)).size in (1, num):  # one number is common to all simulators
                values = np.broadcast_to(values, num)
                columns[name] = values if is_present is None else np.where(to_host(is_present), values, np.nan)
    elif isinstance(infos, list | tuple | np.ndarray):
        for index, info in enumerate(infos[:num]):
            for name, value, _ in _select(info, keys) if isinstance(info, Mapping) else ():
                if (values := _to_floats(value)).size == 1:
                    columns.setdefault(name, np.full(num, np.nan))[index] = values[0]
    return columns


def _read_extremes(infos: Any, keys: Sequence[str], num: int) -> Columns:
    """Return for each key the highest of the negated numbers and of the numbers [2, B] of one step."""
    columns = {key: np.full((2, num), np.nan) for key in keys}
    parts = [(slice(None), infos)] if isinstance(infos, Mapping) else []
    if isinstance(infos, list | tuple | np.ndarray):
        parts = [(slice(i, i + 1), info) for i, info in enumerate(infos[:num]) if isinstance(info, Mapping)]
    for (rows, info), key in itertools.product(parts, keys):
        extremes = columns[key][:, rows]
        for _, value, is_present in _select(info, [key]):
            values = np.array([[np.nan]])
            if not isinstance(value, str | bytes) and (numbers := _to_floats(value)).size:
                values = numbers.reshape(num if info is infos and np.shape(value)[:1] == (num,) else 1, -1)
            found = np.where(np.isfinite(values).all(1), [-values.min(1), values.max(1)], np.inf)
            has_mask = info is infos and is_present is not None
            np.fmax(extremes, found, out=extremes, where=to_host(is_present) if has_mask else True)
    return columns


def list_names(infos: Any) -> list[str]:
    """Return the paths of all values in one step's `infos`."""
    parts = (each for each in (infos if isinstance(infos, list) else [infos]) if isinstance(each, Mapping))
    return [name for info in parts for key in info for name, _, _ in _expand(str(key), info, key) if name[:1] != "_"]


def _to_floats(value: Any) -> npt.NDArray[np.float64]:
    """Return the value as a flat array, which is empty unless it consists of numbers."""
    try:
        return np.asarray(to_host(value), np.float64).reshape(-1)
    except TypeError, ValueError, OverflowError:
        return np.empty(0)


def _select(info: Mapping[Any, Any], keys: Sequence[str]) -> Iterator[tuple[str, Any, Any]]:
    """Yield the name and the value of what the keys name, and Gymnasium's mask of the simulators that gave it."""
    for key in keys:
        if (found := _find(info, key)) is not None:
            yield from _expand(key, *found)


def _find(info: Mapping[Any, Any], key: str) -> tuple[Mapping[Any, Any], str] | None:
    """Return the dictionary that holds the end of a path, and the key in it. Keys may contain the separators."""
    if key in info:
        return info, key
    for index, character in enumerate(key):
        inner = info.get(key[:index]) if character in "/." else None
        if isinstance(inner, Mapping) and (found := _find(inner, key[index + 1 :])):
            return found
    return None


def _expand(name: str, parent: Mapping[Any, Any], key: Any) -> Iterator[tuple[str, Any, Any]]:
    if not isinstance(value := parent[key], Mapping):
        yield name, value, parent.get(f"_{key}")
        return
    for inner in value:
        if not str(inner).startswith("_"):
            yield from _expand(f"{name}/{inner}", value, inner)
