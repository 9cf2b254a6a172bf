"""The arguments of a step function, at fixed addresses on the GPU."""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable, Hashable, Sequence
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

ALIGNMENT: Final = 256


def map_arguments(function: Callable[[Any], Any], tree: Any) -> Any:
    """Apply a function to everything in nested tuples, which keep their types."""
    if not isinstance(tree, tuple):
        return function(tree)
    parts = [map_arguments(function, part) for part in tree]
    return tuple(parts) if type(tree) is tuple else type(tree)(*parts)


def list_values(tree: Any, values: list[Tensor | float]) -> Hashable:
    """Append the tensors and floats in nested tuples to `values`, and return the rest, with the tensors' forms."""
    if isinstance(tree, tuple):
        return tuple([list_values(part, values) for part in tree])
    if not isinstance(tree, Tensor | float):
        return tree  # type: ignore[no-any-return]
    values.append(tree)
    return float if isinstance(tree, float) else (tree.shape, tree.dtype, tree.is_cuda)


class Staging:
    """Tensors on the GPU that get values from the host in one copy, through pinned buffers and without a wait."""

    def __init__(self, likes: Sequence[npt.NDArray[Any]], device: torch.device) -> None:
        self._likes = [(like.shape, like.dtype, like.nbytes) for like in likes]
        *self._offsets, size = itertools.accumulate(
            (-(-each.nbytes // ALIGNMENT) * ALIGNMENT for each in likes), initial=0
        )
        self._bytes = torch.empty(size, dtype=torch.uint8, device=device)
        self.tensors = [
            self._bytes[offset : offset + nbytes].view(getattr(torch, dtype.name)).view(shape)
            for offset, (shape, dtype, nbytes) in zip(self._offsets, self._likes, strict=True)
        ]
        self._buffers: deque[tuple[Tensor, list[npt.NDArray[Any]], Any]] = deque()
        """Each with its views and the end of its last copy, the oldest first. One is added if all are in use."""

    def put(self, values: Sequence[Any]) -> None:
        """Queue the copy of arrays like those of the constructor. A number fills its array."""
        pinned, views, copied = (
            self._buffers.popleft() if self._buffers and self._buffers[0][2].query() else self._pin()
        )
        for view, value in zip(views, values, strict=True):
            view[...] = value
        self._bytes.copy_(pinned, non_blocking=True)
        copied.record()
        self._buffers.append((pinned, views, copied))

    def _pin(self) -> tuple[Tensor, list[npt.NDArray[Any]], Any]:
        pinned = torch.empty(len(self._bytes), dtype=torch.uint8, pin_memory=True)
        pairs = zip(self._offsets, self._likes, strict=True)
        views = [np.ndarray(shape, dtype, pinned.numpy(), offset) for offset, (shape, dtype, _) in pairs]
        return pinned, views, torch.cuda.Event()  # type: ignore[no-untyped-call]


class FixedInputs:
    """The arguments of one variant of a step function."""

    def __init__(self, arguments: tuple[Any, ...], device: torch.device) -> None:
        """Allocate tensors for the tensors and floats among the `arguments`."""
        values: list[Tensor | float] = []
        list_values(arguments, values)
        on_host, on_gpu = _split(values)
        self._staging = Staging(
            [np.asarray(each, np.float32 if isinstance(each, float) else None) for each in on_host], device
        )
        self._copies = [torch.empty_like(each, memory_format=torch.contiguous_format) for each in on_gpu]
        received, copies = iter(self._staging.tensors), iter(self._copies)
        self.arguments: tuple[Any, ...] = map_arguments(
            lambda each: next(copies if _is_on_gpu(each) else received) if isinstance(each, Tensor | float) else each,
            arguments,
        )

    def load(self, values: Sequence[Tensor | float]) -> None:
        """Queue the copies of a call's `list_values` into `arguments`."""
        on_host, on_gpu = _split(values)
        if on_host:
            self._staging.put(on_host)
        if on_gpu:
            torch._foreach_copy_(self._copies, on_gpu)


def _is_on_gpu(value: object) -> bool:
    return isinstance(value, Tensor) and value.is_cuda


def _split(values: Sequence[Any]) -> tuple[list[Any], list[Tensor]]:
    on_host = [each if isinstance(each, float) else each.numpy() for each in values if not _is_on_gpu(each)]
    return on_host, [each.detach() for each in values if _is_on_gpu(each)]
