"""The parts of a custom network that training does not change, such as a pretrained backbone."""

from __future__ import annotations

import dis
import inspect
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
    the buffers that have no average: integers, flags, and constants with infinite values. A network that unfreezes
    its parts as it trains has no frozen float32 parameters in this sense.

    Raises:
        TypeError: a tensor that changes has another floating-point type than float32.
    """
    fixed = (module for module in network.modules() if _is_frozen(module) or _tracks_statistics(module))
    constant = {id(buffer) for module in fixed for buffer in module.buffers()}
    constant |= {id(parameter) for parameter in network.parameters() if not parameter.requires_grad}
    if _may_unfreeze(network):
        constant -= set(map(id, network.parameters()))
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


def _may_unfreeze(network: nn.Module) -> bool:
    """Return whether `requires_grad` is set in a `forward` of the network, or in a method or function that it names."""
    pending = [(type(module), type(module).forward) for module in network.modules()]
    seen = set()
    while pending:
        kind, function = pending.pop()
        if not inspect.isfunction(function := inspect.unwrap(function)) or function in seen:
            continue
        seen.add(function)
        if str(function.__module__).partition(".")[0] == "torch":
            continue
        for each in dis.get_instructions(function):
            if each.argval == "requires_grad_" or (each.opname, each.argval) == ("STORE_ATTR", "requires_grad"):
                return True
        for name in function.__code__.co_names:
            named = inspect.getattr_static(kind, name, None), function.__globals__.get(name)
            pending += [(kind, each) for each in named if inspect.isfunction(each)]
    return False


def _is_frozen(module: nn.Module) -> bool:
    return {parameter.requires_grad for parameter in module.parameters()} == {False}


def _tracks_statistics(module: nn.Module) -> bool:
    return getattr(module, "track_running_stats", False) is True
