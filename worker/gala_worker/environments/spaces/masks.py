"""Action masks: their conversion to one flat form, their checks, and random play within them."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final

import gymnasium
import numpy as np
import numpy.typing as npt
from gymnasium import spaces

from gala.errors import SimulatorError
from gala_worker.environments.spaces.actions import MixedSpace, list_choice_sizes, list_parts
from gala_worker.environments.spaces.tensors import list_leaves

MASK_KEY: Final = "action_mask"
"""The key of the mask in an info dictionary or a Dict observation."""

Masks = npt.NDArray[np.bool_]
"""[..., M], true for legal actions. M is the number of options of all choices, such as n for Discrete(n)."""


class MaskChecker:
    """Converts the masks that an environment gives to `Masks`, and checks them."""

    def __init__(self, environment_id: str, action_space: gymnasium.Space[Any]) -> None:
        self._id, self._space = environment_id, action_space
        self.sizes = list_choice_sizes(action_space)
        self.size = sum(self.sizes)
        self._offsets = np.cumsum([0, *self.sizes[:-1]])

    def check_space(self, space: gymnasium.Space[Any]) -> None:
        """Raise SimulatorError unless `space` can hold a mask: flat, with one part per choice, or by action's key."""
        if isinstance(space, spaces.Dict):
            self.convert_one(space.sample())
            return
        parts = space.spaces if isinstance(space, spaces.Tuple) else [space]
        lengths = [math.prod(part.shape or ()) for part in parts]
        if lengths not in ([self.size], self.sizes) or not all(part.shape for part in parts):
            raise self._shape_error(f"the observation {MASK_KEY!r} of {space!s:.120}")

    def convert_one(self, mask: Any) -> Masks:
        """Return one simulator's mask as a new array [M]. It may be flat, or have one part per choice or by key."""
        if self._is_nested(mask):
            mask = self._join_nested(mask, ())
        elif self._has_parts(mask):
            if (lengths := [np.size(part) for part in mask]) != self.sizes:
                raise self._shape_error(f"parts of lengths {lengths}")
            mask = np.concatenate([np.ravel(part) for part in mask])
        return self._convert(mask, ())

    def convert(self, masks: Any, num: int) -> Masks:
        """Return the masks of `num` simulators as a new array [B, M]."""
        if isinstance(masks, Mapping):
            masks = self._join_nested(masks, (num,))
        if not isinstance(masks, list | tuple) and getattr(masks, "dtype", None) != np.object_:
            return self._convert(masks, (num,))
        if len(masks) != num:
            raise self._shape_error(f"{len(masks)} masks for {num} simulators")
        return np.stack([self.convert_one(mask) for mask in masks])

    def join_batch(self, entry: Any) -> npt.NDArray[Any]:
        """Return a batch of the observations' mask entry, which has passed `check_space`, as a new array [B, M]."""
        parts = list_leaves(entry)
        if isinstance(entry, Mapping):
            return self._join_nested(entry, (len(parts[0]),))
        return np.concatenate([part.reshape(len(part), -1) for part in parts], axis=1)

    def convert_any(self, masks: Any, num: int) -> Masks:
        """Return [B, M] for `num` masks, or for one that is common to all."""
        if self._is_nested(masks):
            try:
                masks = self._join_nested(masks, ())
            except SimulatorError:
                masks = self._join_nested(masks, (num,))
        if isinstance(masks, list | tuple) and len(masks) == 1 < self.size:
            (masks,) = masks
        if _count_flags(masks) == self.size or num == 1:
            return np.tile(self.convert_one(masks), (num, 1))
        return self.convert(masks, num)

    def _is_nested(self, mask: Any) -> bool:
        """Return whether a mask has the keys or positions of the action space, as Gymnasium's `sample` takes it."""
        is_by_position = isinstance(self._space, spaces.Tuple) and isinstance(mask, tuple)
        is_whole = is_by_position and len(mask) == len(self._space) and not all(map(np.isscalar, mask))  # type: ignore[arg-type]
        return is_whole or isinstance(mask, Mapping)

    def _join_nested(self, mask: Any, batch: tuple[int, ...]) -> npt.NDArray[Any]:
        """Return the flags [..., M] of a nested mask. A part that is missing or None allows everything."""
        known, joined = _list_keys(self._space), []
        if unknown := [keys for keys in _list_keys(mask) if keys not in known]:
            raise self._shape_error(f"the key {'/'.join(map(str, unknown[0]))!r}, which the actions lack")
        for part in list_parts(self._space):
            if not (size := sum(list_choice_sizes(part.space))):
                break
            flags = mask
            try:
                for key in part.keys:
                    flags = None if flags is None else flags.get(key) if isinstance(flags, Mapping) else flags[key]
                choices = list_leaves(np.ones((*batch, size), np.bool_) if flags is None else flags)
                joined.append(np.concatenate([np.reshape(each, (*batch, -1)) for each in choices], -1))
                joined[-1].reshape(*batch, size)
            except (LookupError, TypeError, ValueError):
                raise self._shape_error(f"{flags!r:.80} for the {size} options of {part.name!r}") from None
        return np.concatenate(joined, -1)

    def _has_parts(self, mask: Any) -> bool:
        is_sequence = isinstance(mask, list | tuple) and len(mask) == len(self.sizes)
        return is_sequence and _count_flags(mask) > len(mask) > 1

    def check_actions(self, actions: npt.NDArray[Any], masks: Masks) -> None:
        """Raise ValueError if the masks [B, M] forbid one of the actions [B, ...], which are counted from 0."""
        choices = actions.reshape(len(masks), -1)[:, : len(self.sizes)].astype(np.intp, copy=False)
        is_legal = masks[np.arange(len(masks))[:, None], choices + self._offsets]
        if not is_legal.all():
            index = np.argwhere(~is_legal)[0, 0]
            raise ValueError(f"the action mask of simulator {index} forbids the action {actions[index].tolist()}")

    def check(self, masks: Masks) -> None:
        """Raise SimulatorError unless all masks [B, M] leave a legal option for every choice."""
        is_possible = np.logical_or.reduceat(masks, self._offsets, axis=1)
        if not is_possible.all():
            choice = f" for choice {np.argwhere(~is_possible)[0, 1]} of {self._space}" if len(self.sizes) > 1 else ""
            raise SimulatorError(
                f"{self._id} gave an action mask that allows no action{choice}, although the episode has not ended; "
                "end the episode in that state, or add an action that is always legal, such as a pass"
            )

    def _convert(self, masks: Any, batch: tuple[int, ...]) -> Masks:
        try:
            array = np.asarray(masks)
        except ValueError as error:
            raise self._shape_error("parts of different lengths") from error
        if array.dtype.kind not in "biuf":
            raise self._shape_error(f"{masks!r:.80}")
        if array.shape[: len(batch)] != batch or array.size != math.prod(batch) * self.size:
            raise self._shape_error(f"shape {list(array.shape)}" + (f" for {batch[0]} simulators" if batch else ""))
        legal: Masks = array.astype(np.bool_)
        if array.dtype.kind != "b" and (others := array[array != legal]).size:
            raise SimulatorError(
                f"{self._id} gave an action mask with the value {others[0]}; "
                "use True or 1 for legal actions and False or 0 for illegal ones"
            )
        return legal.reshape(*batch, self.size)

    def _shape_error(self, found: str) -> SimulatorError:
        return SimulatorError(
            f"the action mask of {self._id} must have shape [{self.size}] for the action space {self._space}, "
            f"got {found}; give one flag per action, and for several choices the flags of all in a row"
        )


def _list_keys(tree: Any) -> list[tuple[Any, ...]]:
    """Return the paths to all keys of nested dictionaries or Dicts."""
    return [(key, *rest) for key in tree for rest in ((), *_list_keys(tree[key]))] if isinstance(tree, Mapping) else []


def _count_flags(masks: Any) -> int:
    return sum(map(_count_flags, masks)) if isinstance(masks, list | tuple) else math.prod(np.shape(masks))


def sample_legal_actions(masks: Masks, action_space: gymnasium.Space[Any], rng: np.random.Generator) -> Any:
    """Draw actions [B, ...], counted from 0, uniformly from those that the masks [B, M] allow."""
    scores = np.where(masks, rng.random(masks.shape), -1.0)
    choices = np.split(scores, np.cumsum(list_choice_sizes(action_space))[:-1], axis=1)
    actions = np.stack([choice.argmax(1) for choice in choices], axis=1)
    if isinstance(action_space, MixedSpace):  # a policy starts near 0, whatever the bounds
        rows = rng.normal(size=(len(masks), *action_space.shape)).clip(action_space.low, action_space.high)
        rows[:, : len(choices)] = actions
        return rows.astype(np.float32)
    return actions[:, 0] if isinstance(action_space, spaces.Discrete) else actions
