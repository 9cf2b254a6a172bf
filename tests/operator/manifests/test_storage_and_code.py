"""Manifests of runs with object storage or shipped code."""

from __future__ import annotations

from typing import Any

import pytest

from gala import names, spec
from gala.spec.code import SETUP_SECONDS
from gala_operator import manifests
from gala_operator.manifests.eviction import DO_NOT_EVICT
from pod_manifests import children_of, container_of, learner_of, mounts_of, results_of, run_with
from worker_specs import SHARED

STORAGE, CODE = SHARED["storage"], SHARED["code"]


def test_learners_and_the_results_pod_get_the_trackers_secret_too() -> None:
    for build in (learner_of, results_of):
        for name, expected in (("keys", ["storage", "keys"]), ("storage", ["storage"])):
            container = container_of(build(run_with(storage=STORAGE, tracking={"wandb": {}, "secretName": name})))
            assert [source["secretRef"]["name"] for source in container["envFrom"]] == expected


def test_learners_and_the_results_pod_get_the_storages_secret_as_variables() -> None:
    for build in (learner_of, results_of):
        assert container_of(build(run_with(storage=STORAGE)))["envFrom"] == [{"secretRef": {"name": "storage"}}]
        by_identity = build(run_with(storage={"uri": "s3://runs"}, worker={"serviceAccountName": "trainer"}))
        assert "envFrom" not in container_of(by_identity)
        assert by_identity["spec"]["serviceAccountName"] == "trainer"


def test_the_results_pod_of_a_stored_run_needs_no_claim_and_may_be_evicted() -> None:
    run = run_with(learners=1, storage=STORAGE, checkpoint={"volume": {"size": "1Gi"}})
    assert [claim["metadata"]["name"] for claim in children_of(run, "PersistentVolumeClaim")] == ["pong-0"]
    pod = results_of(run)
    assert mounts_of(pod)[names.OUTPUT_MOUNT] == {"emptyDir": {}}
    assert not DO_NOT_EVICT.items() & pod["metadata"]["annotations"].items()
    on_own_claim = results_of(run_with(storage=STORAGE, checkpoint={"volume": {"claimName": "mine"}}))
    assert mounts_of(on_own_claim)[names.OUTPUT_MOUNT] == {"persistentVolumeClaim": {"claimName": "mine"}}


def test_a_claim_that_is_the_storage_is_made_writable() -> None:
    for build in (learner_of, results_of):
        assert build(run_with(storage={"uri": "file:///data"}))["spec"]["securityContext"]["fsGroup"] == 65532
        assert "fsGroup" not in build(run_with(storage=STORAGE))["spec"]["securityContext"]


def test_the_immutable_hash_covers_the_storages_uri_but_not_its_secret() -> None:
    storages = (STORAGE, STORAGE | {"secretName": "rotated"}, STORAGE | {"uri": "s3://other"}, None)
    first, rotated, moved, without = (manifests.hash_immutable_fields(run_with(storage=each)) for each in storages)
    assert first == rotated
    assert len({first, moved, without}) == 3


@pytest.mark.parametrize("kind", ["secret", "configMap"])
def test_pods_with_code_start_through_the_bootstrap_with_the_bundle_mounted(kind: str) -> None:
    code = CODE | {"bundle": {"sha256": "0" * 64, f"{kind}Name": "pong-code", "parts": 2}}
    run = run_with(code=code)
    pods = {
        "gala_worker": learner_of(run),
        "gala_worker.results": results_of(run),
        "gala_worker.pod": learner_of(run_with(**SHARED | {"code": code}), rank=0),
    }
    sources = [{kind: {"name": name}} for name in ("pong-code", "pong-code-1")]
    for module, pod in pods.items():
        container = container_of(pod)
        assert container["command"] == ["python", "-m", "gala_worker.bootstrap", module]
        assert mounts_of(pod)[names.CODE_MOUNT] == {"projected": {"sources": sources}}
        probe = container["startupProbe"]
        assert probe["periodSeconds"] * probe["failureThreshold"] > SETUP_SECONDS


def test_a_bundle_in_the_storage_needs_no_mount() -> None:
    run = run_with(storage=STORAGE, code={"bundle": {"sha256": "0" * 64}})
    assert names.CODE_MOUNT not in mounts_of(learner_of(run))


def test_all_workers_must_run_the_same_code_wherever_it_is_kept() -> None:
    def differs(code: dict[str, Any] | None) -> bool:
        old, new = run_with(code=CODE), run_with(code=code)
        by_hash = manifests.hash_common_fields(old) != manifests.hash_common_fields(new)
        assert spec.changed_common_fields(old, new) == (["spec.code"] if by_hash else [])
        return by_hash

    assert not differs(CODE | {"bundle": {"sha256": "0" * 64}})
    assert differs(CODE | {"bundle": {"sha256": "1" * 64}})
    assert differs(CODE | {"requirements": ["minigrid==3"]})
    assert differs(None)
