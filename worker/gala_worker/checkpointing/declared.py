"""The tensors that a new run declares itself, although it starts from a model (`spec.policy.pretrained`).

    a frozen encoder with weights of its own     keeps them, unless the model's run may have loaded others into it
    another `initialLogStd` than the model's     replaces the learned standard deviations
    anything else                                comes from the model

A notice says so wherever the run's spec and the model disagree.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor

from gala.algorithms import GALA_SAC
from gala.errors import GalaError
from gala.formats import model_card
from gala.spec import RunSpec
from gala.support import safe_json
from gala_worker.checkpointing.frozen_weights import ROUNDING
from gala_worker.checkpointing.model_file import load_pretrained
from gala_worker.model.flat import FlatState
from gala_worker.model.networks import encoders
from gala_worker.system.notices import notify

Tensors = Mapping[str, Tensor]
Build = Callable[[int, RunSpec], Tensors]
"""Returns a new policy's tensors for a seed and a spec."""

_FIELD: Final = "spec.policy"


def start_from(path: str, flat: FlatState, spec: RunSpec, build: Build) -> None:
    """Load a pretrained model into a newly built `flat`, except for what `spec` declares, and publish the notices.

    Args:
        build: it is called only if frozen tensors differ.
    Raises:
        UsageError: as `load_pretrained`.
    """
    metadata, reseed = model_card.read_metadata(Path(path)) or {}, functools.cache(lambda seed: build(seed, spec))
    # A file of the user's own weights is a declaration itself.
    is_model = spec.trainer is None and str(metadata.get("format")).startswith("gala-model/")
    own = flat.tensors() if is_model else {}
    load_pretrained(path, flat, spec.policy.activation, spec=spec, build=reseed)
    if is_model:
        flat.load(_combine(own, flat, safe_json.json_object(metadata.get("spec", "")) or {}, spec, build, reseed))


def _combine(
    own: Tensors,
    flat: FlatState,
    trained: Mapping[str, Any],
    spec: RunSpec,
    build: Build,
    reseed: Callable[[int], Tensors],
) -> dict[str, Tensor]:
    """Choose between the constructors' `own` tensors and those in `flat`, whose model has the spec `trained`."""
    tensors, seed = flat.tensors(), safe_json.count(trained, "seed") or 0
    there, here = safe_json.mapping(trained, "policy"), spec.policy.model_dump(mode="json", by_alias=True)
    frozen = _FrozenTensors(tensors, own, lambda: reseed(seed + (seed == spec.seed)))
    result, before = dict(tensors), {each.get("key"): each for each in safe_json.items(there, "encoders")}
    for index, encoder in enumerate(here.get("encoders") or ()):
        prefix = f"{encoders.PREFIX}{encoders.name_module(encoder.get('key'))}."
        if not (names := frozen.list_changed(name for name in own if name.startswith(prefix))):
            continue
        subject = f"{_FIELD}.encoders[{index}]: {encoder['id']}"
        earlier = before.get(encoder.get("key"), {})
        is_chain, is_other_id = there.get("pretrained"), _differ(encoder, earlier, "id")
        its_own = {name: own[name] for name in names}
        # Its kwargs may only switch off a download, since the model has the weights. Its own are then random.
        if (is_chain or not is_other_id or _differ(encoder, earlier, "kwargs")) and frozen.are_random(names):
            notify(
                f"{subject} draws its weights from the run's seed, so it takes those of {_FIELD}.pretrained; to keep "
                "its own, load them from a file or draw them with a fixed seed"
            )
        # That run may have loaded them from a file, so the difference does not show that their source has changed.
        elif is_chain and not is_other_id and not _do_kwargs_choose(its_own, spec, index, earlier, build):
            notify(
                f"{subject} takes the weights of {_FIELD}.pretrained ({names[0]}), whose run declared the same id and "
                "began with loaded weights too; to keep its own, declare it under another id, such as a subclass's"
            )
        else:
            result |= its_own
            notify(
                f"{subject} keeps its own weights, which differ from those of {_FIELD}.pretrained ({names[0]}), so the "
                "model must adapt to other features; to continue with the model's, declare the encoder that it had"
            )
    names = frozen.list_changed(name for name in flat.list_frozen() if not name.startswith(encoders.PREFIX))
    is_other = any(_differ(here, there, key) for key in ("kwargs", "critic.kwargs"))
    if is_other or (names and (_differ(here, there, "network", "critic.network") or not frozen.are_random(names))):
        what = "has other kwargs" if is_other else f"has other frozen weights ({names[0]})"
        notify(
            f"{_FIELD}.network: {what} than {_FIELD}.pretrained, whose weights and buffers replace all that the "
            f"constructor gives; to keep a frozen part, declare it in {_FIELD}.encoders"
        )
    if spec.policy.initialization and _differ(here, there, "initialization"):
        notify(f"{_FIELD}.initialization: has no effect, since the weights are those of {_FIELD}.pretrained; remove it")
    return result | _choose_log_std(tensors, own, spec, safe_json.number(there, "initialLogStd") or 0.0)


def _do_kwargs_choose(own: Tensors, spec: RunSpec, index: int, earlier: Mapping[str, Any], build: Build) -> bool:
    """Return whether a build shows that an encoder has its `own` weights because of kwargs that `earlier` lacks.

    It is built without them. Of the earlier values it gets only numbers, since a model file must not choose the files
    that code opens, or switch off its checks.
    """
    declared, before = list(spec.policy.encoders or ()), safe_json.mapping(earlier, "kwargs")
    kwargs = declared[index].kwargs
    shared = {key: value for key, value in kwargs.items() if (key, value) in before.items()}
    shared |= {key: before[key] for key in kwargs if {type(kwargs[key]), type(before.get(key))} <= {int, float}}
    if shared == kwargs:
        return False
    declared[index] = declared[index].model_copy(update={"kwargs": shared})
    policy = spec.policy.model_copy(update={"encoders": declared})
    try:
        other = build(spec.seed, spec.model_copy(update={"policy": policy}))
    except GalaError:  # nothing is shown: a required path may name other weights, or the same ones in a new place
        return False
    return not all(_is_close(tensor, other.get(name)) for name, tensor in own.items())


def _choose_log_std(tensors: Tensors, own: Tensors, spec: RunSpec, trained: float) -> dict[str, Tensor]:
    """Return the tensors that give `initialLogStd`, if it is set and the model was `trained` with another value."""
    # A plan cannot tell 0 from the default, so `gala.spec.checks.unused` warns of that value.
    if not spec.policy.initial_log_std or not (spec.algorithm == GALA_SAC or "log_std" in own):
        return {}
    if spec.policy.initial_log_std == trained:
        notify(
            f"{_FIELD}.initialLogStd: has no effect, since {_FIELD}.pretrained began with the same value and keeps the "
            "standard deviations that it has learned; remove it, or set another value to reset them"
        )
        return {}
    if "log_std" in own:
        return {"log_std": own["log_std"]}
    # The second half of the head's outputs are standard deviations, which depend on the state.
    weight, bias = (tensors[f"policy_head.{part}"].clone() for part in ("weight", "bias"))
    half = len(bias) // 2
    weight[half:], bias[half:] = 0.0, own["policy_head.bias"][half:]
    return {"policy_head.weight": weight, "policy_head.bias": bias}


class _FrozenTensors:
    """Compares a new policy's frozen tensors with a model's."""

    def __init__(self, model: Tensors, own: Tensors, reseeded: Callable[[], Tensors]) -> None:
        """`reseeded` builds the new policy with the model's seed, or with any other if that is the run's too."""
        self._model, self._own, self._reseeded = model, own, reseeded

    def list_changed(self, names: Iterable[str]) -> list[str]:
        """Return those that differ from the model's; none if only the run's seed is the cause."""
        changed = [name for name in names if not _is_close(self._model[name], self._own[name])]
        return [] if all(_is_close(self._model[name], self._reseeded().get(name)) for name in changed) else changed

    def are_random(self, names: list[str]) -> bool:
        """Return whether they are newly initialised: drawn from the seed, beside constants as in a LayerNorm."""
        fixed = [self._own[name] for name in names if _is_close(self._own[name], self._reseeded().get(name))]
        drawn = sum(self._own[name].numel() for name in names) - sum(each.numel() for each in fixed)
        # A PReLU or a layer scale begins at another constant, but is a small part of its network.
        others = [each for each in fixed if not ((each == 0).all() or (each == 1).all())]
        return all(each.min() == each.max() for each in others) and sum(each.numel() for each in others) < drawn


def _is_close(one: Tensor, other: Tensor | None) -> bool:
    if other is None or other.shape != one.shape:
        return False
    return bool((one - other.detach().to("cpu", torch.float32)).norm() <= ROUNDING * one.norm())


def _differ(one: Mapping[str, Any], other: Mapping[str, Any], *paths: str) -> bool:
    """Return whether two parts of specs have other values at one of the paths. Empty values are all alike."""
    pairs = ((safe_json.at(each, *path.split(".")) or None for each in (one, other)) for path in paths)
    return any(first != second for first, second in pairs)
