"""Warnings about valid runs."""

from __future__ import annotations

from typing import Any

import pytest

from gala import spec
from run_documents import with_spec

TTL = "spec.runPolicy.ttlSecondsAfterFinished"
BOTH = {"runPolicy": {"suspend": True, "ttlSecondsAfterFinished": 0}}


def mounted(path: str, **source: Any) -> dict[str, Any]:
    pod = {"volumes": [{"name": "a", **source}], "volumeMounts": [{"name": "a", "mountPath": path}]}
    return {"worker": {"podTemplate": {"spec": pod}}}


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, []),
        (BOTH, [TTL]),
        ({"checkpoint": {"volume": {"size": "1Gi"}}}, []),
        (BOTH | {"checkpoint": {"volume": {"size": "1Gi"}}}, [TTL]),
        (BOTH | {"checkpoint": {"volume": {"claimName": "a"}}}, []),
        (BOTH | mounted("/var/lib/gala/", persistentVolumeClaim={"claimName": "a"}), []),
        (BOTH | mounted("/var/lib/gala", nfs={"server": "a", "path": "/"}), []),
        (BOTH | mounted("/data", persistentVolumeClaim={"claimName": "a"}), [TTL]),
        (BOTH | mounted("/var/lib/gala", emptyDir={}), [TTL]),
        (BOTH | {"storage": {"uri": "s3://runs"}}, []),
    ],
)
def test_only_a_cluster_run_is_warned_about_losing_work(fields: dict[str, Any], expected: list[str]) -> None:
    run = spec.parse(with_spec(**fields))
    warnings = spec.list_warnings(run, in_cluster=True)
    assert [warning.partition(":")[0] for warning in warnings] == expected
    assert all("set spec.storage.uri, or spec.checkpoint.volume" in warning for warning in warnings)
    assert spec.list_warnings(run) == []


@pytest.mark.parametrize("in_cluster", [False, True])
def test_several_gpus_for_one_learner_are_a_warning(in_cluster: bool) -> None:
    run = spec.parse(with_spec(worker={"gpus": 2}, checkpoint={"volume": {"size": "1Gi"}}))
    (warning,) = spec.list_warnings(run, in_cluster=in_cluster)
    assert warning.startswith("spec.worker.gpus")
    assert "2 GPUs" in warning
    assert "spec.learners" in warning


@pytest.mark.parametrize(("learners", "per_pod", "used"), [(8, 4, None), (8, 8, None), (8, 2, 2), (3, 4, 3)])
def test_a_pod_needs_a_learner_for_each_gpu(learners: int, per_pod: int, used: int | None) -> None:
    run = spec.parse(with_spec(learners=learners, worker={"gpus": 4, "learnersPerPod": per_pod}))
    warnings = spec.list_warnings(run)
    assert [f"4 GPUs and uses only {used}" in warning for warning in warnings] == ([True] if used else [])
