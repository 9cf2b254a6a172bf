"""Changes between two versions of a run that the operator refuses."""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Final

from gala.algorithms import ALGORITHMS
from gala.spec import code
from gala.spec.run import GalaRun, RunSpec, immutable_fields
from gala.support.arguments import spell_override

PLACEMENT_FIELDS: Final = ("worker.learnersPerPod", "storage.uri")
"""Fields that say where a run's learners and files are. They cannot be added, removed or changed while the run is in a
cluster. Checkpoints do not depend on them, so a run folder or a stored run resumes with other values."""


def cluster_immutable_fields() -> tuple[str, ...]:
    """Return the dotted paths of the fields that cannot change in a cluster."""
    return (*immutable_fields(), *PLACEMENT_FIELDS)


def read_placement(spec: RunSpec) -> dict[str, int | str]:
    """Return the values of `PLACEMENT_FIELDS` by path, without those that are unset or mean the same as unset."""
    per_pod = spec.worker.learners_per_pod
    values = (None if per_pod == 1 else per_pod, spec.storage.uri if spec.storage else None)
    return {path: value for path, value in zip(PLACEMENT_FIELDS, values, strict=True) if value is not None}


def changed_immutable_fields(old: GalaRun, new: GalaRun) -> list[str]:
    """Return the paths of the `cluster_immutable_fields` that differ, such as `spec.environment`.

    This is the operator's comparison. It also notices a renamed key of `kwargs`, which a cluster with an older CRD
    admits. `1` differs from `true` but not from `1.0`, which an API server stores as `1`.
    """
    before, after = read_placement(old.spec), read_placement(new.spec)
    moved = [f"spec.{path}" for path in PLACEMENT_FIELDS if before.get(path) != after.get(path)]
    return _changed_fields(undivide(old), undivide(new), immutable_fields()) + moved


def undivide(run: GalaRun) -> GalaRun:
    """Return the run with the simulators of one learner alone, which are the same for any number of learners."""
    environment = run.spec.environment
    environment = environment.model_copy(update={"simulators": environment.batch_simulators, "total_simulators": None})
    return run.model_copy(update={"spec": run.spec.model_copy(update={"environment": environment})})


def suggest_pretrained(model: object = "") -> str:
    """Return the remedy for a refused change that keeps what the run has learnt. `model` is its path, if known."""
    how = spell_override("spec.policy.pretrained", str(model)) if model else "spec.policy.pretrained"
    return f"a new run with the same spaces and network can start from this one's model with {how}"


def changed_common_fields(old: GalaRun, new: GalaRun) -> list[str]:
    """Return the paths of the differing fields that all workers must share.

    They are the code, and for A2C, PPO and IMPALA also the hyperparameters and the precision. The operator accepts such
    a change only while the run is suspended or has no learner pods.
    """
    paths = ("hyperparameters", "precision") if ALGORITHMS[new.spec.algorithm].shares_hyperparameters else ()
    is_same_code = code.identify(old.spec.code) == code.identify(new.spec.code)
    return _changed_fields(old, new, paths) + ([] if is_same_code else ["spec.code"])


def _changed_fields(old: GalaRun, new: GalaRun, paths: Iterable[str]) -> list[str]:
    return [f"spec.{path}" for path in paths if _serialise_field(old, path) != _serialise_field(new, path)]


def _serialise_field(run: GalaRun, path: str) -> str:
    value = run.document()["spec"]
    for key in path.split("."):
        value = value.get(key)
    return json.dumps(json.loads(json.dumps(value), parse_float=_parse_stored_number), sort_keys=True)


def _parse_stored_number(text: str) -> float:
    number = float(text)
    return int(number) if number.is_integer() else number
