"""examples/cluster/pong.yaml with a pod for each learner, on emulated GPUs, which CUDA cannot use."""

import pytest
import yaml

from live_cluster import PROJECT, restricted_pod


@pytest.mark.usefixtures("operator")
@pytest.mark.timeout(600, func_only=True)
def test_learners_get_a_gpu_each_and_another_waits_while_they_learn(cluster, namespace, until):
    other = restricted_pod("other", cluster.operator_image, "sleep", "3600")
    other["spec"]["containers"][0]["resources"] = {"limits": {"nvidia.com/gpu": 2}}  # of the node's four
    run = yaml.safe_load((PROJECT / "examples/cluster/pong.yaml").read_text())
    worker = run["spec"]["worker"]
    assert (run["spec"]["learners"], worker["gpus"], worker.pop("learnersPerPod")) == (4, 1, 4)
    # Small enough for the test's node.
    run["spec"]["learners"] = 2
    run["spec"]["environment"] = {"id": "CartPole-v1", "simulators": 1}  # it needs no CUDA
    worker["resources"] = {"requests": {"cpu": "50m", "memory": "300Mi"}, "limits": {"cpu": "300m", "memory": "2Gi"}}
    namespace.apply(other, run)
    namespace.wait_state("pong", "Running", seconds=400)
    pods = namespace.pods("pong")
    assert sorted(pods) == ["pong-0", "pong-1"]
    for pod in pods.values():
        assert pod["spec"]["containers"][0]["resources"]["limits"]["nvidia.com/gpu"] == "1"
    assert until("pong-0 answers", lambda: namespace.worker_status("pong-0"))["device"] == "cpu", "there is no CUDA"
    until("the notice", lambda: "GPUNotNeeded" in namespace.status("pong").get("noticeKinds", ()))
    before = namespace.incarnations("pong")

    namespace.kubectl("scale", "galarun/pong", "--replicas=3")
    status = namespace.wait_state("pong", "Degraded")
    assert status["ready"] == "2/3"
    waiting = namespace.wait_condition("pong", "PodsReady", "Unschedulable", says="Insufficient nvidia.com/gpu")
    assert "pong-2" in waiting["message"]
    steps = status["steps"]
    namespace.wait("galaruns", "pong", lambda found: found["status"]["steps"] > steps, what="it learns nevertheless")
    after = namespace.incarnations("pong")
    assert {name: after[name] for name in before} == before
    assert namespace.status("pong")["state"] == "Degraded"


@pytest.mark.usefixtures("operator")
@pytest.mark.timeout(600, func_only=True)
def test_a_run_that_needs_its_gpu_and_cannot_use_it_fails_and_frees_it(namespace, until):
    run = yaml.safe_load((PROJECT / "examples/cluster/pong.yaml").read_text())
    run["spec"]["learners"] = run["spec"]["environment"]["simulators"] = 1
    run["spec"]["worker"] = {"gpus": 1, "resources": {"requests": {"cpu": "50m", "memory": "300Mi"}}}
    namespace.apply(run)
    assert "the pod cannot use its GPU" in namespace.wait_state("pong", "Failed", seconds=400)["message"]
    until("no pod runs", lambda: all(pod["status"]["phase"] == "Failed" for pod in namespace.pods("pong").values()))
