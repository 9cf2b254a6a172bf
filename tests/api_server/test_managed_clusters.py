"""The operator under the rules of managed clusters, on a real API server with its scheduler, and Helm's kstatus."""

import contextlib
import re
import secrets

import pytest
import yaml

from bare_api_server import PROJECT, wait_until
from pod_manifests import results_of, run_with

ACCELERATOR = "cloud.google.com/gke-accelerator"
AUTOSCALER, KARPENTER = "cluster-autoscaler.kubernetes.io/safe-to-evict", "karpenter.sh/do-not-disrupt"
WARDEN = "The toleration with key 'nvidia.com/gpu' cannot be specified if the pod does not request to use GPU"
POLICIES = "/apis/admissionregistration.k8s.io/v1/validatingadmission"
DRA = "/apis/resource.k8s.io/v1"


@pytest.fixture(scope="module")
def namespace(api_server, tmp_path_factory):
    """A namespace with the operator. A scheduler of the same name serves the pods that ask for it."""
    made, log = api_server.create_namespace(), tmp_path_factory.mktemp("operator") / "log"
    with api_server.run_scheduler(made.name), made.run_operator(log):
        yield made
    assert "Traceback" not in log.read_text()


EPHEMERAL = {"volume": {"ephemeral": True}}  # nothing provisions volumes here


@pytest.fixture
def create(namespace):
    """A function that creates an object outside the namespace. Other tests share the server, so it is removed again."""
    with contextlib.ExitStack() as stack:

        def post(path, name, **fields):
            namespace.server.request("POST", path, {"metadata": {"name": name}, **fields}).checked()
            stack.callback(namespace.server.request, "DELETE", f"{path}/{name}")

        yield post


@pytest.fixture
def add_node(namespace, create):
    """A function that adds a ready node and returns its name. Its label `pool` is the namespace's name."""

    def add(*, gpus):
        name = f"node-{secrets.token_hex(4)}"
        room = {"cpu": "64", "memory": "256Gi", "pods": "99", "nvidia.com/gpu": str(gpus)}
        create("/api/v1/nodes", name, status={"capacity": room, "allocatable": room})
        labels = {"kubernetes.io/os": "linux", "pool": namespace.name} | ({ACCELERATOR: "nvidia-l4"} if gpus else {})
        taints = [{"key": "nvidia.com/gpu", "value": "present", "effect": "NoSchedule"}] if gpus else []
        patch = {"metadata": {"labels": labels}, "spec": {"taints": taints}}
        namespace.server.request("PATCH", f"/api/v1/nodes/{name}", patch).checked()
        return name

    return add


def build_run(name, **spec):
    spec = {"environment": {"id": "CartPole-v1"}, "learners": 2, **spec}
    spec["checkpoint"] = EPHEMERAL
    return {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": name}, "spec": spec}


def build_worker(namespace, **selector):
    pod = {"spec": {"schedulerName": namespace.name}}
    return {"nodeSelector": {"pool": namespace.name, **selector}, "podTemplate": pod}


def wait_for_node(namespace, pod):
    return namespace.wait("pods", pod, lambda found: found["spec"].get("nodeName"))


def test_pods_without_a_gpu_run_in_a_tainted_pool_and_under_autopilots_rule(namespace, create, add_node):
    worker = build_worker(namespace, **{ACCELERATOR: "nvidia-l4"})
    spec = {"algorithm": "IMPALA", "worker": worker | {"cpuRoles": ["actor"]}}
    with_gpus = add_node(gpus=2)
    namespace.create(build_run("pool", **spec)).checked()
    assert [wait_for_node(namespace, f"pool-{rank}") for rank in (0, 1)] == [with_gpus] * 2

    # Autopilot's message names the operator Exists. This rule refuses any other too.
    rule = (
        "object.spec.containers.exists(c, has(c.resources.limits) && 'nvidia.com/gpu' in c.resources.limits)"
        " || !object.spec.tolerations.exists(t, !has(t.key) || t.key == 'nvidia.com/gpu')"
    )
    pods = {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}
    policy = {"matchConstraints": {"resourceRules": [pods]}, "validations": [{"expression": rule, "message": WARDEN}]}
    create(f"{POLICIES}policies", namespace.name, spec=policy)
    here = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace.name}}}
    binding = {"policyName": namespace.name, "validationActions": ["Deny"], "matchResources": here}
    create(f"{POLICIES}policybindings", namespace.name, spec=binding)
    tolerant = results_of(run_with()) | {"metadata": {"name": "tolerant"}}
    wait_until("the policy is in force", lambda: WARDEN in namespace.create(tolerant, dry_run=True).message)

    without = add_node(gpus=0)
    namespace.create(build_run("auto", **spec)).checked()
    assert [wait_for_node(namespace, f"auto-{rank}") for rank in (0, 1)] == [with_gpus, without]
    for rank in (0, 1):
        namespace.finish_pod(f"auto-{rank}")
    assert wait_for_node(namespace, "auto-results") == without
    assert "Refused" not in [event["reason"] for event in namespace.items("events")]


def test_the_documented_claim_gives_each_pod_a_gpu_of_its_own(namespace, create, add_node):
    block = re.search(
        r"```yaml\n(apiVersion: resource.*?)```", (PROJECT / "docs/admin/scheduling.md").read_text(), re.DOTALL
    )
    template, run = yaml.safe_load_all(block[1])
    node, driver = add_node(gpus=0), "gpu.nvidia.com"
    create(f"{DRA}/deviceclasses", driver, spec={})
    pool = {"name": node, "generation": 1, "resourceSliceCount": 1}
    devices = [{"name": "gpu-0"}, {"name": "gpu-1"}]
    create(f"{DRA}/resourceslices", node, spec={"driver": driver, "nodeName": node, "pool": pool, "devices": devices})
    here = f"{DRA}/namespaces/{namespace.name}"
    namespace.server.request("POST", f"{here}/resourceclaimtemplates", template).checked()
    run["spec"]["worker"] |= build_worker(namespace)
    run["spec"]["checkpoint"] = EPHEMERAL
    with namespace.server.run_controllers("resourceclaim-controller"):
        namespace.create(run).checked()
        assert [wait_for_node(namespace, f"pong-{rank}") for rank in (0, 1)] == [node] * 2
    claims = namespace.server.request("GET", f"{here}/resourceclaims").checked()["items"]
    given = [each["device"] for claim in claims for each in claim["status"]["allocation"]["devices"]["results"]]
    assert sorted(given) == ["gpu-0", "gpu-1"]


def test_scaling_changes_the_eviction_marks_of_a_pod_in_place(namespace):
    def wait_for_marks(*marks):
        def find(pod):
            return tuple(map(pod["metadata"]["annotations"].get, (AUTOSCALER, KARPENTER))) == marks

        namespace.wait("pods", "marks-0", find)
        return namespace.get("pods", "marks-0")["metadata"]["uid"]

    namespace.create(build_run("marks", learners=1, worker={"gpus": 0})).checked()
    uid = wait_for_marks("false", "true")
    for learners, marks in ((2, ("true", None)), (1, ("false", "true"))):
        namespace.patch("galaruns", "marks", {"spec": {"learners": learners}}).checked()
        assert wait_for_marks(*marks) == uid


def test_helm_waits_for_a_starting_run_and_reports_a_failed_one(namespace, tmp_path):
    (tmp_path / "templates").mkdir()
    (tmp_path / "Chart.yaml").write_text("apiVersion: v2\nname: run\nversion: 0.1.0\n")
    run = build_run("health", learners=1, worker={"gpus": 0}, runPolicy={"backoffLimit": 0})
    (tmp_path / "templates/run.yaml").write_text(yaml.safe_dump(run))
    helm = ("helm", "upgrade", "--install", "--namespace", namespace.name, "health", tmp_path)

    def check(state):
        """Return kstatus's verdict, which helm reports when it gives up."""
        namespace.wait("galaruns", "health", lambda found: found.get("status", {}).get("state") == state)
        done = namespace.server.run(*helm, "--wait=watcher", "--timeout=5s", check=False)
        assert done.returncode != 0
        return done.stderr

    namespace.server.run(*helm)
    assert "InProgress" in check("Starting")
    namespace.finish_pod("health-0", 1)
    assert re.search(r"status: Failed", check("Failed"))
