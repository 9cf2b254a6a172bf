"""A real eviction and a real pre-emption of a learner, on a node with emulated GPUs."""

import json

import pytest

from live_cluster import wait_for


@pytest.fixture
def priority_class(cluster, namespace):
    cluster.kubectl("create", "priorityclass", namespace.name, "--value=1000")
    yield namespace.name
    cluster.kubectl("delete", "priorityclass", namespace.name)


def wait_disruption(namespace, uid):
    """Wait until the disruption of that pod is recorded, uncounted, and posted as an Event; return its reason."""

    def find(run):
        (entry,) = run["status"]["learnerStatuses"]
        return entry if entry.get("lastDisruption", {}).get("podUID") == uid else None

    entry = namespace.wait("galaruns", "pole", find)
    assert entry["failures"] == 0
    reason = entry["lastDisruption"]["reason"]
    wait_for(
        "the Event",
        lambda: any(e["reason"] == "LearnerDisrupted" and reason in e["message"] for e in namespace.items("events")),
    )
    return reason


@pytest.mark.usefixtures("operator")
@pytest.mark.timeout(600, func_only=True)
def test_evictions_and_preemptions_are_reported_with_their_cause(namespace, stand_in, priority_class):
    namespace.apply(stand_in("pole", learners=1, worker={"gpus": 1}, runPolicy={"backoffLimit": 0}))
    namespace.wait_state("pole", "Running", seconds=300)

    first = namespace.get("pods", "pole-0")
    namespace.wait("poddisruptionbudgets", "pole", lambda budget: budget["status"]["disruptionsAllowed"])
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "pole-0"}}
    path = f"{namespace.path('pods')}/pole-0/eviction"
    namespace.cluster.kubectl("create", "--raw", path, "-f", "-", stdin=json.dumps(eviction))
    namespace.wait_condition("pole", "PodsReady", "Disrupted", says="EvictionByEvictionAPI")
    assert wait_disruption(namespace, first["metadata"]["uid"]) == "EvictionByEvictionAPI"
    second = namespace.wait_replaced("pole-0", first["metadata"]["uid"])

    node = namespace.cluster.read(f"/api/v1/nodes/{second['spec']['nodeName']}")
    (container,) = second["spec"]["containers"]
    rival = {key: container[key] for key in ("name", "image", "imagePullPolicy", "securityContext")}
    rival |= {
        "command": ["python", "-c", "import signal; signal.pause()"],
        "resources": {"limits": {"nvidia.com/gpu": node["status"]["allocatable"]["nvidia.com/gpu"]}},
    }
    spec = {key: second["spec"][key] for key in ("securityContext", "tolerations")}
    spec |= {"containers": [rival], "priorityClassName": priority_class, "terminationGracePeriodSeconds": 1}
    spec["nodeSelector"] = {"kubernetes.io/hostname": node["metadata"]["labels"]["kubernetes.io/hostname"]}
    namespace.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "rival"}, "spec": spec})
    assert wait_disruption(namespace, second["metadata"]["uid"]) == "PreemptionByScheduler"
    namespace.wait_condition("pole", "PodsReady", "Unschedulable", says="nvidia.com/gpu")
    namespace.delete("pod", "rival")
    namespace.wait_state("pole", "Running")
