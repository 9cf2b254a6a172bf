"""Comparison of observations with their space, at every step.

Whatever Stable-Baselines3 trains on is accepted and converted: another dtype, lists, additional or missing axes of
length 1, and additional keys. A Box value outside its bounds is only a warning, and only the first observations are
compared with the bounds.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

import gymnasium
import numpy as np
import numpy.typing as npt
from gymnasium import spaces

from gala.errors import SimulatorError
from gala_worker.environments.spaces.observations import TOKENIZE_REMEDY
from gala_worker.system.notices import notify

BOUNDS_CHECKS: Final = 32
"""Number of first observations whose Box values are compared with their bounds."""

Conform = Callable[[Any], Any]


class ObservationChecker:
    """Converts one environment's observations to their space, without text entries, or raises SimulatorError."""

    def __init__(self, environment_id: str, space: gymnasium.Space[Any], *, warns: bool = True) -> None:
        """`warns` is true for only one of several equal simulators."""
        self._id = environment_id
        self._bounds_checks = BOUNDS_CHECKS if warns else 0
        self._warned: set[str] = set()
        self.text_entries: list[str] = []
        """The entries that are left out, such as `observation['mission']`."""
        self.space, self._conform = self._build(space, "")
        """The space without its text entries."""

    def conform(self, observation: Any) -> Any:
        """Return the observation with the shapes and dtypes of `space`. Arrays that have them are not copied."""
        observation = self._conform(observation)
        if self._bounds_checks:
            self._bounds_checks -= 1
        return observation

    def _build(self, space: gymnasium.Space[Any], path: str) -> tuple[gymnasium.Space[Any], Conform]:
        if isinstance(space, spaces.Dict | spaces.Tuple):
            return self._build_container(space, path)
        if isinstance(space, spaces.Discrete):
            return space, self._build_discrete(space, path)
        if isinstance(space, spaces.MultiDiscrete):
            return space, lambda value: self._conform_choices(value, space, path)
        if isinstance(space, spaces.Box | spaces.MultiBinary):
            return space, self._build_box(space, path)
        return space, lambda value: value  # the adapters refuse other spaces

    def _build_container(
        self, space: spaces.Dict | spaces.Tuple[Any], path: str
    ) -> tuple[gymnasium.Space[Any], Conform]:
        entries: dict[Any, Any] = dict(space.spaces if isinstance(space, spaces.Dict) else enumerate(space.spaces))
        kept = {key: inner for key, inner in entries.items() if not _is_text(inner)} or entries
        self.text_entries += [f"observation{path}[{key!r}]" for key in entries if key not in kept]
        built = {key: self._build(inner, f"{path}[{key!r}]") for key, inner in kept.items()}
        parts = [(key, conform) for key, (_, conform) in built.items()]
        is_unchanged = len(kept) == len(entries) and all(built[key][0] is entries[key] for key in kept)

        def conform_dict(value: Any) -> Any:
            if not isinstance(value, dict | Mapping):
                raise self._error(path, f"of type {type(value).__name__}", f"is a Dict with the keys {list(kept)}")
            if not kept.keys() <= value.keys():
                raise self._error(path, f"with the keys {list(value)}", f"has the keys {list(kept)}")
            return {key: conform(value[key]) for key, conform in parts}

        def conform_tuple(value: Any) -> Any:
            is_sequence = isinstance(value, tuple | list) or (isinstance(value, np.ndarray) and value.ndim > 0)
            if not is_sequence or len(value) < len(entries):
                found = f"of {len(value)} parts" if is_sequence else f"of type {type(value).__name__}"
                raise self._error(path, found, f"is a Tuple of {len(entries)} parts")
            return tuple(conform(value[key]) for key, conform in parts)

        if isinstance(space, spaces.Dict):  # pairs keep their order, whereas the keys of a dictionary are sorted
            pairs = [(key, inner) for key, (inner, _) in built.items()]
            return (space if is_unchanged else spaces.Dict(pairs)), conform_dict
        return (space if is_unchanged else spaces.Tuple(inner for inner, _ in built.values())), conform_tuple

    def _build_discrete(self, space: spaces.Discrete[Any], path: str) -> Conform:
        first, end = int(space.start), int(space.start) + int(space.n)
        kind: Any = int if space.dtype == np.int64 else np.dtype(space.dtype).type

        def conform(value: Any) -> Any:
            if not isinstance(value, int | np.integer):
                value = self._to_array(value, (), path).item()
            if not first <= value < end or value != int(value):
                raise SimulatorError(
                    f"{self._id}: observation{path} {value} is not in {space}, whose values are the integers from "
                    f"{first} to {end - 1}; return one of these, or declare the true range as Discrete(n, start=first)"
                )
            return kind(value)

        return conform

    def _conform_choices(self, value: Any, space: spaces.MultiDiscrete, path: str) -> Any:
        array = self._to_array(value, space.shape, path)
        is_valid = (array >= space.start) & (array - space.start < space.nvec)
        if array.dtype.kind == "f":
            is_valid &= array == np.rint(array)
        if not is_valid.all():
            raise SimulatorError(
                f"{self._id}: observation{path} {_abbreviate(array.tolist())} is not in {_abbreviate(space)}; return "
                "integers from start to start + n - 1, or declare the true ranges as MultiDiscrete(nvec, start=firsts)"
            )
        return array.astype(space.dtype, copy=False)

    def _build_box(self, space: spaces.Box | spaces.MultiBinary, path: str) -> Conform:
        shape, dtype = space.shape, np.dtype(space.dtype)

        def conform(value: Any) -> Any:
            if type(value) is not np.ndarray or value.shape != shape or value.dtype.kind not in "biuf":
                value = self._to_array(value, shape, path)
            if self._bounds_checks:
                self._compare_with_bounds(value, space, path)
            if value.dtype == dtype:
                return value
            if dtype.kind in "iu" and value.size:
                self._check_representable(value, dtype, path)
            return value.astype(dtype)

        return conform

    def _to_array(self, value: Any, shape: tuple[int, ...], path: str) -> npt.NDArray[Any]:
        try:
            array = np.asarray(value)
            if array.dtype == object and not any(each is None for each in array.flat):
                array = array.astype(np.float64)
        except TypeError, ValueError, RuntimeError:  # ragged lists, or a tensor on a GPU
            array = np.asarray(None)
        if array.dtype.kind not in "biuf":
            raise self._error(path, _abbreviate(repr(value)), f"holds numbers of shape {list(shape)}")
        if array.shape != shape and array.squeeze().shape != tuple(size for size in shape if size != 1):
            raise self._error(path, f"of shape {list(array.shape)}", f"has shape {list(shape)}")
        return array.reshape(shape)

    def _check_representable(self, array: npt.NDArray[Any], dtype: np.dtype[Any], path: str) -> None:
        """Refuse values that a cast to an integer type would wrap around or cut off."""
        limits, low, high = np.iinfo(dtype), array.min().item(), array.max().item()
        if not limits.min - 1 < low <= high < limits.max + 1:
            raise SimulatorError(
                f"{self._id}: observation{path} has values from {low} to {high}, but its space has dtype {dtype}, "
                f"which holds {limits.min} to {limits.max}; clip the values, or declare the space with dtype=np.float32"
            )
        if array.dtype.kind == "f" and (is_cut := array != np.rint(array)).any():
            raise SimulatorError(
                f"{self._id}: observation{path} has the value {array[is_cut][0]}, whose fraction would be lost in its "
                f"space's dtype {dtype}; declare the space with dtype=np.float32, or return the values as {dtype}"
            )

    def _compare_with_bounds(self, array: npt.NDArray[Any], space: spaces.Box | spaces.MultiBinary, path: str) -> None:
        if path in self._warned:
            return
        low, high = (space.low, space.high) if isinstance(space, spaces.Box) else (0, 1)
        margin = 1e-6 * np.abs(array.astype(np.float64))  # rounding of the bounds to float32
        with np.errstate(invalid="ignore"):
            is_outside = (array + margin < low) | (array - margin > high)
        if is_outside.any():
            self._warned.add(path)
            problem = f"{array[is_outside][0]}, outside {_abbreviate(space)}; correct the bounds or the value"
            notify(f"{self._id}: observation{path} has the value {problem}", source=__name__)

    def _error(self, path: str, found: str, declared: str) -> SimulatorError:
        return SimulatorError(
            f"{self._id} returned an observation{path} {found}, but its observation_space{path} {declared}; "
            "make the two agree"
        )


def report_text_entries(environment_id: str, checker: ObservationChecker) -> None:
    """Log the entries of the observations that the policy does not see."""
    if checker.text_entries:
        entries = ", ".join(checker.text_entries)
        remedy = f"{TOKENIZE_REMEDY}, with no `keys` that leave it out"
        notify(
            f"{environment_id}: the policy does not see the text in {entries}; if it should, {remedy}", source=__name__
        )


def conform_last(checker: ObservationChecker, observation: Any, previous: Any, terminated: bool) -> Any:
    """Return an episode's last observation, or the previous one in place of None or of an unused invalid one."""
    if observation is None:
        return previous
    try:
        return checker.conform(observation)
    except SimulatorError:
        if terminated:
            return previous
        raise  # the return is bootstrapped from it


def _is_text(space: gymnasium.Space[Any]) -> bool:
    """Return whether the space holds only strings, as Text and MiniGrid's MissionSpace do."""
    if isinstance(space, spaces.Dict | spaces.Tuple):
        parts = list(space.spaces.values() if isinstance(space, spaces.Dict) else space.spaces)
        return bool(parts) and all(map(_is_text, parts))
    return space.dtype is not None and np.dtype(space.dtype).kind in "US"


def _abbreviate(value: object) -> str:
    text = " ".join(str(value).split())
    return text if len(text) <= 120 else text[:117] + "..."
