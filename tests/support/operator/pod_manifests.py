"""A GalaRun as the operator sees it, and the pod manifests built from it."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from posixpath import normpath
from typing import Any

import kubernetes_validate

from api_objects import run_object
from gala.plan import plan
from gala.spec import GalaRun, parse
from gala_operator import manifests
from gala_operator.actions import Manifest
from gala_operator.settings import OperatorSettings

UID = "11111111-0000-4000-8000-000000000001"
OWNER = replace(run_object(), namespace="lab", uid=UID)
CREATED = datetime(2026, 11, 22, 18, 0, 0, 250_000, tzinfo=UTC)
SETTINGS = OperatorSettings(worker_image="registry.example/gala-worker:1")
SERVERS = ("1.29", kubernetes_validate.latest_version())
"""The oldest supported Kubernetes version, and the newest one with schemas."""


def run_with(**spec: Any) -> GalaRun:
    own = {"trainer": {"id": "mine:Own"}} if spec.get("algorithm") == "GALA" else {}
    return parse(
        {
            "apiVersion": "gala.dev/v1alpha1",
            "kind": "GalaRun",
            "metadata": {"name": "pong", "namespace": "lab"},
            "spec": {"learners": 4, "environment": {"id": "ALE/Pong-v5"}, **own, **spec},
        }
    )


def learner_of(run: GalaRun, rank: int = 1, attempt: int = 0, epoch: int = 0) -> Manifest:
    return manifests.build_learner_pod(
        run, OWNER, plan(run, epoch=epoch, uid=UID), rank, attempt=attempt, created=CREATED, settings=SETTINGS
    )


def results_of(run: GalaRun, **size: bool) -> Manifest:
    return manifests.build_results_pod(run, OWNER, plan(run, uid=UID), created=CREATED, settings=SETTINGS, **size)


def children_of(run: GalaRun, kind: str, num_failed: int = 0) -> list[Manifest]:
    children = manifests.build_children(run, OWNER, plan(run, uid=UID), SETTINGS, num_failed=num_failed)
    return [child for child in children if child["kind"] == kind]


def container_of(pod: Manifest) -> dict[str, Any]:
    (container,) = pod["spec"]["containers"]
    return dict(container)


def environment_of(pod: Manifest) -> dict[str, Any]:
    entries = container_of(pod)["env"]
    variables = {entry["name"]: entry.get("value", entry.get("valueFrom")) for entry in entries}
    assert len(variables) == len(entries)
    return variables


def mounts_of(pod: Manifest) -> dict[str, dict[str, Any]]:
    """Return each mount path's volume source."""
    sources = {
        volume["name"]: {key: value for key, value in volume.items() if key != "name"}
        for volume in pod["spec"]["volumes"]
    }
    assert len(sources) == len(pod["spec"]["volumes"])
    mounts = {normpath(mount["mountPath"]): sources[mount["name"]] for mount in container_of(pod)["volumeMounts"]}
    assert len(mounts) == len(container_of(pod)["volumeMounts"])
    return mounts
