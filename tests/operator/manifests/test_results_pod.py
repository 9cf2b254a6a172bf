"""The results pod's manifest: small requests, and protection of the only copy of the result."""

from __future__ import annotations

import pytest

from gala import names
from gala.crd.status_schema import RequestedSize
from pod_manifests import container_of, environment_of, learner_of, results_of, run_with
from worker_specs import EVERYTHING


def test_the_results_pod_of_a_gpu_run_has_neither_gpus_nor_their_runtime_class() -> None:
    nvidia = {"podTemplate": {"spec": {"runtimeClassName": "nvidia"}}}
    run = run_with(worker=nvidia)
    assert learner_of(run)["spec"]["runtimeClassName"] == "nvidia"
    assert "runtimeClassName" not in results_of(run)["spec"]
    assert environment_of(results_of(run))["NVIDIA_VISIBLE_DEVICES"] == "void"
    sandboxed = run_with(worker={"gpus": 0, "podTemplate": {"spec": {"runtimeClassName": "gvisor"}}})
    assert results_of(sandboxed)["spec"]["runtimeClassName"] == "gvisor"


def test_the_results_pod_finds_room_while_the_learners_hold_theirs() -> None:
    pod = results_of(run_with(**EVERYTHING))
    assert container_of(pod)["command"] == ["python", "-m", "gala_worker.results"]
    assert container_of(pod)["resources"] == {
        "requests": {"cpu": "50m", "memory": "128Mi"},
        "limits": {"memory": "32Gi"},
    }
    assert set(pod["spec"]["affinity"]) == {"nodeAffinity"}
    assert "topologySpreadConstraints" not in pod["spec"]
    assert pod["spec"]["nodeSelector"] == learner_of(run_with(**EVERYTHING))["spec"]["nodeSelector"]
    small = results_of(run_with(worker={"resources": {"requests": {"cpu": "20m"}, "limits": {"memory": "100Mi"}}}))
    assert container_of(small)["resources"]["requests"] == {"cpu": "20m", "memory": "100Mi"}
    assert container_of(results_of(run_with()))["resources"] == {"requests": {"cpu": "50m", "memory": "128Mi"}}
    asked = {"requests": {"cpu": "4"}, "limits": {"cpu": "4", "memory": "8Gi", "example.com/fpga": "1"}}
    as_much_as_a_learner = results_of(run_with(worker={"resources": asked}), size=RequestedSize(learner_requests=True))
    assert container_of(as_much_as_a_learner)["resources"] == {
        "requests": {"cpu": "4"},
        "limits": {"cpu": "4", "memory": "8Gi"},
    }
    assert pod["metadata"]["labels"][names.LABEL_ROLE] == names.ROLE_RESULTS
    assert names.ENV_RANK not in environment_of(pod)


def test_an_autoscaler_leaves_the_only_copy_of_the_result_where_it_is() -> None:
    heeded = {"cluster-autoscaler.kubernetes.io/safe-to-evict": "false", "karpenter.sh/do-not-disrupt": "true"}
    assert results_of(run_with())["metadata"]["annotations"].items() >= heeded.items()
    on_a_volume = run_with(checkpoint={"volume": {"size": "1Gi"}})
    for pod in (results_of(on_a_volume), learner_of(run_with())):
        assert not heeded.items() & pod["metadata"]["annotations"].items()


@pytest.mark.parametrize("reduced_limits", [False, True])
def test_the_results_pod_limits_its_local_storage_where_learners_do(reduced_limits: bool) -> None:
    """A quota on ephemeral storage refuses pods without a limit, and the pod stores the learners' files."""
    run = run_with(worker={"resources": {"limits": {"ephemeral-storage": "20Gi"}}})
    asked = container_of(results_of(run, size=RequestedSize(reduced_limits=reduced_limits)))["resources"]
    assert asked["limits"]["ephemeral-storage"] == "20Gi"
    assert asked["requests"]["ephemeral-storage"] == "1Gi"
