"""Failed nodes and incomplete runs with Kubernetes's scheduler, and PodGroups. The tests play the kubelet."""

import pytest

from bare_api_server import CRDS, wait_until

INT32, TEXT = {"type": "integer", "format": "int32"}, {"type": "string"}
RESOURCES = {"type": "object", "additionalProperties": {"x-kubernetes-int-or-string": True}}
POD_GROUP_SPECS = {
    # github.com/volcano-sh/volcano at a33a355a (Apache-2.0):
    # config/crd/volcano/bases/scheduling.volcano.sh_podgroups.yaml
    "scheduling.volcano.sh/v1beta1": {
        "minMember": INT32,
        "minResources": RESOURCES,
        "minTaskMember": {"type": "object", "additionalProperties": INT32},
        "networkTopology": {"type": "object", "properties": {"highestTierAllowed": {"type": "integer"}, "mode": TEXT}},
        "priorityClassName": TEXT,
        "queue": TEXT | {"default": "default"},
    },
    # github.com/kubernetes-sigs/scheduler-plugins at cbe0d0a3 (Apache-2.0):
    # config/crd/bases/scheduling.x-k8s.io_podgroups.yaml
    "scheduling.x-k8s.io/v1alpha1": {"minMember": INT32, "minResources": RESOURCES, "scheduleTimeoutSeconds": INT32},
}
"""The fields and types of `spec` in the published CRDs. Neither requires any."""


@pytest.fixture(scope="module")
def namespace(api_server, tmp_path_factory):
    """A namespace with the operator. A scheduler of the same name serves the pods that ask for it."""
    made, log = api_server.create_namespace(), tmp_path_factory.mktemp("operator") / "log"
    settings = {"VOLCANO_SCHEDULER": "volcano", "COSCHEDULING_SCHEDULER": "plugins", "RESTART_SECONDS_MAX": "1"}
    with api_server.run_scheduler(made.name), made.run_operator(log, **settings):
        yield made
    assert "Traceback" not in log.read_text()


@pytest.fixture
def create_global(namespace):
    """A function that creates an object outside the namespace, for the time of the test."""
    made = []

    def create(path, metadata, **fields):
        made.append(f"{path}/{metadata['name']}")
        namespace.server.request("POST", path, {"metadata": metadata, **fields}).checked()

    yield create
    for path in made:
        namespace.server.request("DELETE", path)


@pytest.fixture
def add_node(namespace, create_global):
    """A function that adds a ready Node of a pool."""

    def add(name, pool, *, pods=100):
        labels = {"kubernetes.io/hostname": name, "kubernetes.io/os": "linux", "pool": pool}
        room = {"cpu": "8", "memory": "32Gi", "pods": str(pods)}
        status = {"capacity": room, "conditions": [{"type": "Ready", "status": "True"}]}
        create_global("/api/v1/nodes", {"name": name, "labels": labels}, status=status)
        namespace.server.request("PATCH", f"/api/v1/nodes/{name}", {"spec": {"taints": None}}).checked()

    return add


def create_run(namespace, name, *, scheduler=None, annotations=None, worker=None, **spec):
    template = {"metadata": {"annotations": annotations or {}}, "spec": {"schedulerName": scheduler or namespace.name}}
    spec |= {"environment": {"id": "CartPole-v1"}, "worker": {"gpus": 0, "podTemplate": template, **(worker or {})}}
    spec["checkpoint"] = {"volume": {"ephemeral": True}}  # nothing provisions volumes here
    run = {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": name}, "spec": spec}
    namespace.create(run).checked()


def test_a_learner_stays_on_the_only_node_and_leaves_it_for_another_even_against_the_scores(namespace, add_node):
    def wait_for_node(attempt):
        return namespace.wait(
            "pods",
            "sick-0",
            lambda pod: (
                pod["metadata"]["annotations"]["gala.dev/attempt"] == str(attempt) and pod["spec"].get("nodeName")
            ),
        )

    add_node("broken", "sick")
    broken = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["broken"]}]}
    to_nodes = {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": broken}] * 2}
    worker = {"nodeSelector": {"pool": "sick"}, "affinity": {"nodeAffinity": to_nodes}}
    create_run(namespace, "sick", learners=1, worker=worker)
    for attempt in range(2):
        assert wait_for_node(attempt) == "broken"
        namespace.finish_pod("sick-0", 1)
    assert wait_for_node(2) == "broken"
    add_node("healthy", "sick")
    create_run(namespace, "probe", learners=1, worker={"nodeSelector": {"kubernetes.io/hostname": "healthy"}})
    namespace.wait("pods", "probe-0", lambda pod: pod["spec"].get("nodeName"))  # the scheduler knows the node
    namespace.finish_pod("sick-0", 1)
    assert wait_for_node(3) == "healthy"
    (entry,) = namespace.wait(
        "galaruns",
        "sick",
        lambda run: (entries := run["status"]["learnerStatuses"])[0].get("node") == "healthy" and entries,
    )
    assert (entry["failures"], entry["failedNodes"]) == (3, ["broken"])


def test_two_runs_that_each_hold_half_of_a_node_get_it_in_turn(namespace, add_node):
    runs = {"left", "right"}
    for run in runs:
        create_run(namespace, run, algorithm="PPO", learners=2, worker={"nodeSelector": {"pool": "small"}})
        namespace.wait("pods", f"{run}-0")
        binding = {"metadata": {"name": f"{run}-0"}, "target": {"kind": "Node", "name": "small"}}
        namespace.server.request("POST", namespace.path("pods", f"{run}-0", "binding"), binding).checked()
    namespace.wait("galaruns", "left", lambda run: run.get("status", {}).get("gang"))
    add_node("small", "small", pods=2)
    for run in runs:
        namespace.patch("galaruns", run, {"spec": {"runPolicy": {"gangTimeoutSeconds": 2}}}).checked()

    def find_complete_run():
        placed = []
        for pod in namespace.items("pods"):
            if "deletionTimestamp" in pod["metadata"]:
                namespace.delete("pods", pod["metadata"]["name"], gracePeriodSeconds="0")
            elif pod["spec"].get("nodeName") == "small":
                placed.append(pod["metadata"]["labels"]["gala.dev/run"])
        return next((run for run in runs if placed.count(run) == 2), None)

    while runs:
        complete = wait_until("a run has both pods", find_complete_run)
        namespace.patch("galaruns", complete, {"spec": {"runPolicy": {"suspend": True}}}).checked()
        runs.remove(complete)
    wait_until("an Event", lambda: any(event["reason"] == "PodsReleased" for event in namespace.items("events")))


@pytest.mark.parametrize(
    ("scheduler", "api", "place", "more"),
    [
        (
            "volcano",
            "scheduling.volcano.sh/v1beta1",
            ("annotations", "scheduling.k8s.io/group-name"),
            {"queue": "research", "priorityClassName": "volcano"},
        ),
        ("plugins", "scheduling.x-k8s.io/v1alpha1", ("labels", "scheduling.x-k8s.io/pod-group"), {}),
    ],
)
def test_a_pod_group_follows_the_run_once_its_kind_is_installed(namespace, create_global, scheduler, api, place, more):
    create_global("/apis/scheduling.k8s.io/v1/priorityclasses", {"name": scheduler}, value=1)
    name = scheduler.ljust(50, "x")  # the longest, since the group's name is a label's value
    create_run(
        namespace, name, scheduler=scheduler, annotations={"scheduling.volcano.sh/queue-name": "research"},
        worker={"priorityClassName": scheduler}, algorithm="PPO", learners=3,
    )  # fmt: skip
    refusal = namespace.wait("galaruns", name, lambda run: run.get("status", {}).get("refusal"))
    assert all(part in refusal["message"] for part in (api, "gangScheduling"))
    assert namespace.items("pods", f"gala.dev/run={name}") == []

    group, version = api.split("/")
    schema = {"type": "object", "properties": {"spec": {"type": "object", "properties": POD_GROUP_SPECS[api]}}}
    create_global(
        CRDS,
        {"name": f"podgroups.{group}", "annotations": {"api-approved.kubernetes.io": "unapproved"}},
        spec={
            "group": group,
            "names": {"kind": "PodGroup", "plural": "podgroups"},
            "scope": "Namespaced",
            "versions": [{"name": version, "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}}],
        },
    )
    (joined,) = {namespace.wait("pods", f"{name}-{rank}")["metadata"][place[0]][place[1]] for rank in range(3)}

    def read_group():
        return namespace.server.request("GET", f"/apis/{api}/namespaces/{namespace.name}/podgroups/{joined}").checked()

    assert read_group()["spec"] == {"minMember": 3, **more}
    assert read_group()["metadata"]["ownerReferences"][0]["uid"] == namespace.get("galaruns", name)["metadata"]["uid"]
    namespace.patch("galaruns", name, {"spec": {"learners": 2}}).checked()
    wait_until("the group has shrunk", lambda: read_group()["spec"]["minMember"] == 2)
    namespace.delete("galaruns", name).checked()
