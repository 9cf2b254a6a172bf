"""The modes of a custom network's modules, and its parts that training does not change, such as a backbone."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Collection
from contextlib import suppress

import torch
from torch import Tensor, nn

from gala_worker.model.networks.unfreezing import unfreezes_in_forward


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


def switch_off_dropout(network: nn.Module, run: Callable[[], object]) -> None:
    """Switch off the noise that modules add in training mode, which would differ between acting and learning.

    Other modules keep that mode, in which a running normaliser updates its statistics. So does a recurrent one, even
    if it is frozen: cuDNN has no backward pass in evaluation mode.

    Args:
        run: makes a forward pass. It finds the modules that draw random numbers by themselves.
    """
    for module in network.modules():
        if isinstance(module, nn.RNNBase | nn.MultiheadAttention):
            module.dropout = 0.0
            module.training |= isinstance(module, nn.RNNBase)
        elif isinstance(module, nn.modules.dropout._DropoutNd):
            module.training = False

    def find_rng_state() -> Tensor:
        with torch.random.fork_rng(devices=[]), torch.no_grad():
            run()
            return torch.get_rng_state()

    state = find_rng_state()
    for module in network.modules():
        if state.equal(torch.get_rng_state()):
            break
        if module.training and not [*module.buffers(recurse=False)]:
            module.training = False
            earlier, state = state, find_rng_state()
            module.training = state.equal(earlier)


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
    if unfreezes_in_forward(network):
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


def set_evaluation_mode(network: nn.Module, run: Callable[[], object]) -> set[str]:
    """Put the frozen modules into evaluation mode, except the recurrent ones; see `switch_off_dropout`.

    A module whose tensors change while it trains, such as a running normaliser with frozen parameters, keeps its mode.

    Args:
        run: makes a forward pass. Its effects on the network's tensors and on torch's RNG are undone.

    Returns:
        The names of the frozen modules' float32 tensors that the pass has changed.
    """
    frozen = [module for module in network.modules() if _is_frozen(module)]
    training = {each for module in frozen for each in module.modules() if each.training}
    if not (training := {each for each in training if not isinstance(each, nn.RNNBase)}):
        return set()
    tensors = {id(each): each for module in frozen for each in _list_tensors(module) if each.layout is torch.strided}
    before = {key: (each._version, each.data, each.detach().clone()) for key, each in tensors.items()}
    others = [(each, each.detach().clone()) for each in network.buffers() if id(each) not in tensors]
    # The trial batch has passed already; this one is only made up of other values.
    with torch.random.fork_rng(devices=[]), torch.no_grad(), suppress(Exception):
        run()
    changed = set()
    for key, (version, data, values) in before.items():
        tensor = tensors[key]
        is_rewritten = (tensor._version, tensor.data_ptr()) != (version, data.data_ptr())
        if is_rewritten or not ((tensor == values) | values.isnan()).all():
            changed.add(key)
            others.append((tensor, values))
    for tensor, values in others:
        tensor.data = values
    for module in training:
        module.training = any(id(each) in changed for each in _list_tensors(module))
    named = itertools.chain(network.named_parameters(), network.named_buffers())
    return {
        name for name, each in named if id(each) in changed and each.dtype is torch.float32 and each.isfinite().all()
    }


def _list_tensors(module: nn.Module) -> list[Tensor]:
    return [*module.parameters(), *module.buffers()]


def _is_frozen(module: nn.Module) -> bool:
    return {parameter.requires_grad for parameter in module.parameters()} == {False}


def _tracks_statistics(module: nn.Module) -> bool:
    return getattr(module, "track_running_stats", False) is True
