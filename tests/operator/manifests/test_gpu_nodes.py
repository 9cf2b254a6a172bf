"""Resource claims, and the second choice for a pod without a GPU that GKE Autopilot refuses."""

import kubernetes_validate
import pytest

from gala.errors import SpecError
from gala.spec import validate
from gala_operator.manifests.autopilot import move_off_gpu_nodes
from pod_manifests import container_of, environment_of, learner_of, mounts_of, results_of, run_with

REFUSAL = "The toleration with key 'nvidia.com/gpu' and operator 'Exists' cannot be specified"
CLAIMS = [{"name": "own", "resourceClaimTemplateName": "one-gpu"}, {"name": "all", "resourceClaimName": "shared"}]
L4 = {"key": "cloud.google.com/gke-accelerator", "operator": "In", "values": ["nvidia-l4"]}
ZONE = {"key": "topology.kubernetes.io/zone", "operator": "In", "values": ["a"]}
REQUIRED, PREFERRED = (f"{kind}DuringSchedulingIgnoredDuringExecution" for kind in ("required", "preferred"))


def test_claims_replace_the_device_plugins_resource_in_pods_with_a_gpu():
    run = run_with(algorithm="IMPALA", worker={"cpuRoles": ["actor"], "resourceClaims": CLAIMS})
    pod = learner_of(run, 0)
    kubernetes_validate.validate(pod, "1.34", strict=True)
    assert pod["spec"]["resourceClaims"] == CLAIMS
    assert container_of(pod)["resources"]["claims"] == [{"name": "own"}, {"name": "all"}]
    assert "nvidia.com/gpu" not in str(container_of(pod)["resources"])
    assert "NVIDIA_VISIBLE_DEVICES" not in environment_of(pod)
    for other in (learner_of(run, 1), results_of(run)):
        assert "resourceClaims" not in other["spec"]
        assert "claims" not in container_of(other)["resources"]


@pytest.mark.parametrize(
    "worker",
    [
        {"resourceClaims": CLAIMS, "gpuResourceName": "nvidia.com/gpu.shared"},
        {"resourceClaims": [CLAIMS[0], CLAIMS[0]]},
        {"resourceClaims": [{"name": "gpu", "resourceClaimName": "a..b"}]},
    ],
)
def test_claims_that_no_pod_could_have_are_refused(worker):
    spec = {"environment": {"id": "CartPole-v1"}, "worker": worker}
    with pytest.raises(SpecError, match=r"spec\.worker\.resourceClaims"):
        validate({"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "pole"}, "spec": spec})


@pytest.mark.parametrize(
    ("labels", "has_mps"),
    [
        ({"nvidia.com/mps.capable": "true"}, True),
        ({"nvidia.com/gpu.sharing-strategy": "mps"}, True),
        ({"nvidia.com/gpu.sharing-strategy": "time-slicing"}, False),
    ],
)
def test_a_pod_does_not_hide_the_shared_memory_of_mps(labels, has_mps):
    run = run_with(algorithm="IMPALA", worker={"cpuRoles": ["actor"], "nodeSelector": labels})
    assert ("/dev/shm" in mounts_of(learner_of(run, 0))) != has_mps
    assert "/dev/shm" in mounts_of(learner_of(run, 1)), "without a GPU it gets nothing from the device plugin"


def test_only_a_pod_without_a_gpu_is_moved_and_only_for_this_refusal():
    assert move_off_gpu_nodes(results_of(run_with()), REFUSAL)["spec"]["tolerations"] == []
    assert move_off_gpu_nodes(results_of(run_with()), "exceeded quota: gpu-team, requested: pods=1") is None
    for worker in ({}, {"resourceClaims": CLAIMS}, {"gpuResourceName": "nvidia.com/gpu.shared"}, {"gpus": 0}):
        assert move_off_gpu_nodes(learner_of(run_with(worker=worker)), REFUSAL) is None


@pytest.mark.parametrize(("terms", "left"), [([[L4, ZONE]], [[ZONE]]), ([[L4], [ZONE]], []), ([[ZONE]], [[ZONE]])])
def test_a_moved_pod_keeps_the_rest_of_its_node_affinity(terms, left):
    def build(required, preferred):
        wanted = {REQUIRED: {"nodeSelectorTerms": [{"matchExpressions": each} for each in required]}}
        weighted = [{"weight": 1, "preference": {"matchExpressions": [each]}} for each in preferred]
        return {"nodeAffinity": {**(wanted if required else {}), PREFERRED: weighted}}

    moved = move_off_gpu_nodes(results_of(run_with(worker={"affinity": build(terms, [L4, ZONE])})), REFUSAL)
    assert moved["spec"]["affinity"] == build(left, [ZONE])
