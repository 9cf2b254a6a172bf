"""The parts of a custom network that training does not change, such as a pretrained backbone."""

from __future__ import annotations

import itertools
from collections.abc import Collection

import torch
from torch import nn


def fix_batch_statistics(network: nn.Module) -> None:
    """Put every frozen module that contains a BatchNorm into evaluation mode.

    Raises:
        TypeError: another BatchNorm is in training mode. Its output would depend on the batch, which differs between
            acting and learning.
    """
    for module in network.modules():
        if _is_frozen(module) and any(_tracks_statistics(each) and each.training for each in module.modules()):
            module.eval()
    for name, module in network.named_modules():
        if _tracks_statistics(module) and module.training:
            raise TypeError(
                f"{name or 'the network'} is a {type(module).__name__} in training mode, so its output would depend on "
                "the batch; call eval() on it to fix its statistics, freeze it with requires_grad_(False), or use "
                "LayerNorm or GroupNorm"
            )


def find_frozen_tensors(network: nn.Module, written: Collection[str]) -> frozenset[str]:
    """Return the names of the parameters and buffers that learners do not average.

    These are the frozen parameters and the buffers of frozen modules, unless a forward pass has `written` to them, and
    the buffers that have no average: integers, flags, and constants with infinite values.

    Raises:
        TypeError: a tensor that changes has another floating-point type than float32.
    """
    fixed = (module for module in network.modules() if _is_frozen(module) or _tracks_statistics(module))
    constant = {id(buffer) for module in fixed for buffer in module.buffers()}
    constant |= {id(parameter) for parameter in network.parameters() if not parameter.requires_grad}
    frozen = set()
    for name, tensor in itertools.chain(network.named_parameters(), network.named_buffers()):
        changes = tensor.requires_grad or name in written
        if tensor.dtype is torch.float32:
            if not changes and (id(tensor) in constant or tensor.is_sparse or not tensor.isfinite().all()):
                frozen.add(name)
        elif changes and (tensor.is_floating_point() or tensor.is_complex()):
            raise TypeError(f"{name} is {tensor.dtype}, but learners can only average float32; convert or freeze it")
        else:
            frozen.add(name)
    return frozenset(frozen)


def _is_frozen(module: nn.Module) -> bool:
    return {parameter.requires_grad for parameter in module.parameters()} == {False}


def _tracks_statistics(module: nn.Module) -> bool:
    return getattr(module, "track_running_stats", False) is True
