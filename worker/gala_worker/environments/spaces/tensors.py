"""The torch tensors of a batched environment: their copies on the host, and their conversion on their own device.

Only an environment that has imported torch can return tensors, so this module imports it no earlier.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

import gymnasium
import numpy as np
from gymnasium import spaces

from gala.errors import SimulatorError
from gala_worker.environments.base import Flags
from gala_worker.environments.spaces.observations import split_image_shape
from gala_worker.environments.spaces.packing import Keys, MaskedSpace, PackedSpace, RawSpace, list_entries
from gala_worker.system.hardware.transfer import download, upload

if TYPE_CHECKING:
    import torch
    from torch import Tensor


def is_tensor(value: Any) -> bool:
    """Return whether the value is a torch tensor."""
    return (module := sys.modules.get("torch")) is not None and isinstance(value, module.Tensor)


def map_leaves(function: Callable[[Any], Any], tree: Any) -> Any:
    """Apply a function to everything in nested dictionaries and tuples."""
    if isinstance(tree, Mapping):
        return {key: map_leaves(function, part) for key, part in tree.items()}
    return tuple(map_leaves(function, part) for part in tree) if isinstance(tree, tuple) else function(tree)


def list_leaves(tree: Any) -> list[Any]:
    """Return everything in nested dictionaries and tuples."""
    leaves: list[Any] = []
    map_leaves(leaves.append, tree)
    return leaves


def select_action(actions: Any, index: int) -> Any:
    """Return one row of a batch of actions: an array, or nested dictionaries and tuples of arrays."""
    return actions[index] if isinstance(actions, np.ndarray) else map_leaves(lambda part: part[index], actions)


def find_device(tree: Any) -> torch.device | None:
    """Return the device of the first tensor in nested dictionaries and tuples; None if they hold no tensor."""
    return next((leaf.device for leaf in list_leaves(tree) if is_tensor(leaf)), None)


def to_host(tree: Any) -> Any:
    """Replace the tensors and JAX arrays in nested dictionaries and tuples with arrays. CPU tensors are not copied.

    The host waits once for all tensors on a GPU.
    """
    if isinstance(tree, np.ndarray):
        return tree
    if not (tensors := list(filter(is_tensor, list_leaves(tree)))):
        return map_leaves(_to_array, tree)
    arrays = iter(download(tensors))
    return map_leaves(lambda leaf: next(arrays) if is_tensor(leaf) else _to_array(leaf), tree)


def _to_array(value: Any) -> Any:
    # Each operation on a JAX array, such as reading one row, would be dispatched to its device.
    return np.array(value) if isinstance(value, getattr(sys.modules.get("jax"), "Array", ())) else value


class DeviceAdapter:
    """Does the work of a `SpaceAdapter` in torch, for observations without one-hot encoding or action masks."""

    def __init__(self, environment_id: str, rows: spaces.Box, actions: gymnasium.Space[Any]) -> None:
        """`rows` is the policy's observation space, and `actions` the environment's action space."""
        import torch

        self._id, self._rows, self._actions = environment_id, rows, actions
        self._entries = [(entry, getattr(torch, str(entry.space.dtype))) for entry in list_entries(rows).values()]
        self._action_type = getattr(torch, str(actions.dtype))
        self._start: Tensor | None = None
        self._bounds: list[Tensor] = []
        self._previous: Tensor | None = None
        """The last raw rows, which stand in for terminal ones."""

    @staticmethod
    def supports(rows: spaces.Box, actions: gymnasium.Space[Any]) -> bool:
        """Return whether actions are one tensor, and observations need no check, which would make the host wait."""
        if isinstance(actions, spaces.Dict | spaces.Tuple):
            return False
        if isinstance(rows, RawSpace | MaskedSpace):
            return isinstance(rows, RawSpace)
        return all(isinstance(entry.original, spaces.Box | spaces.MultiBinary) for entry in list_entries(rows).values())

    def convert_observations(self, batch: Any, num: int, terminated: Flags | None = None) -> Tensor:
        """Convert a batch of `num` observations to the policy's rows. See `SpaceAdapter.convert_observations`.

        Raises:
            SimulatorError: an entry is missing, or is no tensor of its space's shape.
        """
        import torch

        parts, is_raw = [], isinstance(self._rows, RawSpace)
        for entry, dtype in self._entries:
            shape = entry.original.shape or ()
            part = self._select(batch, entry.keys, (num, *shape)).to(dtype)
            if len(entry.space.shape) == 3 and not is_raw:
                part = part.reshape(num, *split_image_shape(shape)).permute(0, 1, 4, 2, 3).reshape(num, -1)
                if terminated is not None and dtype.is_floating_point:
                    part = part.masked_fill(upload(terminated[:, None], part.device), 0.0)
            parts.append(part.reshape(num, -1))
        if not isinstance(self._rows, PackedSpace | RawSpace):
            return (parts[0] if len(parts) == 1 else torch.cat(parts, 1)).reshape(num, *self._rows.shape)
        rows = torch.cat([part.contiguous().view(-1).view(torch.uint8).view(num, -1) for part in parts], 1)
        if is_raw:
            if terminated is not None and self._previous is not None:
                rows = torch.where(upload(terminated[:, None], rows.device), self._previous, rows)
            self._previous = rows
        return rows

    def convert_actions(self, actions: Tensor) -> Tensor:
        """Return the policy's actions, which are within their bounds, as a new tensor in the environment's form."""
        space = self._actions
        actions = actions.reshape(len(actions), *(space.shape or ()))
        if isinstance(space, spaces.Discrete | spaces.MultiDiscrete) and np.any(space.start):
            if self._start is None:
                self._start = upload(space.start, actions.device)
            actions = actions + self._start
        if isinstance(space, spaces.Box) and space.dtype == np.float64:  # float32 may round a bound outwards
            self._bounds = self._bounds or [upload(bound, actions.device) for bound in (space.low, space.high)]
            actions = actions.double().clamp(*self._bounds)
        elif isinstance(space, spaces.Box) and not self._action_type.is_floating_point:
            actions = actions.round()
        return actions.to(self._action_type, copy=True)

    def _select(self, batch: Any, keys: Keys, shape: tuple[int, ...]) -> Tensor:
        try:
            for key in keys:
                batch = batch[key]
        except KeyError, IndexError, TypeError:
            batch = None
        if not is_tensor(batch) or batch.numel() != math.prod(shape):
            found = f"of shape {list(batch.shape)}" if is_tensor(batch) else f"{batch!r:.80}"
            raise SimulatorError(
                f"{self._id} returned observations{''.join(f'[{key!r}]' for key in keys)} {found}, but reset() gave "
                f"a tensor of shape {list(shape)}; return the same form from every call"
            )
        tensor: Tensor = batch.detach().reshape(shape)
        return tensor
