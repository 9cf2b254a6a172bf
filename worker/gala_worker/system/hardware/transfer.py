"""Copies between the host and a device. Only `download` makes the host wait for a GPU.

The simulators' processes use this module too, so it imports torch only when it is called.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, SupportsFloat

import numpy as np
import numpy.typing as npt

if TYPE_CHECKING:
    import torch
    from torch import Tensor


def upload(array: Any, device: torch.device, *, copy: bool = True) -> Tensor:
    """Return an array or a tensor on the device. If it is there already, `copy=False` shares its memory."""
    import torch

    if isinstance(array, np.ndarray) and device.type == "cpu":
        return torch.from_numpy(array.copy(order="K") if copy else array)
    if isinstance(array, torch.Tensor) and (array.is_cuda or device.type == "cpu"):
        return array.to(device, copy=copy)
    if not isinstance(array, torch.Tensor):
        array = torch.from_numpy(np.array(array) if copy else array)
    return array.pin_memory().to(device, non_blocking=True) if device.type == "cuda" else array.to(device)  # type: ignore[no-any-return]


def download(tensors: Sequence[Tensor]) -> list[npt.NDArray[Any]]:
    """Return tensors as arrays, with one wait for all that are on a GPU. The others are not copied."""
    import torch

    tensors = [each.detach().float() if each.dtype is torch.bfloat16 else each.detach() for each in tensors]
    if not (on_gpu := [each for each in tensors if each.is_cuda]):
        return [each.numpy(force=True) for each in tensors]
    # The widest types come first, so that all are aligned. A tensor may be listed twice.
    parts = sorted({id(each): each for each in on_gpu}.values(), key=lambda each: -each.element_size())
    pieces = [each.contiguous().view(-1).view(torch.uint8) for each in parts]
    joined = (pieces[0] if len(pieces) == 1 else torch.cat(pieces)).to("cpu", non_blocking=True)
    # A thread that spins while it waits would take a core from the simulators.
    done = torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call]
    done.record(torch.cuda.current_stream(parts[0].device))
    done.synchronize()
    arrays, memory, offset = {}, joined.numpy(), 0
    for each in parts:
        dtype = str(each.dtype).removeprefix("torch.")
        arrays[id(each)] = memory[offset : (offset := offset + each.nbytes)].view(dtype).reshape(each.shape).copy()
    return [arrays[id(each)] if each.is_cuda else each.numpy(force=True) for each in tensors]


def read_numbers(numbers: Sequence[SupportsFloat]) -> list[float]:
    """Return floats and scalar tensors as floats, with one wait for all that are on a GPU."""
    on_gpu: list[Any] = [each for each in numbers if getattr(each, "is_cuda", False)]
    if not on_gpu:
        return [float(each) for each in numbers]
    import torch

    read = iter(download([torch.stack(on_gpu)])[0].tolist())
    return [float(next(read) if getattr(each, "is_cuda", False) else each) for each in numbers]
