"""A user's own weights as `spec.policy.pretrained`: the `state_dict` of a network that GALA did not train."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Final

import torch
from torch import Tensor

from gala_worker.model.flat import FlatState
from gala_worker.model.networks import encoders
from gala_worker.model.normalisation.vectors import encode_variance
from gala_worker.system.notices import notify

if TYPE_CHECKING:
    from gala.spec import Policy

DEFAULT_COUNT: Final = 1_000_000.0
"""The number of observations that given statistics stand for, unless the file has `normalisation.count`."""
_MEAN, _VARIANCE, _COUNT = (f"normalisation.{name}" for name in ("mean", "variance", "count"))
_LINEAR: Final = re.compile(r"((trunk|policy_layers)\.layers\.\d+|policy_head)\.weight")
_IMAGE_STATISTICS: Final = re.compile(r"(critic_)?trunk\.(eyes\.\d+\.)?normalisation\.\w+")
_HEAD: Final = ("policy_head.weight", "policy_head.bias")
_MAX_LISTED: Final = 12


def load_weights(given: Mapping[str, Tensor], flat: FlatState, policy: Policy) -> None:
    """Copy the tensors of a `state_dict` into `flat`, and log a notice. The tensors that it lacks stay as they are.

    A tensor is found by its name in a custom network or in a model file. The layers of an mlp and the policy head are
    also found by their shapes. A head with one output for each of GALA-SAC's actions becomes their mean.

    Raises:
        ValueError: the weights would not act as they did for the user. The message continues the file's name.
    """
    own = flat.tensors()
    is_policy = bool(flat.schema.description.network)
    sources: dict[str, str] = {}
    for name in given:
        known = (each for each in (f"trunk.body.{name}", name) if each in own or each in flat.schema.frozen)
        if (target := next(known, None)) is not None:
            sources[target] = name
    by_shape = _match_layers(
        {name: given[name] for name in given if name not in sources.values()}, own.keys() - sources, own
    )
    sources |= by_shape
    if not sources or given.keys() - sources.values():
        left = _list((name for name in given if name not in sources.values()), given) or "nothing"
        raise ValueError(
            f"holds {left}, for which the network has no place; its remaining tensors are "
            f"{_list((name for name in own if name not in sources and not _is_of_critics(name)), own) or 'none'}; "
            "rename or remove them, or change the network"
        )
    tensors = {target: given[name].to(torch.float32) for target, name in sources.items() if target in own}
    means = [name for name in _HEAD if name in tensors and _is_mean(tensors[name], name, own)]
    tensors |= {name: torch.cat((tensors[name], own[name].chunk(2)[1])) for name in means}
    for target, tensor in tensors.items():
        if tensor.shape != own[target].shape:
            raise ValueError(f"holds {_list([sources[target]], given)}, but the network has {_list([target], own)}")
        if not tensor.isfinite().all() or (target == _VARIANCE and tensor.min() < 0):
            raise ValueError(f"holds values that are not finite, or a negative variance, in {sources[target]}")
    # A layer without a bias is complete: GALA's biases start at zero.
    loaded = {*tensors, *(name.replace(".weight", ".bias") for name in by_shape)}
    if is_policy:
        _check_actor(loaded, flat, own)
        _check_statistics(loaded, own, policy)
        if _VARIANCE in tensors:
            tensors[_VARIANCE] = encode_variance(tensors[_VARIANCE].double()).float()
        if _MEAN in tensors and _COUNT not in tensors:
            own[_COUNT].fill_(DEFAULT_COUNT)
    flat.load(own | tensors)
    notes = [f"loaded {len(tensors)} of the network's {len(own)} tensors, and the others start from the seed"]
    if any(name.startswith(("trunk.layers.", "policy_layers.")) for name in tensors):
        notes.append(f"the layers must have been trained with {policy.activation} (spec.policy.activation)")
    if is_policy and flat.schema.description.action_low is not None and "policy_head.weight" in tensors:
        outputs = "the outputs -1 and 1 stand for the bounds of the actions"
        if any(map(_is_of_critics, own)):
            outputs = f"{'the head is the mean, which passes' if means else 'the means pass'} a tanh, whose -1 and 1 "
            outputs += "stand for the bounds of the actions"
        notes.append(outputs)
    if "log_std" in tensors and policy.initial_log_std:
        notes.append("its log_std replaces spec.policy.initialLogStd, so remove one of the two")
    if replaced := [name for name in tensors if name.startswith(encoders.PREFIX)]:
        notes.append(f"{len(replaced)} of them replace the weights of {encoders.FIELD}")
    if pairs := [f"{name} as {target}" for target, name in by_shape.items() if target.endswith(".weight")]:
        notes.append(f"matched by shape: {', '.join(pairs)}")
    notify(f"spec.policy.pretrained: {'; '.join(notes)}", source=__name__)


def _is_of_critics(name: str) -> bool:
    return name.startswith(("critics.", "world."))


def _is_mean(tensor: Tensor, target: str, own: Mapping[str, Tensor]) -> bool:
    """Return whether `tensor` fits the first half of GALA-SAC's head, whose second has the standard deviations."""
    return target in _HEAD and any(map(_is_of_critics, own)) and tensor.shape == own[target].chunk(2)[0].shape


def _match_layers(given: Mapping[str, Tensor], free: set[str], own: Mapping[str, Tensor]) -> dict[str, str]:
    """Return the given name for each free tensor of the actor's linear layers that has a layer of its shape.

    safetensors does not keep the order of a `state_dict`, so layers of one shape must be numbered.
    """
    weights = [name for name in given if name.rpartition(".")[2] == "weight"]
    weights.sort(key=lambda name: [int(number) for number in re.findall(r"\d+", name)])
    sources = {}
    for target in (name for name in own if name in free and _LINEAR.fullmatch(name)):
        fitting = [name for name in weights if given[name].shape == own[target].shape]
        fitting = fitting or [name for name in weights if _is_mean(given[name], target, own)]
        if len({re.sub(r"\d+", "", name) for name in fitting}) > 1:
            raise ValueError(
                f"holds {_list(fitting, given)}, any of which could be {target}; give them the model's names"
            )
        if fitting:
            weights.remove(fitting[0])
            sources[target] = fitting[0]
            if (bias := fitting[0].removesuffix("weight") + "bias") in given:
                sources[target.removesuffix("weight") + "bias"] = bias
    return sources


def _check_actor(loaded: set[str], flat: FlatState, own: Mapping[str, Tensor]) -> None:
    """Refuse a trained head on untrained layers."""
    missing = [
        name
        for name in flat.trainable_names
        if name.startswith(("trunk.", "memory.", "policy_layers.")) and name not in loaded
    ]
    if missing and "policy_head.weight" in loaded:
        raise ValueError(
            f"holds a policy head, but not {_list(missing, own)} below it; describe your network with spec.policy."
            "hiddenSizes or spec.policy.network"
        )


def _check_statistics(loaded: set[str], own: Mapping[str, Tensor], policy: Policy) -> None:
    """Refuse to normalise the inputs of weights that may never have seen normalised ones."""
    if missing := [name for name in own if _IMAGE_STATISTICS.fullmatch(name) and name not in loaded]:
        other = "set spec.policy.normalizeImages: false" if policy.normalize_images else "use a custom network"
        raise ValueError(f"lacks the image statistics {_list(missing, own)}; add them, or {other}")
    statistics = {_MEAN, _VARIANCE} & loaded
    if _MEAN in own and len(statistics) < 2 and (statistics or not policy.normalize_observations):
        raise ValueError(
            "holds weights without observation statistics, but the policy normalises its inputs; if they were trained "
            "on the observations as they are, set spec.policy.normalizeObservations: false; otherwise add "
            f"{_list([_MEAN, _VARIANCE], own)} to the file, or set it to true to measure them anew"
        )


def _list(names: Iterable[str], tensors: Mapping[str, Tensor]) -> str:
    listed = [f"{name} {list(tensors[name].shape)}" for name in names]
    more = f" and {len(listed) - _MAX_LISTED} more" if len(listed) > _MAX_LISTED else ""
    return ", ".join(listed[:_MAX_LISTED]) + more
