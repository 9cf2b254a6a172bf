"""Action masks: their conversion to one flat form, their checks, and random play within them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

import gymnasium
import numpy as np
import numpy.typing as npt
from gymnasium import spaces
from gymnasium.vector.utils import create_empty_array

from gala.errors import SimulatorError
from gala_worker.environments.spaces.actions import (
    MixedSpace,
    Part,
    count_mask_flags,
    count_switches,
    list_choice_sizes,
    list_parts,
)
from gala_worker.environments.spaces.packing import Keys, Position
from gala_worker.environments.spaces.tensors import list_leaves
from gala_worker.old_pickles import Migrated

MASK_KEY: Final = "action_mask"
"""The key of the mask in an info dictionary or a Dict observation."""

Masks = npt.NDArray[np.bool_]
"""[..., M], true for legal actions: the options of all choices, then "off" and "on" of each binary action."""
_Batch = tuple[int, ...]
"""(B,) for the masks of B simulators, and () for one mask."""


class _Parts(tuple[Any, ...]):
    """A batch that is known to be by part, and not by simulator."""

    __slots__ = ()


class _Misfit(Exception):
    """A mask does not fit the actions. The message says what was found."""


class MaskChecker(Migrated):
    """Converts the masks that an environment gives to `Masks`, and checks them."""

    def __init__(
        self, environment_id: str, action_space: gymnasium.Space[Any], ordered: gymnasium.Space[Any] | None = None
    ) -> None:
        """`ordered` is the action space with its keys in the policy's order, if that is not the environment's."""
        ordered = action_space if ordered is None else ordered
        self._id, self._space, self._whole = environment_id, action_space, Part((), action_space)
        self.sizes, self.size = list_choice_sizes(ordered), 0
        self._offsets, self._num_options = np.cumsum([0, *self.sizes])[:-1], sum(self.sizes)
        self._columns: dict[Keys, Any] = {}
        for keys, space in list_parts(ordered):
            self._columns[keys] = np.arange(self.size, self.size + count_mask_flags(space))
            self.size += count_mask_flags(space)
        self._columns[()] = np.array([i for keys, _ in list_parts(action_space) for i in self._columns[keys]], np.intp)
        self._is_flat = np.array_equal(self._columns[()], np.arange(self._num_options))
        self._forces_on = False
        """Whether 1 is known to mean "on", as in Gymnasium. In masks that never have a 2, it can only mean "legal"."""

    def check_space(self, space: gymnasium.Space[Any]) -> None:
        """Raise SimulatorError unless `space`, that of the observations' mask entry, can hold a mask."""
        self.convert_entry(space, create_empty_array(space, 1))

    def convert_one(self, mask: Any) -> Masks:
        """Return one simulator's mask as a new array [M]. It is flat, or has the structure of the action."""
        return self._convert(mask, ())

    def convert(self, masks: Any, num: int) -> Masks:
        """Return the masks of `num` simulators as a new array [B, M]. Any part may be a batch or a sequence."""
        return self._convert(masks, (num,))

    def convert_any(self, masks: Any, num: int) -> Masks:
        """Return [B, M] for `num` masks, or for one that is common to all."""
        has_parts = isinstance(self._space, spaces.Tuple) and isinstance(masks, tuple) and not _holds_batches(masks)
        batches = [(), (num,), (1,)] if num == 1 or has_parts else [(num,), (), (1,)]
        return self._convert(masks, *batches) & np.ones((num, 1), np.bool_)

    def convert_entry(self, space: gymnasium.Space[Any], entry: Any, ended: Masks | None = None) -> Masks:
        """Return [B, M] for a batch of the observations' mask entry in `space`. The rows `ended` may hold anything."""
        entry = _prepare_entry(space, entry, ended)
        batch, self._forces_on = (len(list_leaves(entry)[0]),), True  # it is int8 only if its space has the 2
        return self._accept([partial(self._read_parts, self._whole, entry, batch)], space)

    def _convert(self, masks: Any, *batches: _Batch) -> Masks:
        batch, is_list = batches[0], type(masks) is list and all(map(np.isscalar, masks[:1]))
        if self._is_flat and (is_list or type(masks) is np.ndarray):  # the usual case, at every step
            with suppress(ValueError):
                if (array := np.asarray(masks)).dtype.kind in "biuf" and array.shape[: len(batch)] == batch:
                    return self._to_flags(array.reshape(*batch, self.size))
        return self._accept([partial(self._read, self._whole, masks, each) for each in batches])

    def _accept(self, ways: Iterable[Callable[[], Masks]], entry: object = None) -> Masks:
        try:
            return _choose(ways)
        except _Misfit as misfit:
            place = "" if entry is None else f" in the observation {MASK_KEY!r} of {entry!s:.120}"
            raise SimulatorError(
                f"the action mask of {self._id} must have shape [{self._num_options or self.size // 2}] for the action "
                f"space {self._space}, got {misfit}{place}; give one flag per action, and for several choices the "
                "flags of all in a row"
            ) from None

    def _allow_all(self, batch: _Batch) -> Masks:
        return np.ones((*batch, self.size), np.bool_)

    def _read(self, part: Part, mask: Any, batch: _Batch) -> Masks:
        """Read the mask of the action or of a part. A sequence of B items may be by simulator or by part."""
        if isinstance(mask, _Parts) or not (batch and _is_sequence(mask) and len(mask) == batch[0]):
            return self._read_parts(part, mask, batch)

        def read_rows() -> Masks:
            return np.stack([self._read_parts(part, row, ()) for row in mask])

        if isinstance(mask, np.ndarray):
            return read_rows()
        ways: list[Callable[[], Masks]] = [read_rows, partial(self._read_parts, part, mask, batch)]
        has_parts = isinstance(part.space, (spaces.Tuple | spaces.MultiDiscrete) if part.keys else spaces.Tuple)
        return _choose(ways[::-1] if has_parts and _holds_batches(mask) else ways)

    def _read_parts(self, part: Part, mask: Any, batch: _Batch) -> Masks:
        (keys, space), flags = part, self._allow_all(batch)
        if mask is None:
            return flags
        is_by_position = isinstance(space, spaces.Tuple) and (np.iterable(mask) if keys else isinstance(mask, tuple))
        inner: Any = getattr(space, "spaces", {})
        if (
            is_by_position
            and not isinstance(mask, Mapping)
            and len(mask) == len(inner)
            and not all(map(np.isscalar, mask))
        ):
            mask = {Position(index): each for index, each in enumerate(mask)}
        if not isinstance(mask, Mapping):
            return self._read_array(part, mask, batch)
        inner = dict(enumerate(inner)) if isinstance(inner, tuple) else inner
        # Gymnasium's vector environments say in `_key` which simulators have given `key`.
        marks = {f"_{key}" for key in mask} - inner.keys()
        for key in mask:
            child = Part((*keys, key), inner.get(key))
            if key in inner:
                own = self._read(child, mask[key], batch)
                is_given = mask.get(f"_{key}", True) if f"_{key}" in marks else True
                if np.shape(is_given) not in ((), batch):
                    raise _Misfit(f"shape {list(np.shape(is_given))} for the key '_{key}'")
                flags &= own | np.expand_dims(np.logical_not(is_given), -1)
            elif key not in marks:
                raise _Misfit(f"the key {child.name!r}, which the actions lack")
        return flags

    def _read_array(self, part: Part, mask: Any, batch: _Batch) -> Masks:
        """Read the mask of a part that has no others, or a flat mask of the whole action."""
        flags, sizes, columns = self._allow_all(batch), list_choice_sizes(part.space), self._columns.get(part.keys, ())
        if not len(columns):  # a Box, for which an entry of the observations needs a placeholder
            return flags
        try:
            array = _join_pieces(mask, batch, sizes)
            is_binary = isinstance(part.space, spaces.MultiBinary) and 2 * array.shape[-1] == len(columns)
            if is_binary and np.isin(array, (0, 1, 2)).all():
                has_two = bool((array == 2).any())
                self._forces_on |= has_two
                forces_on = has_two or (self._forces_on and array.dtype.kind in "iu")
                array = np.stack(((array != 1) | (not forces_on), array != 0), -1).reshape(*batch, -1)
            has_length = array.shape[-1] in (len(columns), sum(sizes))
            if not has_length or not (sizes or (array == array.astype(np.bool_)).all()):
                raise _Misfit(f"shape {list(array.shape)}" + (f" for {batch[0]} simulators" if batch else ""))
        except _Misfit as misfit:
            options = f"the {sum(sizes)} options of " if sizes else ""
            raise _Misfit(f"{misfit}" + f" for {options}{part.name!r}" * bool(part.keys)) from None
        flags[..., columns[: array.shape[-1]]] = self._to_flags(array)
        return flags

    def _to_flags(self, array: npt.NDArray[Any]) -> Masks:
        legal: Masks = array.astype(np.bool_)
        if array.dtype.kind != "b" and (others := array[array != legal]).size:
            raise SimulatorError(
                f"{self._id} gave an action mask with the value {others[0]}; "
                "use True or 1 for legal actions and False or 0 for illegal ones"
            )
        return legal

    def check_actions(self, actions: npt.NDArray[Any], masks: Masks) -> None:
        """Raise ValueError if the masks [B, M] forbid a choice of the actions [B, ...], which are counted from 0."""
        choices = actions.reshape(len(masks), -1)[:, : len(self.sizes)].astype(np.intp, copy=False)
        is_legal = masks[np.arange(len(masks))[:, None], choices + self._offsets]
        if not is_legal.all():
            index = np.argwhere(~is_legal)[0, 0]
            raise ValueError(f"the action mask of simulator {index} forbids the action {actions[index].tolist()}")

    def check(self, masks: Masks) -> None:
        """Raise SimulatorError unless all masks [B, M] leave a legal option for every choice."""
        is_possible = np.logical_or.reduceat(masks[:, : self._num_options], self._offsets, axis=1)
        if not is_possible.all():
            choice = f" for choice {np.argwhere(~is_possible)[0, 1]} of {self._space}" if len(self.sizes) > 1 else ""
            raise SimulatorError(
                f"{self._id} gave an action mask that allows no action{choice}, although the episode has not ended; "
                "end the episode in that state, or add an action that is always legal, such as a pass"
            )


def _choose(ways: Iterable[Callable[[], Masks]]) -> Masks:
    """Return the first reading that fits."""
    misfits = []
    for read in ways:
        try:
            return read()
        except _Misfit as misfit:
            misfits.append(str(misfit))
    raise _Misfit(misfits[0])


def _is_sequence(mask: Any) -> bool:
    return isinstance(mask, list | tuple) or (isinstance(mask, np.ndarray) and mask.dtype == object and mask.ndim > 0)


def _holds_batches(mask: Any) -> bool:
    leaves = (leaf for leaf in list_leaves(mask) if leaf is not None)
    return all(any(map(np.iterable, leaf[:1])) if isinstance(leaf, list) else np.ndim(leaf) > 1 for leaf in leaves)


def _join_pieces(mask: Any, batch: _Batch, sizes: list[int]) -> npt.NDArray[Any]:
    """Return the numbers [..., N] of an array, or of nested sequences with a piece for each choice of `sizes`."""
    if (isinstance(mask, tuple) if batch else _is_sequence(mask)) and any(map(np.iterable, mask[:1])):
        pieces = [_join_pieces(each, batch, []) for each in mask]
        if len(pieces) == len(sizes) > 1 and (lengths := [each.shape[-1] for each in pieces]) != sizes:
            raise _Misfit(f"parts of lengths {lengths}")
        return np.concatenate(pieces, -1)
    try:
        array = np.asarray(mask)
    except TypeError, ValueError:
        raise _Misfit("parts of different lengths") from None
    if array.dtype.kind not in "biuf":
        raise _Misfit(f"{mask!r:.80}")
    if array.shape[: len(batch)] != batch:
        raise _Misfit(f"shape {list(array.shape)} for {batch[0]} simulators")
    return array.reshape(*batch, -1)


def _prepare_entry(space: Any, entry: Any, ended: Masks | None) -> Any:
    """Return a batch of a mask entry with ones in the rows `ended`. It is int8 where its space has 2 for "either"."""
    if isinstance(space, spaces.Dict):
        return {key: _prepare_entry(inner, entry[key], ended) for key, inner in space.items()}
    if isinstance(space, spaces.Tuple):
        return _Parts(_prepare_entry(inner, each, ended) for inner, each in zip(space, entry, strict=True))
    array = np.array(entry, np.float32)
    if ended is not None:
        array[ended] = 1
    highest = space.nvec.max() - 1 if hasattr(space, "nvec") else space.high.max() if hasattr(space, "high") else 1
    return array.astype(np.int8) if highest == 2 else array


def sample_legal_actions(masks: Masks, action_space: gymnasium.Space[Any], rng: np.random.Generator) -> Any:
    """Draw actions [B, ...], counted from 0, uniformly from those that the masks [B, M] allow."""
    scores = np.where(masks, rng.random(masks.shape), -1.0)
    sizes = list_choice_sizes(action_space) + [2] * count_switches(action_space)
    choices = np.split(scores, np.cumsum(sizes)[:-1], axis=1)
    actions = np.stack([choice.argmax(1) for choice in choices], axis=1)
    if isinstance(action_space, MixedSpace):  # a policy starts near 0, whatever the bounds
        rows = rng.normal(size=(len(masks), *action_space.shape)).clip(action_space.low, action_space.high)
        rows[:, : len(choices)] = actions
        return rows.astype(np.float32)
    return actions[:, 0] if isinstance(action_space, spaces.Discrete) else actions
