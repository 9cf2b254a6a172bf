"""Watches one eager call of a step function, for the memory that it changes and for what a graph could not repeat."""

from __future__ import annotations

import traceback
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

_WAITS = {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape}


class Watch(TorchDispatchMode):
    """Sees every operation within its `with` block, those of the backward pass too."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.obstacle = ""
        """The first operation that rules a graph out, as the end of a sentence."""
        self.written: dict[int, tuple[Tensor, Tensor]] = {}
        """By address, the bytes from before the block that it has written to, and their content at its start."""
        self._created = set[int]()

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # or the first operation would import the compiler, which takes seconds

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        given = dict(zip((each.name for each in func._schema.arguments), args, strict=False)) | (kwargs := kwargs or {})
        changed = [given.get(it.name) for it in func._schema.arguments if it.alias_info and it.alias_info.is_write]
        for tensor in _list_tensors(changed):
            if (address := _locate(tensor)) not in self._created and address not in self.written:
                memory = tensor.new_empty(0, dtype=torch.uint8).set_(tensor.untyped_storage())
                self.written[address] = memory, memory.clone()
        result = func(*args, **kwargs)
        inputs, outputs = _list_tensors((args, kwargs)), _list_tensors(result)
        waits = not _WAITS.isdisjoint(func.tags) and func is not torch.ops.aten.index.Tensor
        if "index" in func.__name__ and any(each.dtype is torch.bool for each in _list_tensors(args[1:2])):
            waits = True
        reads_gpu, on_host = any(it.is_cuda for it in inputs), [it for it in (*inputs, *outputs) if not it.is_cuda]
        # A scalar on the host is passed to a kernel by value, like any constant.
        if any(it.ndim for it in on_host) or (reads_gpu and (waits or not all(it.is_cuda for it in outputs))):
            self.obstacle = self.obstacle or f"needs the host {_find_line()}"
        self._created |= {*map(_locate, outputs)} - {*map(_locate, inputs)}
        return result


def _find_line() -> str:
    """Name the line outside torch that has called the present operation. A backward pass has a thread of its own."""
    for frame, _ in traceback.walk_stack(None):
        is_inner = frame.f_code.co_name.startswith("__torch_") or frame.f_globals.get("__name__") == __name__
        if not (is_inner or str(frame.f_globals.get("__name__")).partition(".")[0] == "torch"):
            return f"at {Path(frame.f_code.co_filename).name}:{frame.f_lineno}"
    return "in its backward pass"


def _list_tensors(tree: Any) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(tree) if isinstance(leaf, Tensor) and leaf.numel()]


def _locate(tensor: Tensor) -> int:
    return tensor.untyped_storage().data_ptr()
