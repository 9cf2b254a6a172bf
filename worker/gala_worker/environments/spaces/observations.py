"""Conversion of an environment's observations to the few kinds that the networks take (docs/reference/environments.md).

* An image or a stack of images: `[C, H, W]`, uint8 or float32, with the stack folded into the channels.
* Any other Box, and MultiBinary: a flat float32 vector.
* Discrete: one-hot. MultiDiscrete: concatenated one-hot vectors.
* Dict and Tuple of these: one concatenated vector or, if they contain images, a row of bytes (`packing`).

Under conventions 1, only a uint8 Box with two or three axes is an image. Raw observations are not converted: their
entries are packed into a row of bytes as they are.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator
from typing import Any, Final, NamedTuple

import gymnasium
import numpy as np
import numpy.typing as npt
from gymnasium import spaces

from gala.errors import SimulatorError
from gala.formats.conventions import is_original
from gala_worker.environments.base import Flags
from gala_worker.environments.spaces.packing import Entry, Keys, PackedSpace, Position, RawSpace, join_entries

MAX_ONE_HOT: Final = 65_536
"""The length of the longest one-hot vector. A larger Discrete becomes one one-hot vector per digit in `DIGIT_BASE`."""
DIGIT_BASE: Final = 1024
MIN_MATRIX_SIDE: Final = 20
"""The side from which any matrix counts as an image. Smaller ones are often tables, such as vehicles x features."""
MIN_GRID_SIDE: Final = 10
"""The side from which a Box with channels counts as an image, if it is square or has its channels last."""
TOKENIZE_REMEDY: Final = (
    "add {id: 'gala_worker.text:Tokenize'} to spec.environment.wrappers, as `gala init instructions` does"
)

Converter = Callable[[Any, Flags | None], npt.NDArray[Any]]
"""Converts a batch. The flags `[B]` mark terminal observations, which may hold anything."""


class _Leaf(NamedTuple):
    space: spaces.Box
    convert: Converter


def adapt_observations(
    environment_id: str, space: gymnasium.Space[Any], conventions: int, *, raw: bool = False
) -> tuple[spaces.Box, Converter]:
    """Return the policy's observation space, and a function that converts a batch from `space` to it.

    With `raw`, that space is a `RawSpace`.

    Raises:
        SimulatorError: the space is not supported. The function raises it for a value outside a discrete space.
    """
    entries: dict[str, Entry] = {}
    converters: dict[str, Converter] = {}
    for keys, inner in walk_space(space):
        if is_text(inner):
            continue
        name = "/".join(map(str, keys))
        if name in entries:
            raise SimulatorError(f"spec.environment.id: {environment_id} has two observations {name!r}; rename one")
        leaf = _keep_leaf(inner) if raw else _adapt_leaf(environment_id, inner, name, conventions)
        if leaf is None:
            raise _unsupported(environment_id, space, keys, inner)
        entries[name] = Entry(keys, inner, leaf.space)
        converters[name] = _select(keys, leaf.convert) if keys else leaf.convert
    if not entries:
        raise _unsupported(environment_id, space, (), space)
    joined = RawSpace(entries) if raw else join_entries(entries)
    if isinstance(joined, RawSpace | PackedSpace):
        pack = joined.pack

        def to_bytes(batch: Any, over: Flags | None) -> npt.NDArray[Any]:
            return pack({name: convert(batch, over) for name, convert in converters.items()})

        return joined, _replace_terminal_rows(to_bytes) if raw else to_bytes
    if len(entries) == 1:
        return joined, next(iter(converters.values()))
    return joined, lambda batch, over: np.concatenate([convert(batch, over) for convert in converters.values()], axis=1)


def walk_space(space: gymnasium.Space[Any], keys: Keys = ()) -> Iterator[tuple[Keys, gymnasium.Space[Any]]]:
    """Yield the leaves of a nested Dict or Tuple, each with the keys that lead to it."""
    if not isinstance(space, spaces.Dict | spaces.Tuple) or not space.spaces:
        yield keys, space
        return
    for key, inner in space.spaces.items() if isinstance(space, spaces.Dict) else enumerate(space.spaces):
        yield from walk_space(inner, (*keys, key if isinstance(space, spaces.Dict) else Position(key)))


def remove_keys(space: gymnasium.Space[Any], names: Collection[str], prefix: str = "") -> gymnasium.Space[Any]:
    """Return a nested Dict without the keys `names`, such as `arm/torque`, and without the Dicts that this empties."""
    if not isinstance(space, spaces.Dict) or not any(name.startswith(prefix) for name in names):
        return space
    kept = (
        (key, remove_keys(part, names, f"{prefix}{key}/"))
        for key, part in space.items()
        if f"{prefix}{key}" not in names
    )
    return spaces.Dict([(key, part) for key, part in kept if not isinstance(part, spaces.Dict) or part.spaces])


def describe_encoding(entry: Entry) -> str:
    """Return the conversion of an entry that is not raw, in a few words."""
    if isinstance(entry.original, spaces.Discrete | spaces.MultiDiscrete):
        has_digits = OneHotEncoder("", entry.original, "").units.max() > 1
        return f"one-hot by digits in base {DIGIT_BASE}, lowest first" if has_digits else "one-hot"
    return "channels first" if len(entry.space.shape) == 3 else "flattened"


def is_text(space: gymnasium.Space[Any]) -> bool:
    """Return whether the space holds strings, like Text and MiniGrid's MissionSpace."""
    return isinstance(space, spaces.Text) or (space.dtype is not None and space.dtype.kind in "US")


def abbreviate_space(space: gymnasium.Space[Any]) -> str:
    """Return the space's description, cut to a length that suits a message."""
    text = " ".join(str(space).split())
    return text if len(text) <= 120 else text[:117] + "..."


def _select(keys: Keys, convert: Converter) -> Converter:
    def select(batch: Any, over: Flags | None) -> npt.NDArray[Any]:
        for key in keys:
            batch = batch[key]
        return convert(batch, over)

    return select


def _keep_leaf(space: gymnasium.Space[Any]) -> _Leaf | None:
    """Return a space without parts as a Box of the same shape and dtype, or None if it is not supported."""
    box: Any = space
    if isinstance(space, spaces.Discrete | spaces.MultiDiscrete):
        sizes = space.n if isinstance(space, spaces.Discrete) else space.nvec
        low, high = (np.asarray(bound, space.dtype) for bound in (space.start, space.start + (sizes - 1)))
        box = spaces.Box(low, high, dtype=low.dtype.type)
    elif isinstance(space, spaces.MultiBinary):
        box = spaces.Box(0, 1, space.shape, np.int8)
    if not isinstance(box, spaces.Box) or 0 in box.shape:
        return None
    return _Leaf(box, lambda batch, _: np.asarray(batch, box.dtype))


def _replace_terminal_rows(pack: Converter) -> Converter:
    """Return `pack` with each terminal observation replaced by the simulator's previous one.

    No constant can stand in for it. Zeros may be outside the space, or mean an empty set, whose mean is NaN; the loss
    masks these rows, but NaN times a zero gradient is still NaN.
    """
    previous: npt.NDArray[Any] | None = None

    def convert(batch: Any, over: Flags | None) -> npt.NDArray[Any]:
        nonlocal previous
        rows = pack(batch, over)
        if over is not None and previous is not None and previous.shape == rows.shape:
            rows[over] = previous[over]
        previous = rows
        return rows

    return convert


def _adapt_leaf(environment_id: str, space: gymnasium.Space[Any], name: str, conventions: int) -> _Leaf | None:
    """Return the conversion for a space without parts, or None if it is not supported."""
    if isinstance(space, spaces.Box):
        if 0 in space.shape:
            raise SimulatorError(
                f"spec.environment.id: {environment_id} has the observation space {abbreviate_space(space)}, whose "
                f"axes must be at least 1 long, got {list(space.shape)}; return at least one number, even a constant"
            )
        if _is_image(space, conventions):
            return _adapt_image(space)
        return _Leaf(make_float_box(space.low.reshape(-1), space.high.reshape(-1)), _flatten)
    if isinstance(space, spaces.MultiBinary):
        return _Leaf(spaces.Box(0.0, 1.0, (math.prod(space.shape),), np.float32), _flatten)
    if isinstance(space, spaces.Discrete | spaces.MultiDiscrete):
        encoder = OneHotEncoder(environment_id, space, name)
        return _Leaf(spaces.Box(0.0, 1.0, (encoder.size,), np.float32), encoder)
    return None


def make_float_box(low: npt.NDArray[Any], high: npt.NDArray[Any]) -> spaces.Box:
    """Return a float32 Box with these bounds. Those beyond float32's range become infinite."""
    with np.errstate(over="ignore"):
        return spaces.Box(low.astype(np.float32), high.astype(np.float32), dtype=np.float32)


def _flatten(batch: npt.NDArray[Any], _: Flags | None) -> npt.NDArray[Any]:
    return batch.reshape(len(batch), -1).astype(np.float32, copy=False)


def _find_height_axis(shape: tuple[int, ...]) -> int:
    """Return the first of the two adjacent axes whose shorter one is longest; of equal pairs, the last."""
    return max(range(len(shape) - 1), key=lambda axis: (min(shape[axis : axis + 2]), axis))


def _is_image(space: spaces.Box, conventions: int) -> bool:
    shape = space.shape
    if space.dtype == np.uint8 and len(shape) in (2, 3):
        return True
    if is_original(conventions) or len(shape) < 2:
        return False
    axis = _find_height_axis(shape)
    height, width = shape[axis : axis + 2]
    # The columns of a table have separate bounds, whereas an image's can differ only between channels.
    first_pixel = (*[slice(None)] * axis, slice(1), slice(1))
    if any((bound != bound[first_pixel]).any() for bound in (space.low, space.high)):
        return False
    is_grid = len(shape) > 2 and (height == width or axis + 2 < len(shape) or space.dtype == np.uint8)
    return min(height, width) >= (MIN_GRID_SIDE if is_grid else MIN_MATRIX_SIDE)


def split_image_shape(shape: tuple[int, ...]) -> tuple[int, int, int, int]:
    """Return an image's shape as four axes: the channels before its height, height, width, and the channels after."""
    axis = _find_height_axis(shape)
    return math.prod(shape[:axis]), shape[axis], shape[axis + 1], math.prod(shape[axis + 2 :])


def _adapt_image(space: spaces.Box) -> _Leaf:
    """Move all axes but height and width into the channels, in their order: a stack's newest frame comes last."""
    before, height, width, after = split_image_shape(space.shape)

    def fold(batch: npt.NDArray[Any]) -> npt.NDArray[Any]:
        frames = batch.reshape(len(batch), before, height, width, after).transpose(0, 1, 4, 2, 3)
        return frames.reshape(len(batch), before * after, height, width)

    if space.dtype == np.uint8:
        image = spaces.Box(0, 255, (before * after, height, width), np.uint8)
        return _Leaf(image, lambda batch, _: fold(batch).astype(np.uint8, copy=False))

    def convert(batch: npt.NDArray[Any], over: Flags | None) -> npt.NDArray[Any]:
        images = np.array(fold(batch), np.float32, order="C")
        if over is not None:
            images[over] = 0.0  # the loss masks these rows, but NaN times a zero gradient is still NaN
        return images

    return _Leaf(make_float_box(fold(space.low[None])[0], fold(space.high[None])[0]), convert)


class OneHotEncoder:
    """A `Converter` for Discrete and MultiDiscrete observations."""

    def __init__(self, environment_id: str, space: spaces.Discrete[Any] | spaces.MultiDiscrete, name: str) -> None:
        self._id, self._space, self._name = environment_id, space, name
        sizes = space.n if isinstance(space, spaces.Discrete) else space.nvec
        self._sizes = np.asarray(sizes, np.uint64).reshape(-1)
        self.starts = np.asarray(space.start, np.int64).reshape(-1)
        digits = [
            (column, *digit) for column, size in enumerate(self._sizes.tolist()) for digit in _split_into_digits(size)
        ]
        self.columns, self.units, self.lengths = np.array(digits, np.int64).T
        """For each one-hot vector: its column in the observation, the unit of its digit, and its length."""
        self.offsets = np.cumsum(self.lengths) - self.lengths
        self.size = int(self.lengths.sum())

    def __call__(self, batch: npt.NDArray[Any], over: Flags | None) -> npt.NDArray[Any]:
        indices = batch.reshape(len(batch), -1).astype(np.int64, copy=False) - self.starts
        is_outside = indices.view(np.uint64) >= self._sizes  # a negative index is a very large unsigned one
        if is_outside.any():
            if (wrong := is_outside.any(1) if over is None else is_outside.any(1) & ~over).any():
                raise self._outside_error(batch[wrong][0])
            indices[is_outside] = 0
        if len(self.columns) > len(self._sizes):
            indices = indices[:, self.columns] // self.units % self.lengths
        rows = np.zeros((len(indices), self.size), np.float32)
        rows[np.arange(len(rows))[:, None], indices + self.offsets] = 1.0
        return rows

    def _outside_error(self, value: npt.NDArray[Any]) -> SimulatorError:
        key = f" (key {self._name!r})" if self._name else ""
        return SimulatorError(
            f"{self._id}: observation {value.tolist()}{key} is not in {abbreviate_space(self._space)}; "
            "enlarge the observation space, or give it start= if the values are not counted from 0"
        )


def _split_into_digits(size: int) -> list[tuple[int, int]]:
    """Return the unit and the number of values of each digit that encodes an index below `size`."""
    if size <= MAX_ONE_HOT:
        return [(1, size)]
    digits, unit = [], 1
    while unit < size:
        digits.append((unit, min(DIGIT_BASE, -(-size // unit))))
        unit *= DIGIT_BASE
    return digits


def _unsupported(
    environment_id: str, space: gymnasium.Space[Any], keys: Keys, inner: gymnasium.Space[Any]
) -> SimulatorError:
    """Return the error for the part `inner` of `space`, with a remedy that suits it."""
    numeric = spaces.Box | spaces.Discrete | spaces.MultiDiscrete | spaces.MultiBinary
    leaves = list(walk_space(space)) if keys else []
    refused = {path[0] for path, leaf in leaves if not isinstance(leaf, numeric) and not is_text(leaf)}
    kept = list(dict.fromkeys(path[0] for path, leaf in leaves if path[0] not in refused and not is_text(leaf)))
    remedy = "write a gymnasium.ObservationWrapper that returns a Box, and list it in spec.environment.wrappers"
    if all(is_text(leaf) for _, leaf in walk_space(inner)):
        remedy = f"for a tokeniser's ids, {TOKENIZE_REMEDY}"
    elif kept:
        remedy = (
            "to leave it out, add to spec.environment.wrappers: "
            f"{{id: 'gymnasium.wrappers:FilterObservation', kwargs: {{filter_keys: {kept}}}}}"
        )
    key = f" at the key {'/'.join(map(str, keys))!r}" if keys else ""
    return SimulatorError(
        f"spec.environment.id: {environment_id} has the observation space {abbreviate_space(inner)}{key}, "
        f"which is not supported; {remedy}"
    )
