"""The spaces for which a stored model is rebuilt, and their comparison with those of its training."""

from __future__ import annotations

import functools
import os
import warnings
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from gala.errors import CheckpointError
from gala.formats.conventions import unwraps
from gala.pickled import code_file
from gala.spec import RunSpec
from gala.support import safe_json
from gala_worker.checkpointing import model_file
from gala_worker.environments.creation.control.correction import ACTION_KEY, Correction
from gala_worker.environments.spaces.layout import check_vocabularies, describe_difference
from gala_worker.environments.spaces.stored import EnvironmentSpaces
from gala_worker.evaluation.spaces_probe import get_spaces, read_spaces
from gala_worker.model.flat import ModelDescription


def find_own_spaces(spec: RunSpec, trained: ModelDescription | None, variables: Mapping[str, str]) -> EnvironmentSpaces:
    """Return those that the model records. That of an earlier release needs its simulator, or at least its class.

    Raises: SimulatorError.
    """
    with suppress(LookupError, TypeError, ValueError, AssertionError):  # none are recorded, or they are damaged
        return EnvironmentSpaces.from_json(trained and trained.spaces)
    module, _, name = spec.environment.id.partition(":")
    if module == code_file.MODULE and code_file.is_for_another_python() and not spec.environment.wrappers:
        stored = code_file.find_without_code(name)
        kind = stored.func if isinstance(stored, functools.partial) else stored
        assigned = {it for each in getattr(kind, "__mro__", ()) for it in vars(each).get("__static_attributes__", ())}
        if assigned.isdisjoint(("observation_space", "action_space")) and (found := get_spaces(kind)):
            return found
    return read_spaces(spec.environment.model_copy(update={"controller": None}), variables, spec.supervision)


def add_correction(spec: RunSpec, own: EnvironmentSpaces) -> EnvironmentSpaces:
    """Return the policy's spaces, which are not the environment's `own` if it corrects a controller."""
    if (controller := spec.environment.corrected) is None:
        return own
    correction = Correction(own.observation, own.action, controller.reach)
    return own._replace(observation=correction.observation_space, action=correction.action_space)


def compare_spaces(
    path: Path, model: model_file.StoredModel | None, here: ModelDescription, env: Any, *, is_raw: bool = False
) -> None:
    """Refuse other action bounds or layouts than the model's."""
    there = (model.description if model else None) or ModelDescription()
    kinds = [
        each["space"].replace("MultiDiscrete", "Discrete") for each in here.actions or () if not each["key"].isdecimal()
    ]
    keyed = [each for each in here.observations or () if not each["key"].isdecimal() and each["key"] != ACTION_KEY]
    unknown = "observations" if model is None and len(keyed) > 1 and not is_raw else ""  # raw ones keep their keys
    if there.actions is None and len(set(kinds)) < len(kinds):
        unknown = "actions"
    if env is not None and unknown:
        warnings.warn(
            f"gala.load: {path} does not record the order of the {unknown}' keys, so the actions are right only if "
            "env has them in the order of the training; without env, the run's own environment gives the order",
            stacklevel=2,
        )
    if model is None:
        return
    model_file.check_correction(os.fspath(path), model, here)
    model_file.check_action_bounds(os.fspath(path), there, here)
    check_vocabularies(path, there.observations, here.observations)
    wrappers = ", ".join(safe_json.text(each, "id") for each in safe_json.items(model.spec, "environment", "wrappers"))
    remedy = f"apply the run's wrappers: {wrappers}" if wrappers else "use the run's environment and its kwargs"
    for what, old, new, compares_bounds in (
        # Under these conventions, the training had the unlimited bounds of a bypassed NormalizeObservation.
        ("observations", there.observations, here.observations, env is not None and not unwraps(model.conventions)),
        ("actions", there.actions, here.actions, True),
    ):
        if old and new and (difference := describe_difference(old, new, compares_bounds=compares_bounds)):
            other = ", or load it without env if they mean the same" * (env is not None)
            raise CheckpointError(
                f"{path}: the environment's {what} are not those of the training: {difference}; {remedy}{other}"
            )
