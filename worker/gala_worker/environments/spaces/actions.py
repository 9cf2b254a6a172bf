"""Conversion of a policy's actions to an environment's (docs/reference/environments.md).

A policy has one of four flat kinds: choices from 0, binary actions, float32 numbers, or a `MixedSpace` of these. The
parts of a Dict or Tuple are joined by kind, so that one with parts of a single kind needs no `MixedSpace`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

import gymnasium
import numpy as np
import numpy.typing as npt
from gymnasium import spaces

from gala.errors import SimulatorError
from gala_worker.environments.spaces.observations import abbreviate_space, make_float_box, walk_space
from gala_worker.environments.spaces.packing import Keys

Adapter = Callable[[npt.NDArray[Any]], Any]
"""Converts a batch of a policy's actions to an array, or to nested dictionaries and tuples of arrays."""

_KINDS: Final = (spaces.Discrete | spaces.MultiDiscrete, spaces.MultiBinary, spaces.Box)
"""The order of the parts within a row. Masks cover a policy's first outputs, and log deviations follow its last."""
MAX_SQUASHED_BOUND: Final = 1e15
"""A larger bound of an action, such as the largest float32, stands for none."""


class Part(NamedTuple):
    """One array of an environment's action."""

    keys: Keys
    """The path to it through Dicts and Tuples; empty if it is the whole action."""
    space: gymnasium.Space[Any]

    @property
    def name(self) -> str:
        """The keys, joined by slashes."""
        return "/".join(map(str, self.keys))


class MixedSpace(spaces.Box):
    """A space of float32 rows with actions of several kinds. A choice or a binary action is its number's floor."""

    def __init__(self, groups: Sequence[spaces.MultiDiscrete | spaces.MultiBinary | spaces.Box]) -> None:
        self.groups = tuple(groups)
        """The flat spaces that a row holds, at most one of each kind."""
        low, high = map(np.concatenate, zip(*map(_find_bounds, groups), strict=True))
        super().__init__(low, high, dtype=np.float32)

    def __repr__(self) -> str:
        return " and ".join(map(str, self.groups))


def _find_bounds(group: Any) -> tuple[npt.NDArray[Any], npt.NDArray[Any]]:
    if isinstance(group, spaces.Box):
        return group.low, group.high
    sizes = np.asarray(getattr(group, "nvec", np.full(group.shape, 2)), np.float32)
    return np.zeros_like(sizes), np.nextafter(sizes, np.float32(0))


def list_parts(space: gymnasium.Space[Any]) -> list[Part]:
    """Return the supported parts of an action space, in the order in which a policy has them."""
    return [Part(keys, part) for kind in _KINDS for keys, part in walk_space(space) if isinstance(part, kind)]


def list_choice_sizes(space: gymnasium.Space[Any]) -> list[int]:
    """Return the number of options of each choice in an environment's or a policy's action; empty if it has none."""
    sizes: list[int] = []
    for _, part in walk_space(space.groups[0] if isinstance(space, MixedSpace) else space):
        if isinstance(part, spaces.Discrete | spaces.MultiDiscrete):
            sizes += np.ravel(part.n if isinstance(part, spaces.Discrete) else part.nvec).tolist()
    return sizes


def count_switches(space: gymnasium.Space[Any]) -> int:
    """Return the number of binary actions in an environment's or a policy's action."""
    parts = space.groups if isinstance(space, MixedSpace) else (part for _, part in walk_space(space))
    return sum(math.prod(part.shape) for part in parts if isinstance(part, spaces.MultiBinary))


def count_mask_flags(space: gymnasium.Space[Any]) -> int:
    """Return the length of the actions' `masks.Masks`."""
    return sum(list_choice_sizes(space)) + 2 * count_switches(space)


def adapt_actions(environment_id: str, space: gymnasium.Space[Any]) -> tuple[gymnasium.Space[Any], Adapter]:
    """Return the policy's action space, and a function that converts a batch of its actions to one of `space`.

    The policy's space for a Dict or Tuple has that as its attribute `original`.

    Raises:
        SimulatorError: the space or one of its parts is not supported.
    """
    for keys, part in walk_space(space):
        if not isinstance(part, _KINDS):
            key = f" at the key {Part(keys, part).name!r}" if keys else ""
            raise SimulatorError(
                f"spec.environment.id: {environment_id} has the action space {abbreviate_space(part)}{key}, which is "
                "not supported; write a gymnasium.ActionWrapper that takes Discrete, MultiDiscrete, MultiBinary or Box "
                "actions, or a Dict or Tuple of these, and list it in spec.environment.wrappers"
            )
    if not isinstance(space, spaces.Dict | spaces.Tuple):
        return _adapt_part(space)
    flat: list[Any] = []
    converters: dict[Keys, Adapter] = {}
    end = 0
    for keys, part in list_parts(space):
        own, convert = _adapt_part(part)
        flat.append(own)
        converters[keys] = _read_columns(slice(end, end := end + math.prod(own.shape or ())), own, convert)
    groups: list[Any] = [spaces.MultiDiscrete(sizes)] if (sizes := list_choice_sizes(space)) else []
    if switches := count_switches(space):
        groups.append(spaces.MultiBinary(switches))
    if boxes := [each for each in flat if isinstance(each, spaces.Box)]:
        groups.append(_join_boxes(boxes))

    def assemble(batch: npt.NDArray[Any], inner: Any = space, keys: Keys = ()) -> Any:
        if isinstance(inner, spaces.Dict):
            return {key: assemble(batch, part, (*keys, key)) for key, part in inner.items()}
        if isinstance(inner, spaces.Tuple):
            return tuple(assemble(batch, part, (*keys, index)) for index, part in enumerate(inner))
        return converters[keys](batch)

    joined: Any = MixedSpace(groups) if groups[1:] else groups[0]
    joined.original = space
    return joined, assemble


def _join_boxes(boxes: Sequence[spaces.Box]) -> spaces.Box:
    """Return one flat float32 Box. An integer bound that was declared infinite is finite, but still flagged."""
    joined = make_float_box(
        np.concatenate([box.low.ravel() for box in boxes]), np.concatenate([box.high.ravel() for box in boxes])
    )
    joined.bounded_below &= np.concatenate([box.bounded_below.ravel() for box in boxes])
    joined.bounded_above &= np.concatenate([box.bounded_above.ravel() for box in boxes])
    return joined


def _read_columns(columns: slice, flat: Any, convert: Adapter) -> Adapter:
    return lambda batch: convert(batch[:, columns].astype(flat.dtype).reshape(len(batch), *flat.shape))


def _adapt_part(space: Any) -> tuple[gymnasium.Space[Any], Adapter]:
    if isinstance(space, spaces.Discrete):
        if not space.start and space.dtype == np.int64:
            return spaces.Discrete(space.n), lambda batch: batch
        return spaces.Discrete(space.n), lambda batch: batch.astype(space.dtype) + space.start
    if isinstance(space, spaces.MultiDiscrete):
        first, kind, choices = space.start, space.dtype, spaces.MultiDiscrete(space.nvec.reshape(-1))
        return choices, lambda batch: batch.reshape(-1, *first.shape).astype(kind) + first
    if isinstance(space, spaces.MultiBinary):
        switches = space.shape
        return spaces.MultiBinary(math.prod(switches)), lambda batch: batch.reshape(-1, *switches).astype(np.int8)
    low, high, dtype, shape = space.low, space.high, space.dtype, space.shape
    flat = _join_boxes([space])
    if np.issubdtype(dtype, np.floating):
        return flat, lambda batch: np.clip(batch.reshape(-1, *shape), low, high).astype(dtype, copy=False)
    # A float cannot hold the largest 64-bit integers, and would round them up to values that overflow.
    ceiling = np.where(high > 2**53, np.nextafter(high.astype(np.float64), 0), high)

    def round_actions(batch: npt.NDArray[Any]) -> npt.NDArray[Any]:
        whole: npt.NDArray[Any] = np.rint(np.nan_to_num(batch.reshape(-1, *shape)))
        return np.asarray(np.clip(whole, low, ceiling), dtype)

    return flat, round_actions


def describe_unsquashable(space: spaces.Space[Any]) -> str:
    """Return why a result of `adapt_actions` does not suit a `SquashedGaussian`, with a remedy; "" if it does."""
    if isinstance(space, MixedSpace) or not isinstance(space, spaces.Box):
        found = " and ".join(map(str, space.groups)) if isinstance(space, MixedSpace) else space
        return f"needs continuous actions (Box), but the environment's are {found}; use GALA-PPO"
    if (np.abs([space.low, space.high]).astype(np.float64) < MAX_SQUASHED_BOUND).all():
        return ""
    return (
        f"needs bounded actions, but the environment's are {space}; give its action_space the bounds of the useful "
        "actions, or use GALA-PPO"
    )
