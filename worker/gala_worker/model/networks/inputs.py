"""The way from the simulators' rows to the inputs of one trunk, which may see only some entries of an observation."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from gymnasium import spaces
from torch import Tensor

from gala.errors import Problem, SpecError
from gala_worker.environments.spaces.packing import Keys, MaskedSpace, Position, RawSpace, join_entries, list_entries
from gala_worker.model.networks.multi_input import PackedReader


@dataclass(frozen=True, slots=True)
class Feed:
    """Reads one trunk's part of observations that have no action mask."""

    reader: PackedReader | None = None
    """Required if the part is a `PackedSpace`."""
    is_vector: bool | None = None
    """Whether a part that is not packed is read as a vector. None: if it has one axis."""
    space: spaces.Box | None = None
    """The space of the part; None if it is the whole observation."""
    columns: Sequence[slice] = ()
    """The part's entries within a row."""
    hidden: Sequence[tuple[str, slice, spaces.Box]] = ()
    """The name, the columns and the space of each other entry."""

    def select(self, observations: Tensor) -> Tensor:
        """Return the part [B, ...] of observations [B, ...]."""
        if self.space is None:
            return observations
        part = torch.cat([observations[:, columns] for columns in self.columns], 1)
        return _reinterpret(part, self.space)

    def extract_hidden(self, observations: Tensor) -> dict[str, Tensor]:
        """Return a copy [B, ...] of each entry of observations [B, N] that the trunk does not see."""
        return {
            name: _reinterpret(observations[:, columns].clone(memory_format=torch.contiguous_format), space)
            for name, columns, space in self.hidden
        }

    def extract_vector(self, part: Tensor) -> Tensor | None:
        """Return the unnormalised float32 vector [B, D] of the result of `select`, or None if it has none."""
        if self.reader is not None:
            return self.reader.extract_vector(part) if self.reader.vector_size else None
        is_vector = part.ndim <= 2 if self.is_vector is None else self.is_vector
        return part.flatten(1).to(torch.float32) if is_vector else None

    def build_inputs(self, vector: Tensor | None, part: Tensor) -> Tensor:
        """Return the trunk's inputs for the result of `select` and its normalised vector."""
        if vector is None:
            return part
        return vector if self.reader is None else self.reader.build_inputs(vector, part)


def hide_entries(space: spaces.Box, names: Sequence[str] | None, field: str) -> spaces.Box:
    """Return a policy's observation space without the entries at or below the Dict keys `names`.

    Raises:
        SpecError: a name is no such key, or no entry is left. `field` is the path of the names in the spec.
    """
    if not names:
        return space
    if isinstance(space, MaskedSpace):
        return MaskedSpace(hide_entries(space.inner, names, field), space.mask_size)
    entries = list_entries(space)
    paths = {name: list_dict_paths(entry.keys) for name, entry in entries.items()}
    known = list(dict.fromkeys(path for each in paths.values() for path in each))
    if unknown := [name for name in names if name not in known]:
        remedy = f"its keys are {', '.join(known)}" if known else "make the environment's observation space a Dict"
        raise SpecError(
            [Problem(path=field, value=unknown[0], message="must name keys of the observation", remedy=remedy)]
        )
    kept = {name: entry for name, entry in entries.items() if set(names).isdisjoint(paths[name])}
    if not kept:
        message, remedy = "must not name the whole observation", "leave at least one entry for each network"
        raise SpecError([Problem(path=field, value=list(names), message=message, remedy=remedy)])
    return RawSpace(kept) if isinstance(space, RawSpace) else join_entries(kept)


def list_dict_paths(keys: Keys) -> list[str]:
    """Return the names of an entry and of the Dicts around it, such as `arm` and `arm/torque`, up to any Tuple."""
    depth = next((index for index, key in enumerate(keys) if isinstance(key, Position)), len(keys))
    return ["/".join(map(str, keys[: index + 1])) for index in range(depth)]


def unpack_raw(space: RawSpace, rows: Tensor) -> list[Tensor]:
    """Return a copy [B, ...] of each entry of byte rows [B, N], in its shape and dtype."""
    copies = (
        rows.flatten(1)[:, columns].clone(memory_format=torch.contiguous_format) for columns in space.slices.values()
    )
    return [_reinterpret(copy, part) for copy, part in zip(copies, space.parts.values(), strict=True)]


def nest(
    items: Iterable[tuple[Keys, Any]], make_dict: Callable[[Any], Any] = dict, make_tuple: Callable[[Any], Any] = tuple
) -> Any:
    """Arrange values in the Dicts and Tuples that their keys describe."""
    groups: dict[Any, list[tuple[Keys, Any]]] = {}
    for keys, value in items:
        if not keys:
            return value
        groups.setdefault(keys[0], []).append((keys[1:], value))
    parts = [(key, nest(group, make_dict, make_tuple)) for key, group in groups.items()]
    return make_tuple([part for _, part in parts]) if isinstance(parts[0][0], Position) else make_dict(parts)


def nest_spaces(items: Iterable[tuple[Keys, spaces.Space[Any]]]) -> spaces.Space[Any]:
    """Arrange spaces in the Dict and Tuple spaces that their keys describe."""
    nested: spaces.Space[Any] = nest(items, spaces.Dict, spaces.Tuple)
    return nested


def _reinterpret(rows: Tensor, space: spaces.Box) -> Tensor:
    """View contiguous rows [B, N] as a batch of `space`."""
    dtype = getattr(torch, np.dtype(space.dtype).name)
    return rows.view(-1).view(dtype).view(len(rows), *space.shape)
