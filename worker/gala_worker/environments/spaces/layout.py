"""The layouts of a policy's observations and actions, which a model file records to match them with an environment's.

A layout lists the entries in the order that they had in training. Each has its `key`, the kind of its `space`, its
`shape`, and as `bounds` the CRC-32 of its lower and upper bounds as little-endian float32, which an image has many of.
A tokeniser's ids also have a checksum of its `vocabulary` and its way of splitting text.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence
from typing import Any, Final

import numpy as np
from gymnasium import spaces

from gala.errors import CheckpointError
from gala_worker.environments.spaces.observations import walk_space
from gala_worker.environments.spaces.packing import Keys, list_entries
from gala_worker.environments.spaces.tokens import VOCABULARY

Layout = Sequence[Mapping[str, Any]]

MAX_SHOWN_ENTRIES: Final = 6
_KINDS: Final = (spaces.Box, spaces.Discrete, spaces.MultiDiscrete, spaces.MultiBinary)


def describe_layout(space: spaces.Box) -> Layout:
    """Return the layout of a policy's observation space without its mask."""
    return [_describe_entry(entry.keys, entry.original) for entry in list_entries(space).values()]


def describe_action_layout(space: spaces.Space[Any]) -> Layout | None:
    """Return the layout of the Dict or Tuple behind a policy's action space; None for other actions."""
    original = getattr(space, "original", None)
    return None if original is None else [_describe_entry(*each) for each in walk_space(original)]


def _describe_entry(keys: Keys, space: spaces.Space[Any]) -> dict[str, Any]:
    return {
        "key": "/".join(map(str, keys)),
        "space": next(kind.__name__ for kind in _KINDS if isinstance(space, kind)),
        "shape": list(map(int, space.shape or ())),
        "bounds": _hash_bounds(space),
        **({"vocabulary": getattr(space, VOCABULARY)} if hasattr(space, VOCABULARY) else {}),
    }


def reorder(space: spaces.Space[Any], names: Sequence[str]) -> spaces.Space[Any]:
    """Return the space with its entries `names` in that order and others in place; unchanged if it lacks one."""
    places = {"/".join(map(str, keys)): keys for keys, _ in walk_space(space)}
    if not names or not places.keys() >= set(names):
        return space

    def arrange(inner: Any, keys: Keys) -> Any:
        if isinstance(inner, spaces.Tuple):
            return spaces.Tuple(arrange(part, (*keys, index)) for index, part in enumerate(inner))
        if not isinstance(inner, spaces.Dict):
            return inner
        named = dict.fromkeys(places[name][len(keys)] for name in names if places[name][: len(keys)] == keys)
        in_turn = iter(named)
        order = [next(in_turn) if key in named else key for key in inner]
        return spaces.Dict([(key, arrange(inner[key], (*keys, key))) for key in order])

    arranged: spaces.Space[Any] = arrange(space, ())
    return arranged


def check_vocabularies(path: object, trained: Layout | None, given: Layout | None) -> None:
    """Raise CheckpointError if a model was trained on the ids of another tokeniser."""
    there = {str(each.get("key")): each["vocabulary"] for each in trained or () if "vocabulary" in each}
    for each in given or ():
        if "vocabulary" in each and there.get(each["key"], each["vocabulary"]) != each["vocabulary"]:
            raise CheckpointError(
                f"{path} was trained with another tokeniser for {each['key']}; give Tokenize the training's tokenizer"
            )


def describe_difference(trained: Layout, given: Layout, *, compares_bounds: bool) -> str:
    """Return the first difference between the layout of a training and that of an environment, or ""."""
    there, here = map(_format_entries, (trained, given))
    if there != here:
        shown = (
            ", ".join(each[:MAX_SHOWN_ENTRIES]) + ", ..." * (len(each) > MAX_SHOWN_ENTRIES) for each in (there, here)
        )
        return "they were {}, and are {}".format(*shown)
    differing = [new["key"] for old, new in zip(trained, given, strict=True) if old.get("bounds") != new["bounds"]]
    return f"the bounds of {differing[0] or 'the observation'} differ" if differing and compares_bounds else ""


def _format_entries(layout: Layout) -> list[str]:
    return [f"{each.get('key') or ''} {each.get('space')}{each.get('shape') or ''}".strip() for each in layout]


def _hash_bounds(space: Any) -> int:
    names = ("low", "high") if isinstance(space, spaces.Box) else ("start", "nvec", "n")
    with np.errstate(over="ignore"):
        bounds = (np.asarray(getattr(space, name, ()), np.float64).astype("<f4") + np.float32(0) for name in names)
        return zlib.crc32(b"".join(each.tobytes() for each in bounds))
