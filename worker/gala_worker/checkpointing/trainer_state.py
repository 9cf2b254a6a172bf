"""Encoding of the `state_dict()` of a custom trainer or a callback as byte tensors for a checkpoint.

Supported values are those of torch's optimisers and schedulers: dictionaries, lists and tuples of tensors, numbers and
strings. Tensors are stored as raw bytes, so they may hold infinities. The rest is JSON; nothing is pickled.
A callback's state, whose format is newer, may also hold NumPy arrays.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from gala.errors import CheckpointError, SimulatorError
from gala_worker.trainer import FIELD

PREFIX: Final = "trainer."
_TREE_NAME: Final = "tree"
TREE: Final = PREFIX + _TREE_NAME
"""The name of the tensor that holds the JSON. The other tensors are numbered."""
_TYPES: Final = {
    str(kind).removeprefix("torch."): kind
    for kind in (
        *(torch.float64, torch.float32, torch.float16, torch.bfloat16),
        *(torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8, torch.bool),
    )
}


def pack(state: Any, prefix: str = PREFIX, owner: str = FIELD) -> dict[str, Tensor]:
    """Encode `state` as tensors whose names start with `prefix`. Its tensors are not copied.

    Raises:
        SimulatorError: it contains an unsupported type. The message names its `owner`.
    """
    tensors: dict[str, Tensor] = {}

    def encode(value: Any, path: str) -> Any:
        if isinstance(value, np.generic):
            value = value.item()
        if value is None or isinstance(value, bool | int | float | str):
            return value
        if prefix != PREFIX and isinstance(value, np.ndarray) and value.dtype.name in _TYPES:
            return encode(torch.from_numpy(value.astype(value.dtype.name, order="C")), path) | {"numpy": True}
        if isinstance(value, Tensor) and (kind := str(value.dtype).removeprefix("torch.")) in _TYPES:
            name = f"{prefix}{len(tensors)}"
            tensors[name] = value.detach().contiguous().reshape(-1).view(torch.uint8)
            return {"tensor": name, "type": kind, "shape": list(value.shape)}
        if isinstance(value, Mapping):
            return {"map": [[encode(key, path), encode(item, f"{path}[{key!r}]")] for key, item in value.items()]}
        if isinstance(value, list | tuple):
            each = [encode(item, f"{path}[{i}]") for i, item in enumerate(value)]
            return {"list" if isinstance(value, list) else "tuple": each}
        raise SimulatorError(
            f"{owner}: {path} is of type {type(value).__name__}, which cannot be checkpointed; use tensors, numbers "
            "and strings, in dictionaries, lists and tuples"
        )

    tree = json.dumps(encode(state, "state_dict()")).encode()
    return {**tensors, prefix + _TREE_NAME: torch.frombuffer(bytearray(tree), dtype=torch.uint8)}


def has_state(tensors: Mapping[str, Tensor], prefix: str) -> bool:
    """Return whether the tensors include the output of `pack` with this prefix."""
    return prefix + _TREE_NAME in tensors


def unpack(tensors: Mapping[str, Tensor], prefix: str = PREFIX) -> Any:
    """Decode the output of `pack`.

    Raises:
        CheckpointError: the state is missing or malformed.
    """
    try:
        return _decode(json.loads(tensors[prefix + _TREE_NAME].cpu().numpy().tobytes()), tensors)
    except (KeyError, TypeError, ValueError, RuntimeError) as error:  # a RecursionError is a RuntimeError
        raise CheckpointError(f"the {prefix.partition('.')[0]}'s state cannot be read: {error!r}") from error


def _decode(node: Any, tensors: Mapping[str, Tensor]) -> Any:
    if not isinstance(node, dict):
        return node
    ((kind, content), *rest) = node.items()
    if kind == "tensor":
        tensor = tensors[content].view(_TYPES[dict(rest)["type"]]).reshape(dict(rest)["shape"])
        return tensor.numpy() if node.get("numpy") else tensor
    if kind == "map":
        return {_decode(key, tensors): _decode(value, tensors) for key, value in content}
    each = [_decode(item, tensors) for item in content]
    return each if kind == "list" else tuple(each)
