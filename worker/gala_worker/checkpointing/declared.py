"""The tensors that a new run declares itself, although it starts from a model (`spec.policy.pretrained`).

    an encoder or a memory with another `id` or other `kwargs`   keeps its own, unless they are merely random
    another `initialLogStd` than the model's                     replaces the learned standard deviations
    anything else                                                comes from the model

A part's `weightsFrom` overrides the choice. Otherwise a notice says wherever the spec and the model disagree.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor

from gala.algorithms import ALGORITHMS
from gala.formats import model_card
from gala.pickled import code_file
from gala.spec import RunSpec
from gala.support import safe_json
from gala_worker.checkpointing.frozen_weights import ROUNDING
from gala_worker.checkpointing.model_file import load_pretrained
from gala_worker.model.flat import FlatState
from gala_worker.model.networks import encoders
from gala_worker.system.notices import notify

_Section = Mapping[str, Any]
Tensors = Mapping[str, Tensor]
Build = Callable[[int, RunSpec], Tensors]
"""Returns a new policy's tensors for a seed and a spec."""

_FIELD: Final = "spec.policy"
_MEMORY: Final = "memory."


def start_from(path: str, flat: FlatState, spec: RunSpec, build: Build) -> None:
    """Load a pretrained model into a newly built `flat`, except for what `spec` declares, and publish the notices.

    Args:
        build: it is called only if the tensors of a user's module differ.
    Raises:
        UsageError: as `load_pretrained`.
    """
    metadata, reseed = model_card.read_metadata(Path(path)) or {}, functools.cache(lambda seed: build(seed, spec))
    own = flat.tensors() if spec.trainer is None else {}
    load_pretrained(path, flat, spec, reseed)
    if not own:
        return
    loaded, trained = flat.tensors(), safe_json.json_object(metadata.get("spec", "")) or {}
    there, here = safe_json.mapping(trained, "policy"), spec.policy.model_dump(mode="json", by_alias=True)
    # A file of the user's own weights is a declaration itself.
    is_model, kept = str(metadata.get("format")).startswith("gala-model/"), list[str]()
    comparison = _Comparison(loaded, own, flat.trainable_names, lambda: reseed(spec.seed + 1))
    for field, prefix, part, earlier in _list_parts(here, there):
        names = [name for name in own if name.startswith(prefix)]
        if part.get("weightsFrom") == "constructor":
            kept += names
        elif is_model and not part.get("weightsFrom"):
            is_other = _differ(part, earlier, "id", "kwargs")
            names = [name for name in names if is_other or name not in comparison.trained]
            # No model records the kwargs that are in code.pkl: a lambda's, or one that is not JSON, such as a `Path`.
            held = part["id"].startswith(f"{code_file.MODULE}:") and code_file.find_object(part["id"].partition(":")[2])
            is_other |= isinstance(held, functools.partial) or getattr(held, "__name__", None) == "<lambda>"
            kept += _choose_own(field, names, comparison, is_other=is_other)
    if is_model:
        _report_network(flat.list_frozen(), comparison, here, there)
        loaded |= _choose_log_std(loaded, own, spec, safe_json.number(there, "initialLogStd") or 0.0)
    flat.load(loaded | {name: own[name] for name in kept})


def _list_parts(here: _Section, there: _Section) -> Iterator[tuple[str, str, _Section, _Section]]:
    """Yield each encoder's and the memory's field, its tensors' prefix, and its declarations `here` and `there`."""
    before = {each.get("key"): each for each in safe_json.items(there, "encoders")}
    for index, encoder in enumerate(here.get("encoders") or ()):
        prefix = f"{encoders.PREFIX}{encoders.name_module(encoder.get('key'))}."
        yield f"{_FIELD}.encoders[{index}]", prefix, encoder, before.get(encoder.get("key"), {})
    if memory := here.get("memory"):  # `recurrent` is short for a GRU
        yield f"{_FIELD}.memory", _MEMORY, memory, safe_json.mapping(there, "memory") or {"id": "gru"}


def _choose_own(field: str, names: list[str], comparison: _Comparison, *, is_other: bool) -> list[str]:
    """Return those of a part's tensors that keep the constructor's values, and give the notice if any differ."""
    if not (changed := comparison.list_changed(names)):
        return []
    kept, reason = [], "its own are merely random" if is_other else "it is declared as in that run"
    if is_other and changed[0].startswith(_MEMORY):  # a constant must not cost it the layers that it has learned
        kept = comparison.list_constants(changed)
    elif is_other and not comparison.are_random(changed):
        kept = changed
    notify(
        f"{field}: keeps its own weights ({kept[0]}), since {_FIELD}.pretrained does not record its id and kwargs, so "
        f"the model must adapt to other features; to continue with the model's, set {field}.weightsFrom: pretrained"
        if kept
        else f"{field}: takes the weights of {_FIELD}.pretrained, which differ from its own ({changed[0]}), since "
        f"{reason}; to keep its own, set {field}.weightsFrom: constructor"
    )
    return kept


def _report_network(frozen: Tensors, comparison: _Comparison, here: _Section, there: _Section) -> None:
    """Say what the model replaces in the network, which takes all of its weights."""
    names = comparison.list_changed(name for name in frozen if not name.startswith((encoders.PREFIX, _MEMORY)))
    is_other = _differ(here, there, "kwargs", "critic.kwargs")
    if is_other or (names and (_differ(here, there, "network", "critic.network") or not comparison.are_random(names))):
        what = "has other kwargs" if is_other else f"has other frozen weights ({names[0]})"
        notify(
            f"{_FIELD}.network: {what} than {_FIELD}.pretrained, whose weights and buffers replace all that the "
            f"constructor gives; to keep a frozen part, declare it in {_FIELD}.encoders"
        )
    if here.get("initialization") and _differ(here, there, "initialization"):
        notify(f"{_FIELD}.initialization: has no effect, since the weights are those of {_FIELD}.pretrained; remove it")


def _choose_log_std(tensors: Tensors, own: Tensors, spec: RunSpec, trained: float) -> dict[str, Tensor]:
    """Return the tensors that give `initialLogStd`, if it is set and the model was `trained` with another value."""
    # A plan cannot tell 0 from the default, so `gala.spec.checks.unused` warns of that value.
    if not spec.policy.initial_log_std or not (ALGORITHMS[spec.algorithm].soft_policy or "log_std" in own):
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


class _Comparison:
    """Compares a new policy's own tensors with a model's."""

    def __init__(self, model: Tensors, own: Tensors, trained: Iterable[str], reseeded: Callable[[], Tensors]) -> None:
        """`reseeded` builds the new policy with another seed than the run's."""
        self._model, self._own, self.trained, self._reseeded = model, own, set(trained), reseeded

    def list_changed(self, names: Iterable[str]) -> list[str]:
        """Return those that differ from the model's."""
        return [name for name in names if not _is_close(self._model[name], self._own[name])]

    def list_constants(self, names: Iterable[str]) -> list[str]:
        """Return those that do not depend on the seed, except trained ones that begin at 0 or 1, like a bias."""
        fixed = [name for name in names if _is_close(self._own[name], self._reseeded().get(name))]
        return [name for name in fixed if not (name in self.trained and _is_neutral(self._own[name]))]

    def are_random(self, names: list[str]) -> bool:
        """Return whether they are newly initialised: drawn from the seed, beside constants as in a LayerNorm."""
        fixed = [self._own[name] for name in self.list_constants(names)]
        drawn = sum(self._own[name].numel() for name in names) - sum(each.numel() for each in fixed)
        # A PReLU or a layer scale begins at another constant, but is a small part of its network.
        others = [each for each in fixed if not _is_neutral(each)]
        return all(each.min() == each.max() for each in others) and sum(each.numel() for each in others) < drawn


def _is_neutral(tensor: Tensor) -> bool:
    return bool((tensor == 0).all() or (tensor == 1).all())


def _is_close(one: Tensor, other: Tensor | None) -> bool:
    if other is None or other.shape != one.shape:
        return False
    return bool((one - other.detach().to("cpu", torch.float32)).norm() <= ROUNDING * one.norm())


def _differ(one: _Section, other: _Section, *paths: str) -> bool:
    """Return whether two parts of specs have other values at one of the paths. Empty values are all alike."""
    pairs = ((safe_json.at(each, *path.split(".")) or None for each in (one, other)) for path in paths)
    return any(first != second for first, second in pairs)
