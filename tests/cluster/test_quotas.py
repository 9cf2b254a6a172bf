"""Runs under a ResourceQuota: one that fills it finishes with every learner's model, and several take turns."""

import hashlib
import json
import sys

import pytest

from live_cluster import restricted_pod, wait_for

pytestmark = pytest.mark.timeout(600, func_only=True)


def set_quota(namespace, hard):
    namespace.apply({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "full"}, "spec": {"hard": hard}})
    namespace.wait("resourcequotas", "full", lambda quota: quota.get("status", {}).get("used"))


def assert_fetches(namespace, model, folder, name="pole"):
    command = [sys.executable, "-P", "-m", "gala", "fetch", name, "--namespace", namespace.name]
    namespace.cluster.run(*command, "--output", str(folder), seconds=240)
    assert hashlib.sha256((folder / name / "final/model.safetensors").read_bytes()).hexdigest() == model["sha256"]


def wait_handed_over(namespace, learners):
    """Wait until the results pod serves the model and the learners have exited by themselves."""
    namespace.wait_condition("pole", "ModelAvailable", "Served", seconds=300, says="pole-results serves")
    expected = {f"pole-{rank}": "Succeeded" for rank in range(learners)} | {"pole-results": "Running"}
    wait_for(
        "exits", lambda: {name: pod["status"]["phase"] for name, pod in namespace.pods("pole").items()} == expected
    )


def test_two_learners_fill_a_quota_of_cpu_and_memory(namespace, make_operator, stand_in):
    operator = make_operator()
    operator.start()
    set_quota(namespace, {"requests.cpu": "200m", "requests.memory": "400Mi", "limits.memory": "2Gi"})
    namespace.apply(stand_in("pole", checkpoint={"volume": {"ephemeral": True}}))
    namespace.wait_condition("pole", "RingFormed", "Formed", seconds=300)
    namespace.patch("pole", totalSteps=100)
    status = namespace.wait_state("pole", "Succeeded", "Failed")
    model = status["finalModel"]
    assert model["averaged"] == [0, 1]
    # The first learner that passes its readiness probe may be either, because the run ends within one probe period.
    assert status["results"]["host"] in ("pole-0", "pole-1")
    wait_handed_over(namespace, 2)
    assert namespace.worker_status("pole-results")["sha256"] == model["sha256"]

    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "pole-results"}}
    path = f"{namespace.path('pods')}/pole-results/eviction"
    namespace.cluster.kubectl("create", "--raw", path, "-f", "-", stdin=json.dumps(eviction))
    namespace.wait_condition("pole", "ModelAvailable", "ResultGone", says="EvictionByEvictionAPI")
    assert "Traceback" not in operator.log.read_text()


def test_one_learner_fills_a_quota_of_one_pod_and_one_volume(namespace, operator, slow_pole, tmp_path):
    set_quota(namespace, {"pods": "1", "persistentvolumeclaims": "1"})
    namespace.apply(slow_pole("pole", learners=1, totalSteps=100, checkpoint={"volume": {"size": "100Mi"}}))
    model = namespace.wait_state("pole", "Succeeded", "Failed", seconds=300)["finalModel"]
    assert (model["averaged"], model["location"], model["claimName"]) == ([0], "pod/pole-0", "pole-0")
    assert_fetches(namespace, model, tmp_path / "at-once")
    wait_handed_over(namespace, 1)
    assert_fetches(namespace, model, tmp_path / "later")
    assert "Traceback" not in operator.log.read_text()


@pytest.mark.timeout(900, func_only=True)
def test_three_synchronous_runs_under_a_quota_for_one_all_keep_their_models(namespace, operator, slow_pole, tmp_path):
    def make(name):
        small = {"rolloutLength": 16, "epochs": 1, "minibatches": 1}
        return slow_pole(name, algorithm="PPO", totalSteps=128, hyperparameters=small)

    # Two runs get one pod each, because the names of their second pods are taken until the quota is full.
    for run in ("first", "second"):
        placeholder = restricted_pod(f"{run}-1", namespace.cluster.operator_image, "true")
        placeholder["spec"]["schedulerName"] = "none"
        namespace.apply(placeholder, make(run))
        namespace.wait("pods", f"{run}-0", lambda pod: pod)
    set_quota(namespace, {"pods": "2"})
    namespace.apply(make("third"))
    for run in ("first", "second"):
        namespace.delete("pod", f"{run}-1")

    for run in ("first", "second", "third"):
        status = namespace.wait_state(run, "Succeeded", "Failed", seconds=500)
        assert (status["state"], "gang" in status) == ("Succeeded", False), status["message"]
        assert status["finalModel"]["globalSteps"] >= 128
        assert [learner["failures"] for learner in status["learnerStatuses"]] == [0, 0]
    models = {run["metadata"]["name"]: run["status"]["finalModel"] for run in namespace.items("galaruns")}
    assert sum("archive" in model for model in models.values()) == 2  # no run waited for the pod of the last
    for run, model in models.items():
        assert_fetches(namespace, model, tmp_path, run)
    released = [event for event in namespace.items("events") if event["reason"] == "PodsReleased"]
    assert any("exceeded quota" in event["message"] for event in released)
    assert "Traceback" not in operator.log.read_text()
