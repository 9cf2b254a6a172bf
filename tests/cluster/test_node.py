"""The test node itself: its GPUs, its admission rules and the project's images."""

import hashlib
import json
import time
from pathlib import Path
from typing import Any

import pytest

from live_cluster import restricted_pod

PROJECT = Path(__file__).parents[2]
PROBE = """
import hashlib, importlib.util, json, os, pathlib
def code(name):
    root = pathlib.Path(importlib.util.find_spec(name).origin).parents[1]
    return {str(p.relative_to(root)): hashlib.sha256(p.read_bytes()).hexdigest() for p in (root / name).rglob("*.py")}
def found(name): return importlib.util.find_spec(name) is not None
def writable(path):
    try:
        pathlib.Path(path, "probe").write_text("x")
        return True
    except OSError:
        return False
print(json.dumps({
    "uid": os.getuid(), "gid": os.getgid(), "home": os.environ["HOME"],
    "writes": [path for path in ("/", "/opt/gala", "/tmp") if writable(path)],
    "code": {**code("gala"), **code("gala_operator"), **code("gala_worker")},
    "packages": list(filter(found, ("torch", "kopf", "kubernetes", "pip", "gala_operator", "gala_worker"))),
}))
"""


def ended(pod: dict[str, Any]) -> str:
    phase: str = pod["status"]["phase"]
    return phase if phase in ("Succeeded", "Failed") else ""


# xdist at once queues another long test behind a group of two, such as test_lost_nodes.py, but not behind one of three.
@pytest.mark.xdist_group("lost-nodes")
def test_the_node_is_ready_and_has_emulated_gpus(cluster):
    if not cluster.node:
        pytest.skip("needs the tests' node")
    (node,) = json.loads(cluster.kubectl("get", "nodes", "-o", "json"))["items"]
    ready = next(condition for condition in node["status"]["conditions"] if condition["type"] == "Ready")
    assert ready["status"] == "True"
    assert node["status"]["allocatable"]["nvidia.com/gpu"] == "4"


def test_a_container_starts_though_the_node_stalls_while_it_is_created(cluster, namespace, until):
    if not cluster.node:
        pytest.skip("needs access to the node")
    pod = restricted_pod("stalled", cluster.operator_image, "true")
    # While the ConfigMap is missing, the pod has a sandbox but no container.
    pod["spec"]["containers"][0]["envFrom"] = [{"configMapRef": {"name": "later"}}]
    namespace.apply(pod)
    namespace.wait("pods", "stalled", lambda found: found["status"].get("podIP"))
    of_namespace = f'labels."io.kubernetes.pod.namespace"=={namespace.name}'
    (sandbox,) = cluster.enter("ctr", "containers", "list", "--quiet", of_namespace).split()
    shim = ("--full", f"containerd-shim.* -id {sandbox}")
    log = Path(cluster.environment["GALA_STATE"], "log/containerd.log")

    cluster.enter("pkill", "-STOP", *shim)
    try:
        namespace.kubectl("create", "configmap", "later")
        until("the container is being created", lambda: f'within sandbox \\"{sandbox}' in log.read_text())
        time.sleep(3)  # the fault itself: a second more than containerd waits for a shim by default
    finally:
        cluster.enter("pkill", "-CONT", *shim)
    assert namespace.wait("pods", "stalled", ended) == "Succeeded"


@pytest.mark.parametrize("namespace", [None, "default"], indirect=True)
def test_a_namespace_enforces_the_restricted_pod_security_standard(cluster, namespace):
    pod = restricted_pod("probe", cluster.operator_image, "true")
    create = ("kubectl", "-n", namespace.name, "create", "--dry-run=server", "-f", "-")
    cluster.run(*create, stdin=json.dumps(pod))
    del pod["spec"]["securityContext"]
    assert 'violates PodSecurity "restricted' in cluster.run_rejected(*create, stdin=json.dumps(pod))


def test_a_resource_that_is_not_served_is_an_error_and_not_an_empty_list(cluster, namespace):
    assert namespace.get("pods", "absent") is None
    with pytest.raises(AssertionError, match="404"):
        namespace.items("podz")
    with pytest.raises(AssertionError, match="404"):
        cluster.read(f"/apis/policy/v1beta1/namespaces/{namespace.name}/poddisruptionbudgets/absent")


@pytest.mark.parametrize(
    ("image", "packages"),
    [
        ("operator", ["kopf", "kubernetes", "gala_operator", "gala_worker"]),
        ("worker", ["torch", "gala_operator", "gala_worker"]),
    ],
)
def test_an_image_runs_as_a_restricted_pod_and_holds_this_checkout_s_code(cluster, namespace, image, packages):
    name = cluster.operator_image if image == "operator" else cluster.worker_image
    namespace.apply(restricted_pod("probe", name, "python", "-c", PROBE))
    assert namespace.wait("pods", "probe", ended) == "Succeeded"
    probed = json.loads(namespace.kubectl("logs", "probe"))
    assert (probed["uid"], probed["gid"], probed["home"]) == (65532, 65532, "/tmp")
    assert probed["writes"] == ["/tmp"]
    assert probed["packages"] == packages
    # The other image's code is there too, unused and possibly stale: it is not part of this image's key.
    unused = f"gala_{'worker' if image == 'operator' else 'operator'}/"
    expected = {
        str(path.relative_to(side)): path
        for side in (PROJECT / "common", PROJECT / image)
        for path in side.rglob("*.py")
    }
    # The wheel carries the examples' modules as the templates of `gala init`.
    templates = [path for path in (PROJECT / "examples").glob("*.py") if path.name != "search.py"]
    expected |= {f"gala/templates/{path.name}": path for path in templates}
    assert {path: digest for path, digest in probed["code"].items() if not path.startswith(unused)} == {
        name: hashlib.sha256(path.read_bytes()).hexdigest() for name, path in expected.items()
    }
