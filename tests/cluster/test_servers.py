"""Simulator servers that fail after their start, in sidecars and in other pods."""

import pytest

from live_cluster import PROJECT, restricted_pod

SOURCE = (PROJECT / "tests/support/environments/remote_world.py").read_text()


@pytest.fixture
def make_run(namespace, slow_pole, operator):
    metadata = {"name": "environments"}
    namespace.apply(
        {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"remote_world.py": SOURCE}}
    )

    def make(name, factory="Client", sidecar=None, **spec):
        environment = {"id": f"remote_world:{factory}", "simulators": 1, "independent": True}
        defaults = {"learners": 1, "algorithm": "GALA-PPO", "evaluation": {"servers": 0, "episodes": 6}}
        rollouts = {"epochs": 1, "minibatches": 1, "rolloutLength": 32}
        run = slow_pole(name, environment=environment, hyperparameters=rollouts, **defaults | spec)
        if sidecar:
            server = {"name": "world", "restartPolicy": "Always", "command": ["python", "-c", SOURCE]}
            run["spec"]["worker"]["podTemplate"]["spec"]["initContainers"] = [server | sidecar]
        return run

    return make


def test_a_run_whose_sidecar_stays_down_ends_with_its_model(namespace, make_run):
    sidecar = {
        "env": [{"name": "ONCE", "value": "100"}],
        "startupProbe": {"tcpSocket": {"port": 2000}, "periodSeconds": 2, "failureThreshold": 60},
    }
    namespace.apply(make_run("once", sidecar=sidecar, totalSteps=200, supervision={"startTimeoutSeconds": 30}))
    namespace.wait_condition("once", "Failed", "NoScore")
    status = namespace.wait("galaruns", "once", lambda run: "finalModel" in run["status"] and run["status"])
    assert {"sha256", "evaluationError"} <= status["finalModel"].keys()
    assert "already running" in status["complaints"][0]["message"]
    namespace.wait("galaruns", "once", lambda run: run["status"]["finalModel"]["location"] == "pod/once-results")


def test_a_sidecar_with_its_own_user_that_exhausts_its_memory_is_named(namespace, make_run, until):
    sidecar = {
        "env": [{"name": "LEAK_KB", "value": "100"}],
        "resources": {"limits": {"memory": "48Mi"}},
        "securityContext": {"runAsUser": 1000},
    }
    namespace.apply(make_run("leak", sidecar=sidecar))
    condition = namespace.wait_condition("leak", "LearnersHealthy", "SidecarFailed", says="exit code 137")
    assert "kubectl logs leak-0 -c world" in condition["message"]
    until("an Event", lambda: any(each["reason"] == "SidecarFailed" for each in namespace.items("events")))
    assert namespace.kubectl("exec", "leak-0", "--", "stat", "-c", "%u", "/tmp/lock").strip() == "1000"


def test_the_final_evaluation_names_a_server_that_is_gone(namespace, make_run):
    service = {"clusterIP": "None", "selector": {"app": "sim"}}
    namespace.apply({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "sim"}, "spec": service})
    for name in ("sim-0", "sim-1"):
        pod = restricted_pod(name, namespace.cluster.worker_image, "python", "-c", SOURCE)
        pod["metadata"]["labels"] = service["selector"]
        namespace.apply(pod | {"spec": pod["spec"] | {"hostname": name, "subdomain": "sim"}})
    namespace.apply(make_run("gone", "connect", learners=2))
    namespace.wait_condition("gone", "RingFormed", "Formed")
    namespace.delete("pod", "sim-1")
    namespace.patch("gone", totalSteps=max(1, namespace.status("gone").get("steps", 0)))
    namespace.wait_state("gone", "Succeeded", "Failed")  # a minute each for the straggler and for both evaluations
    namespace.wait_condition("gone", "Failed", "NoScore")
    model = namespace.wait("galaruns", "gone", lambda run: run["status"].get("finalModel"))
    assert ("meanReturn" in model, "dense_simulator_index 1;" in model["evaluationError"]) == (False, True)
