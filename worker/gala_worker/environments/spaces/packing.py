"""Packing of images, vectors and action masks into one row per simulator.

Rollouts, messages and recordings thus hold one array for any environment, and pixels stay bytes; as float32 they would
be four times as large. The policy unpacks the rows (`model.multi_input`).
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
from gymnasium import Space, spaces

Rows = npt.NDArray[np.uint8]
Keys = tuple[Any, ...]


class Position(int):
    """The key of a Tuple's part. A Dict's keys may be integers too."""


class Entry(NamedTuple):
    """One array of an environment's observation."""

    keys: Keys
    """The path to it through Dicts and Tuples; empty if it is the whole observation."""
    original: Space[Any]
    """Its space in the environment."""
    space: spaces.Box
    """Its space as rows hold it."""


class EntrySpace(spaces.Box):
    """A space whose values hold one or more entries of an observation in a row."""

    def __init__(self, entries: Mapping[str, Entry], low: npt.NDArray[Any], high: npt.NDArray[Any]) -> None:
        self.entries = dict(entries)
        """The entries by name, in their order within a row. A name is the entry's keys, joined by slashes."""
        self.slices: dict[str, slice] = {}
        """The columns of each entry within a flattened row."""
        end = 0
        for name, entry in entries.items():
            start, end = end, end + entry.space.low.nbytes // low.itemsize
            self.slices[name] = slice(start, end)
        super().__init__(low, high, dtype=low.dtype.type)


def list_entries(space: spaces.Box) -> dict[str, Entry]:
    """Return the entries of a policy's observation space without its mask. Atari's plain Box is one entry."""
    return space.entries if isinstance(space, EntrySpace) else {"": Entry((), space, space)}


def join_entries(entries: Mapping[str, Entry]) -> EntrySpace:
    """Return the space of converted entries: one image, one vector, or a `PackedSpace` if an image is among several."""
    parts = {name: entry.space for name, entry in entries.items()}
    if len(parts) > 1 and any(len(part.shape) == 3 for part in parts.values()):
        return PackedSpace(parts, entries)
    low, high = zip(*((part.low, part.high) for part in parts.values()), strict=True)
    return EntrySpace(entries, np.concatenate(low), np.concatenate(high))


class _ByteSpace(EntrySpace):
    """A space of byte rows [N] that hold each entry in its dtype."""

    def __init__(self, entries: Mapping[str, Entry]) -> None:
        size = sum(entry.space.low.nbytes for entry in entries.values())
        super().__init__(entries, np.zeros(size, np.uint8), np.full(size, 255, np.uint8))
        self.parts = {name: entry.space for name, entry in entries.items()}
        """The entries' spaces by name, in their order within a row."""

    def pack(self, shown: Mapping[str, npt.NDArray[Any]]) -> Rows:
        """Pack a batch [B, ...] of each part into rows [B, N]."""
        flat = (shown[name].reshape(len(shown[name]), -1) for name in self.parts)
        return np.concatenate([np.ascontiguousarray(part).view(np.uint8) for part in flat], axis=1)

    def unpack(self, rows: Rows) -> dict[str, npt.NDArray[Any]]:
        """Return a copy [B, ...] of each part of rows [B, N]."""
        return {
            name: rows[:, self.slices[name]].copy().view(part.dtype).reshape(len(rows), *part.shape)
            for name, part in self.parts.items()
        }

    def __repr__(self) -> str:
        return str(spaces.Dict({**self.parts}))


class RawSpace(_ByteSpace):
    """A space of byte rows [N] with the entries unconverted, for `spec.policy.rawObservations`."""


class PackedSpace(_ByteSpace):
    """A space of byte rows [N]: all vectors as float32, then all images in their dtypes, smallest image first."""

    def __init__(self, parts: Mapping[str, spaces.Box], entries: Mapping[str, Entry] | None = None) -> None:
        """`parts` are images, uint8 or float32 [C, H, W], and vectors, float32 [D]. `entries` give their origins."""
        entries = entries or {name: Entry((name,), part, part) for name, part in parts.items()}
        vectors = [name for name, part in parts.items() if len(part.shape) == 1]
        images = sorted(parts.keys() - vectors, key=lambda name: (min(parts[name].shape[1:]), name))
        super().__init__({name: entries[name] for name in (*vectors, *images)})
        self.images = [parts[name].shape for name in images]
        self.num_floats = sum(parts[name].shape[0] for name in vectors)
        """The total length of the vectors."""

    def floats(self, rows: Rows) -> npt.NDArray[np.float32]:
        """Return all floats [..., F] of rows [..., N]: the vectors, then the pixels of float32 images."""
        chosen = [rows[..., self.slices[name]] for name, part in self.parts.items() if part.dtype == np.float32]
        return np.ascontiguousarray(np.concatenate([rows[..., :0], *chosen], axis=-1)).view(np.float32)

    def largest_image(self, row: Rows) -> npt.NDArray[Any]:
        """Return the largest image [C, H, W] of one row, in its dtype."""
        name, part = next(reversed(self.parts.items()))
        return np.ascontiguousarray(row[self.slices[name]]).view(part.dtype).reshape(part.shape)


class MaskedSpace(spaces.Box):
    """A space of rows [N + M] in `inner`'s dtype: a flattened observation, then the action mask, 1 for legal."""

    def __init__(self, inner: spaces.Box, mask_size: int) -> None:
        self.inner = inner
        """The space without the mask: a vector, an image, a `PackedSpace` or a `RawSpace`."""
        self.mask_size = mask_size
        """M, the length of `masks.Masks`."""
        self._inner_size = math.prod(inner.shape)
        low = np.concatenate((inner.low.reshape(-1), np.zeros(mask_size, inner.dtype)))
        high = np.concatenate((inner.high.reshape(-1), np.ones(mask_size, inner.dtype)))
        super().__init__(low, high, dtype=low.dtype.type)

    def join(self, observations: npt.NDArray[Any], masks: npt.NDArray[np.bool_]) -> npt.NDArray[Any]:
        """Return the rows [B, N + M] for observations [B, ...] of `inner` and masks [B, M]."""
        return np.concatenate((observations.reshape(len(observations), -1), masks), axis=1, dtype=self.dtype)

    def split(self, rows: Any) -> tuple[Any, Any]:
        """Return the observations of `inner` and the bool masks [..., M] of rows [..., N + M], an array or a tensor.

        The observations are a view and not contiguous.
        """
        observations = rows[..., : self._inner_size].reshape(*rows.shape[:-1], *self.inner.shape)
        return observations, rows[..., self._inner_size :] != 0

    def __repr__(self) -> str:
        return f"{self.inner} with an action mask of {self.mask_size}"
