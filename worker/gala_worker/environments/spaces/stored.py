"""An environment's spaces as JSON, with which a model is loaded and exported without its simulator."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import gymnasium
import numpy as np
from gymnasium import spaces

OWN_SPACES: Final = "environment_spaces"
"""The attribute of a policy's observation space for the `EnvironmentSpaces` that it was made from."""
MAX_BOUNDS: Final = 10_000
"""Spaces with more bounds that differ are not stored."""
_ARRAYS: Final[dict[type, tuple[str, ...]]] = {
    spaces.Box: ("low", "high"),
    spaces.Discrete: ("n", "start"),
    spaces.MultiDiscrete: ("nvec", "start"),
}
_KINDS: Final = {it.__name__: it for it in (*_ARRAYS, spaces.MultiBinary, spaces.Tuple, spaces.Dict)}


class EnvironmentSpaces(NamedTuple):
    """The spaces of one environment, with its wrappers."""

    observation: gymnasium.Space[Any]
    action: gymnasium.Space[Any]
    has_masks: bool

    def to_json(self) -> list[Any] | None:
        """Return None for a space of another class than Gymnasium's plain ones."""
        try:
            return [_encode(self.observation), _encode(self.action), self.has_masks]
        except TypeError:
            return None

    @classmethod
    def from_json(cls, stored: Any) -> EnvironmentSpaces:
        """Raises: LookupError, TypeError, ValueError or AssertionError if it is damaged."""
        return cls(_decode(*stored[0]), _decode(*stored[1]), bool(stored[2]))


def _encode(space: Any) -> list[Any]:
    if (kind := type(space)) not in _KINDS.values() or (kind is spaces.Dict and {*map(type, space)} - {str}):
        raise TypeError(kind)
    if kind not in _ARRAYS:
        if kind is spaces.MultiBinary:
            return [kind.__name__, np.asarray(space.n).tolist()]
        parts = [*map(_encode, space)] if kind is spaces.Tuple else [[key, _encode(it)] for key, it in space.items()]
        return [kind.__name__, parts]
    arrays = (np.ravel(getattr(space, name)) for name in _ARRAYS[kind])
    sides = [each[:1] if (each == each[:1]).all() else each for each in arrays]
    if max(map(len, sides)) > MAX_BOUNDS:
        raise TypeError(kind)
    # As text, since JSON has no infinity.
    return [kind.__name__, [[*map(str, each.tolist())] for each in sides], str(space.dtype), [*map(int, space.shape)]]


def _decode(name: str, parts: Any, dtype: str = "", shape: Any = ()) -> Any:
    kind: Any = _KINDS[name]
    if kind in _ARRAYS:
        arrays = (np.array(each) == "True" if dtype == "bool" else np.array(each, dtype) for each in parts)
        sides = (np.resize(each, shape) if kind is not spaces.Discrete else each[0] for each in arrays)
        return kind(**dict(zip(_ARRAYS[kind], sides, strict=True)), dtype=np.dtype(dtype).type)
    if kind is spaces.MultiBinary:
        return kind(parts)
    return kind([_decode(*it) for it in parts] if kind is spaces.Tuple else [(key, _decode(*it)) for key, it in parts])
