"""The operator with Kubernetes's own node controller, scheduler and volume controllers. The test plays the kubelet."""

import pytest

from bare_api_server import wait_until
from gala import names

IMPATIENT = ("--node-monitor-grace-period=1s", "--node-monitor-period=1s")
HOSTNAME = "kubernetes.io/hostname"


@pytest.fixture
def add_node(api_namespace):
    """Return a function that adds a ready Node with a free local volume, of a class named after the namespace."""
    server, made = api_namespace.server, []

    def create(path, name, **fields):
        made.append(f"{path}/{name}")
        server.request("POST", path, {"metadata": {"name": name}, **fields}).checked()

    def add(letter):
        name = f"{api_namespace.name}-{letter}"
        labels = {HOSTNAME: name, "kubernetes.io/os": "linux"}
        room = {"cpu": "8", "memory": "32Gi", "pods": "100"}
        ready = {"type": "Ready", "status": "True"}
        create("/api/v1/nodes", name, status={"capacity": room, "conditions": [ready]})
        here = {"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [name]}]}
        volume = {
            "capacity": {"storage": "1Gi"},
            "accessModes": ["ReadWriteOnce"],
            "storageClassName": api_namespace.name,
            "local": {"path": "/data"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [here]}},
        }
        create("/api/v1/persistentvolumes", name, spec=volume)
        patch = {"metadata": {"labels": labels}, "spec": {"taints": None}}  # a new Node is tainted as not ready
        server.request("PATCH", f"/api/v1/nodes/{name}", patch).checked()
        return name

    late = {"provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer"}
    create("/apis/storage.k8s.io/v1/storageclasses", api_namespace.name, **late)
    yield add
    for path in made:
        server.request("DELETE", path)


def incarnation(pod):
    variables = {each["name"]: each.get("value") for each in pod["spec"]["containers"][0]["env"]}
    return int(variables[names.ENV_INCARNATION])


def test_a_learner_and_its_local_volume_are_replaced_when_their_node_stops_responding(
    api_namespace, add_node, tmp_path
):
    namespace, server, log = api_namespace, api_namespace.server, tmp_path / "operator.log"
    spec = {
        "environment": {"id": "CartPole-v1"},
        "learners": 1,
        "storage": {"uri": "s3://runs/lab"},
        "checkpoint": {"volume": {"size": "1Gi", "storageClassName": namespace.name}},
        "runPolicy": {"lostNodeSeconds": 1},
        "worker": {"gpus": 0, "podTemplate": {"spec": {"schedulerName": namespace.name}}},
    }

    def wait_for_a_pod_on(*nodes):
        return namespace.wait("pods", "pole-0", lambda pod: pod["spec"].get("nodeName") in nodes and pod)

    with (
        server.run_controllers("persistentvolume-binder", "pvc-protection"),
        server.run_scheduler(namespace.name),
        namespace.run_operator(log),
    ):
        doomed = add_node("a")
        run = {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "pole"}, "spec": spec}
        namespace.create(run).checked()
        first = wait_for_a_pod_on(doomed)
        claim = namespace.get("persistentvolumeclaims", "pole-0")
        assert "kubernetes.io/pvc-protection" in claim["metadata"]["finalizers"]
        namespace.start_pod("pole-0", ip="127.62.62.62")  # nothing answers there

        # No Node here has a heartbeat, so the healthy ones come only when the node controller has stopped.
        with server.run_controllers("nodelifecycle", flags=IMPATIENT):
            namespace.wait("pods", "pole-0", lambda pod: pod["metadata"]["uid"] != first["metadata"]["uid"])
            wait_until("a taint", lambda: server.request("GET", f"/api/v1/nodes/{doomed}").body["spec"].get("taints"))
        successor = wait_for_a_pod_on(add_node("b"), add_node("c"))
        status = namespace.wait("galaruns", "pole", lambda run: "lostPods" not in run["status"] and run["status"])

    assert incarnation(successor) > incarnation(first)
    assert namespace.get("persistentvolumeclaims", "pole-0")["spec"]["volumeName"] == successor["spec"]["nodeName"]
    (entry,) = status["learnerStatuses"]
    assert (entry["failures"], entry["lastDisruption"]["reason"]) == (0, "NodeLost")
    assert all(line in log.read_text() for line in ("deleting pod pole-0 by force", "deleting claim pole-0"))
    assert "Traceback" not in log.read_text()
