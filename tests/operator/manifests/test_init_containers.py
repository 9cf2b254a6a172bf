"""The settings that init containers inherit from the learner's container, and those that they do not."""

from __future__ import annotations

from typing import Any

import pytest

from gala.plan import plan
from gala.spec import find_cluster_problems
from gala_operator.manifests.pods import build_files_pod
from pod_manifests import OWNER, SETTINGS, container_of, learner_of, results_of, run_with

FETCH = {"name": "fetch", "image": "tools:1", "args": ["get"], "volumeMounts": [{"name": "data", "mountPath": "/data"}]}
UNPACK = {"name": "unpack", "command": ["tar"]}
KEYS = {"secretRef": {"name": "keys", "optional": False}}


def make_run(containers: tuple[Any, ...] = (FETCH, UNPACK), **pod: Any) -> Any:
    worker = {
        "resources": {"requests": {"cpu": 2}, "limits": {"memory": "4Gi", "example.com/device": 1}},
        "env": [{"name": "SET", "value": "maps"}],
        "envFrom": [KEYS],
        "podTemplate": {"spec": {"volumes": [{"name": "data", "emptyDir": {}}], "initContainers": containers, **pod}},
    }
    storage = {"uri": "s3://runs", "secretName": "storage"}
    return run_with(worker=worker, storage=storage, gossip={"tls": {"secretName": "tls"}})


def test_they_run_in_order_with_their_own_image_or_the_learners() -> None:
    fetch, unpack = learner_of(make_run())["spec"]["initContainers"]
    assert (fetch["name"], fetch["image"], fetch["args"], fetch.get("command")) == ("fetch", "tools:1", ["get"], None)
    assert (unpack["name"], unpack["image"], unpack["command"]) == ("unpack", SETTINGS.worker_image, ["tar"])


def test_they_get_the_users_variables_but_no_gpu_and_none_of_the_runs_secrets() -> None:
    pod = learner_of(make_run())
    assert container_of(pod)["envFrom"] == [KEYS, {"secretRef": {"name": "storage"}}]
    assert "gala-tls" in {mount["name"] for mount in container_of(pod)["volumeMounts"]}
    fetch, _ = pod["spec"]["initContainers"]
    variables = {each["name"]: each["value"] for each in fetch["env"]}
    assert variables.items() >= {"SET": "maps", "HOME": "/tmp", "NVIDIA_VISIBLE_DEVICES": "void"}.items()
    assert fetch["envFrom"] == [KEYS]
    assert {each["mountPath"]: each["name"] for each in fetch["volumeMounts"]} == {"/tmp": "gala-tmp", "/data": "data"}
    assert fetch["resources"] == {"requests": {"cpu": "2"}, "limits": {"memory": "4Gi"}}


def test_the_results_pod_runs_them_with_its_small_requests_and_a_pod_that_only_serves_files_does_not() -> None:
    run = make_run()
    pod = results_of(run)
    assert [each["resources"] for each in pod["spec"]["initContainers"]] == [container_of(pod)["resources"]] * 2
    files = build_files_pod(run, OWNER, plan(run), 0, settings=SETTINGS)
    assert "initContainers" not in files["spec"]


@pytest.mark.parametrize(("chosen", "user"), [({}, 65532), ({"runAsUser": 1000}, None)])
def test_another_image_runs_as_the_learners_user(chosen: dict[str, int], user: int | None) -> None:
    fetch, unpack = learner_of(make_run(securityContext=chosen))["spec"]["initContainers"]
    assert (fetch["securityContext"].get("runAsUser"), unpack["securityContext"].get("runAsUser")) == (user, None)


def test_a_users_volume_replaces_the_temporary_folder() -> None:
    mounts = [{"name": "data", "mountPath": "/tmp/"}]
    for run in (make_run((UNPACK,), volumeMounts=mounts), make_run((UNPACK | {"volumeMounts": mounts},))):
        [unpack] = learner_of(run)["spec"]["initContainers"]
        assert [mount["name"] for mount in unpack["volumeMounts"]] == ["data"]


SIDECAR = {"name": "world", "image": "sim:1", "restartPolicy": "Always", "startupProbe": {"tcpSocket": {"port": 2000}}}


def test_a_sidecar_has_its_own_resources_gpu_and_variables_and_the_same_confinement() -> None:
    own = {"resources": {"limits": {"nvidia.com/gpu": 1}}, "env": [{"name": "SET", "value": "towns"}]}
    pod = learner_of(make_run((FETCH, SIDECAR | own)))
    fetch, world = pod["spec"]["initContainers"]
    assert world.items() >= SIDECAR.items()
    assert world["resources"] == {"requests": {"cpu": "100m", "memory": "128Mi"}, "limits": {"nvidia.com/gpu": "1"}}
    variables = {each["name"]: each["value"] for each in world["env"]}
    assert (variables["SET"], variables.get("NVIDIA_VISIBLE_DEVICES")) == ("towns", None)
    assert (world["securityContext"], world["envFrom"]) == (fetch["securityContext"], [KEYS])
    assert {each["mountPath"] for each in world["volumeMounts"]} == {"/tmp", "/dev/shm"}


def test_only_a_results_pod_that_evaluates_has_the_sidecars() -> None:
    run = make_run((SIDECAR, UNPACK))
    assert [each["name"] for each in results_of(run)["spec"]["initContainers"]] == ["world", "unpack"]
    assert "initContainers" not in results_of(run, copy_from="pong-0:7071")["spec"]


@pytest.mark.parametrize(
    ("fields", "path"),
    [
        ({"ports": [{"containerPort": 7071}]}, "containerPort"),
        ({"ports": [{"containerPort": 80, "name": "80"}]}, "name"),
        ({"livenessProbe": {"httpGet": {"port": "web"}}}, "httpGet.port"),
        ({"livenessProbe": {"grpc": {"port": 1}, "successThreshold": 2}}, "successThreshold"),
        ({"resources": {"claims": [{"name": "gpu"}]}}, "resourceClaims"),
        ({"envFrom": [{"secretRef": {"name": "a..b"}}]}, "secretRef.name"),
        ({"volumeMounts": [{"name": "data", "mountPath": "/a", "subPathExpr": "../$(A)"}]}, "subPathExpr"),
    ],
)
def test_a_sidecar_that_could_not_work_is_refused(fields: dict[str, Any], path: str) -> None:
    [problem] = find_cluster_problems(make_run((SIDECAR | fields,)))
    assert problem.path.endswith(path)


def test_a_reference_to_the_learners_resources_works_in_the_results_pod() -> None:
    source = {"resourceFieldRef": {"containerName": "learner", "resource": "limits.cpu"}}
    pod = results_of(make_run((SIDECAR | {"env": [{"name": "CORES", "valueFrom": source}]},)))
    [variable] = [each for each in pod["spec"]["initContainers"][0]["env"] if each["name"] == "CORES"]
    assert variable["valueFrom"]["resourceFieldRef"]["containerName"] == container_of(pod)["name"] == "results"
