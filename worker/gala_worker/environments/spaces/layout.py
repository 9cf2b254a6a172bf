"""The layout of a policy's observations, which a model file records so that `gala.load` can compare an environment's.

It lists the entries in the order in which the policy reads them. Each has its `key`, the kind of its `space`, its
`shape`, and as `bounds` the CRC-32 of its lower and upper bounds as little-endian float32, which an image has many of.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence
from typing import Any, Final

import numpy as np
from gymnasium import spaces

from gala_worker.environments.spaces.packing import list_entries

Layout = Sequence[Mapping[str, Any]]

MAX_SHOWN_ENTRIES: Final = 6
_KINDS: Final = (spaces.Box, spaces.Discrete, spaces.MultiDiscrete, spaces.MultiBinary)


def describe_layout(space: spaces.Box) -> Layout:
    """Return the layout of a policy's observation space without its mask."""
    return [
        {
            "key": name,
            "space": next(kind.__name__ for kind in _KINDS if isinstance(entry.original, kind)),
            "shape": list(map(int, entry.original.shape or ())),
            "bounds": _hash_bounds(entry.original),
        }
        for name, entry in list_entries(space).items()
    ]


def describe_difference(trained: Layout, given: Layout, *, compares_bounds: bool) -> str:
    """Return the first difference between the observations of a training and those of an environment, or ""."""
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
