"""A new run refuses the pods of another run without a NetworkPolicy, and an older run is left as it is."""

import hashlib
import json
import sys

import pytest
import yaml

from gala import names
from live_cluster import MERGE_PATCH, PROJECT, wait_for

CLIENT = """
import http.client, json, pathlib, ssl, sys
import grpc
from gala.wire import gossip_pb2

host, authority, name = sys.argv[1:]
token = pathlib.Path("/etc/gala-token/token").read_text()
key, certificate = (pathlib.Path("/etc/gala-tls", file).read_bytes() for file in ("tls.key", "tls.crt"))

def ask(port, method, path, encrypts=True):
    connection = http.client.HTTPConnection(host, port, timeout=60)
    if encrypts:
        connection.connect()
        context = ssl.create_default_context(cadata=authority)
        connection.sock = context.wrap_socket(connection.sock, server_hostname=name)
    connection.request(method, path, headers={"Authorization": f"Bearer {token}"})
    return connection.getresponse().status

def is_served(channel):
    [service] = gossip_pb2.DESCRIPTOR.services_by_name.values()
    try:
        return bool(next(channel.unary_stream(f"/{service.full_name}/FetchState")(b"", timeout=60)))
    except grpc.RpcError as error:
        return error.code().name

credentials = grpc.ssl_channel_credentials(authority.encode(), key, certificate)
print(json.dumps({
    "plain": is_served(grpc.insecure_channel(f"{host}:7070")),
    "tls": is_served(grpc.secure_channel(f"{host}:7070", credentials, [("grpc.ssl_target_name_override", name)])),
    "open": [ask(7071, "GET", path, False) for path in ("/healthz", "/readyz", "/status", "/metrics")],
    "unencrypted": ask(7071, "GET", "/live", False),
    "files": [ask(7071, "GET", path) for path in ("/live", "/files", "/archive")],
    "end": [ask(7071, "POST", path) for path in ("/release", "/finalize")],
    "stop": ask(7069, "POST", "/learners/0/stop"),
}))
"""
"""Calls a pod with the credentials of the pod that it runs in, and prints the answers."""


def wait_receiving(namespace, pod, rank):
    wait_for(f"{pod} receives from rank {rank}", lambda: rank in namespace.worker_status(pod).get("inPeers", ()))


@pytest.mark.timeout(800, func_only=True)
def test_a_pod_of_another_run_is_refused_and_the_run_outlives_its_secret_and_the_operator(
    namespace, deployed, slow_pole, tmp_path
):
    deployed()
    namespace.apply(slow_pole("ours", learners=3, worker={"learnersPerPod": 2}), slow_pole("other", learners=1))
    assert namespace.wait_state("ours", "Running")["protections"] == [
        "MutualTLS",
        "OperatorOnly",
        "TokenRequired",
        "HTTPS",
    ]
    namespace.wait_state("other", "Running")
    wait_receiving(namespace, "ours-0", 2)
    before = namespace.incarnations("ours")

    def call_from(pod):
        address = namespace.get("pods", "ours-0")["status"]["podIP"]
        arguments = ("python", "-c", CLIENT, address, authority, names.certificate_name(namespace.name))
        return json.loads(namespace.kubectl("exec", pod, "--", *arguments))

    authority = namespace.kubectl("exec", "ours-0", "--", "cat", f"{names.TLS_MOUNT}/ca.crt")
    anyone = {"plain": "UNAVAILABLE", "open": [200] * 4, "stop": 401, "unencrypted": 401}
    assert call_from("other-0") == anyone | {"tls": "UNAVAILABLE", "files": [401] * 3, "end": [401] * 2}
    assert call_from("ours-2") == anyone | {"tls": True, "files": [200, 409, 409], "end": [409] * 2}
    namespace.delete("galarun", "other")

    # A new process of the operator replaces the deleted Secret, and the running pod takes up the new one.
    [secret] = namespace.items("secrets", "gala.dev/run=ours")
    namespace.delete("secret", secret["metadata"]["name"])
    namespace.kubectl("delete", "pod", "--selector=app.kubernetes.io/name=gala-operator", "--grace-period=1")
    namespace.delete("pod", "ours-2", "--grace-period=1")
    namespace.wait_replaced("ours-2", before["ours-2"][0])
    assert namespace.get("secrets", secret["metadata"]["name"])["data"] != secret["data"]
    wait_receiving(namespace, "ours-2", 1)
    assert namespace.incarnations("ours")["ours-0"] == before["ours-0"]

    [status] = namespace.finish("ours")
    assert status["finalModel"]["averaged"] == [0, 1, 2]
    for pod in ("ours-0", "ours-2"):  # one that had refused the operator would be deleted instead
        namespace.wait("pods", pod, lambda found: found["status"]["phase"] == "Succeeded", what=f"{pod} is released")
    assert namespace.cluster.ask(f"{namespace.path('pods')}/ours-results:7071/proxy/archive")[0] == 401
    namespace.cluster.run(
        sys.executable, "-m", "gala", "fetch", "ours", "-n", namespace.name, "--output", str(tmp_path)
    )
    model = (tmp_path / "ours/final/model.safetensors").read_bytes()
    assert hashlib.sha256(model).hexdigest() == status["finalModel"]["sha256"]

    namespace.delete("galarun", "ours")
    wait_for("the Secrets have gone with their runs", lambda: not namespace.items("secrets", "gala.dev/run"))


def restore_released_run(namespace):
    """Create the run `pole` and its children as the operator of a2f1c27c left them, with this checkout's image."""
    text = (PROJECT / "tests/compatibility/objects-a2f1c27c.yaml").read_text()
    run, *_, pod = yaml.safe_load_all(text)
    namespace.apply({**run, "metadata": {"name": "pole"}, "status": None})
    for old, new in (
        (run["metadata"]["uid"], namespace.get("galaruns", "pole")["metadata"]["uid"]),
        (".lab.svc", f".{namespace.name}.svc"),
        (pod["spec"]["containers"][0]["image"], namespace.cluster.worker_image),
    ):
        text = text.replace(old, new)
    _, *children = yaml.safe_load_all(text)
    for child in children:
        child["metadata"] = {
            key: child["metadata"][key] for key in ("name", "labels", "annotations", "ownerReferences")
        }
        child.get("spec", {}).pop("nodeName", None)
        child.pop("status", None)
        for container in child.get("spec", {}).get("containers", ()):  # this image does not start without the variable
            container["env"].append({"name": names.ENV_TOKEN_FILE, "value": "/dev/null"})
    namespace.apply(*children)
    namespace.cluster.send("PATCH", f"{namespace.path('galaruns')}/pole/status", {"status": run["status"]}, MERGE_PATCH)


@pytest.mark.usefixtures("slow_pole")
@pytest.mark.timeout(650, func_only=True)
def test_an_upgrade_from_a2f1c27c_restarts_no_learner_and_a_replaced_one_rejoins(namespace, deployed):
    restore_released_run(namespace)
    wait_receiving(namespace, "pole-0", 1)
    before, seen = namespace.incarnations("pole"), namespace.worker_status("pole-0")

    deployed("security.requireToken=true")
    steps = max(namespace.worker_status("pole-0")["globalSteps"], namespace.status("pole")["steps"])
    namespace.wait("galaruns", "pole", lambda run: run["status"]["steps"] > steps, what="the new operator reports")
    assert namespace.wait_state("pole", "Running").get("protections") is None
    assert namespace.incarnations("pole") == before

    # The container's first process reaps orphans.
    script = "orphan=$(sh -c 'true & echo $!') && while [ -e /proc/$orphan ]; do sleep 0.1; done"
    namespace.kubectl("exec", "pole-0", "--", "timeout", "60", "sh", "-c", script)

    namespace.delete("pod", "pole-1", "--grace-period=1")
    namespace.wait_replaced("pole-1", before["pole-1"][0])
    assert namespace.start_event("pole-1")["event"] == "joined"
    assert namespace.worker_status("pole-0")["incarnation"] == seen["incarnation"]
