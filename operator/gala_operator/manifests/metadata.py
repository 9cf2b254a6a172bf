"""Metadata that all manifests share: owner reference, labels and hashes.

Hashes are taken over canonical JSON without default values. An operator that knows more fields therefore computes the
same hash for the same run, and an upgrade changes nothing.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from typing import Any, Final

from pydantic.main import IncEx

from gala import names
from gala.algorithms import ALGORITHMS
from gala.formats import conventions
from gala.placement.labels import build_recommended_labels
from gala.plan import RunPlan
from gala.spec import GalaRun, RunSpec, code
from gala.spec.checks.changes import read_placement, undivide
from gala_operator.actions import Manifest
from gala_operator.observed import RunObject

MANAGED_BY: Final = "gala-operator"
HASH_CHARACTERS: Final = 16
_IMMUTABLE: Final[dict[str, Any]] = {
    "algorithm": True,
    "environment": True,
    "trainer": True,
    "policy": True,
    "topology": {"type": True},
    "gossip": {"precision": True, "mixing": True, "tls": True},
    "seed": True,
}
"""`gala.spec.immutable_fields` in pydantic's include format."""
_FIRST_DEFAULTS: Final = {"algorithm": "GALA-A2C", "learners": 4}
"""The values that hashes leave out for the fields whose default has changed. Running runs have such hashes."""


def build_labels(owner: RunObject, component: str = "training") -> dict[str, str]:
    """Return the labels of every child of a run."""
    return build_recommended_labels(owner.name, component) | build_run_selector(owner)


def build_pod_labels(owner: RunObject, role: str, rank: int | None = None) -> dict[str, str]:
    """Return the labels of a pod and of its claim."""
    own = build_labels(owner, role) | {names.LABEL_ROLE: role}
    return own if rank is None else own | {names.LABEL_RANK: str(rank)}


def build_run_selector(owner: RunObject) -> dict[str, str]:
    """Return labels that select all pods of this run, but none of an earlier run of the same name."""
    return {names.LABEL_RUN: owner.name, names.LABEL_RUN_UID: owner.identity}


def build_learner_selector(owner: RunObject) -> dict[str, Any]:
    """Return a LabelSelector for the run's learners: its pods that have a rank, since roles vary by algorithm."""
    return {
        "matchLabels": build_run_selector(owner),
        "matchExpressions": [{"key": names.LABEL_RANK, "operator": "Exists"}],
    }


def build_metadata(
    owner: RunObject, name: str, labels: Mapping[str, str], annotations: Mapping[str, str] | None = None
) -> dict[str, Any]:
    """Return a child's metadata. The owner reference makes the garbage collector delete it with the run."""
    return {
        "name": name,
        "namespace": owner.namespace,
        "labels": {**owner.shared_labels, **labels},
        "annotations": {**owner.shared_annotations, **(annotations or {})},
        "ownerReferences": [
            {
                "apiVersion": names.API_VERSION,
                "kind": names.KIND,
                "name": owner.name,
                "uid": owner.uid,
                "controller": True,
                "blockOwnerDeletion": True,
            }
        ],
    }


def add_manifest_hash(manifest: Manifest, covers: Any = None) -> dict[str, Any]:
    """Return the manifest annotated with the hash of `covers`, by default of the whole manifest."""
    stamp = {names.ANNOTATION_MANIFEST_HASH: hash_json(manifest if covers is None else covers)}
    return {
        **manifest,
        "metadata": {**manifest["metadata"], "annotations": {**manifest["metadata"]["annotations"], **stamp}},
    }


def conventions_annotation(plan: RunPlan) -> dict[str, str]:
    """Return the annotation with the run's conventions; none for the original ones, so an upgrade changes nothing."""
    version = plan.spec.environment.conventions
    return {} if version == conventions.ORIGINAL else {names.ANNOTATION_CONVENTIONS: str(version)}


def hash_plan(plan: RunPlan) -> str:
    """Hash the plan without its epoch. A new hash requires a new epoch.

    Fields that only a launcher reads are excluded, so suspending a run or resizing its pods does not change it.
    """
    spec = _dump_non_defaults(plan.spec, exclude={"worker", "run_policy"})
    early = {} if plan.ends_at is None else {"endsAt": plan.ends_at}
    ranks = {"learners": len(plan.learners), **({"givenUp": plan.given_up} if plan.given_up else {})}
    return hash_json({"run": plan.run_name, "uid": plan.run_uid, **ranks, "spec": spec, **early})


def hash_immutable_fields(run: GalaRun) -> str:
    """Hash the fields that may not change while the run exists."""
    return hash_json(_dump_non_defaults(undivide(run).spec, include=_IMMUTABLE) | read_placement(run.spec))


def hash_common_fields(run: GalaRun) -> str:
    """Hash the fields that workers read at their start and that must be equal among them.

    They are the code, and for some algorithms the hyperparameters and the precision.
    """
    is_common = ALGORITHMS[run.spec.algorithm].shares_hyperparameters
    common = _dump_non_defaults(run.spec, include={"hyperparameters", "precision"}) if is_common else {}
    identity = code.identify(run.spec.code)
    return hash_json(common | ({"code": identity} if any(identity) else {}))


def hash_json(content: Any) -> str:
    """Return a short hash of a JSON value, independent of key order."""
    text = json.dumps(content, sort_keys=True, separators=(",", ":"))
    return hashlib.sha256(text.encode()).hexdigest()[:HASH_CHARACTERS]


def _dump_non_defaults(spec: RunSpec, include: IncEx | None = None, exclude: IncEx | None = None) -> dict[str, Any]:
    """Return the spec's fields that differ from their defaults."""
    chosen = spec.model_dump(mode="json", by_alias=True, exclude_defaults=True, include=include, exclude=exclude)
    for name, first in _FIRST_DEFAULTS.items():
        chosen.pop(name, None)
        if getattr(spec, name) != first and (include is None or name in include):
            chosen[name] = getattr(spec, name)
    return {key: value for key, value in chosen.items() if value != {}}
