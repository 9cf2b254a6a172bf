"""Fixtures for tests on a full Kubernetes: the cluster, the project's images, a namespace per test, and the operator.

`cluster` lasts for the session. It is the cluster that GALA_TEST_KUBECONFIG names, or else the node of `node/` (see
node/README.md). A node that is not up is installed and started, and stopped with the session. If neither is available,
every test here is skipped with one line that says why.

With pytest-xdist each worker is a lane with a separate node, which no other lane's test can disturb and which always
stops with the session. The longest tests come first, so that no lane is left with one at the end.

Each test gets a fresh `namespace`, which enforces the restricted Pod Security Standard. `operator` runs this checkout's
operator for that namespace as a process inside the node; `deployed` installs it with the chart. `bucket` is an
empty bucket on a real S3 server inside the node.

`stand_in` makes runs without torch, for tests of the operator. `slow_pole` and `levers` make runs of real learners.
"""

import contextlib
import os
import re
import secrets
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import conda_forge
import stand_in_learner
from live_cluster import CRD, PROJECT, Cluster, Namespace, Object, Operator, wait_for
from local_cluster import api_port, find_missing_requirement, measure_nodes, read_settings, run_cluster
from node_storage import Bucket, NodeS3Server
from worker_nodes import WorkerCluster, run_worker_cluster

HERE = Path(__file__).parent
TEST_SECONDS = 540.0
LANE_CPU_SHARES = 2048
"""CPU weight of a node beside others, so that training pods leave CPU time to the tests of all lanes."""


@pytest.hookimpl(tryfirst=True)  # before the hook of tests/conftest.py, which keeps the timeouts set here
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if HERE in item.path.parents:
            item.add_marker(pytest.mark.cluster)
            if item.get_closest_marker("timeout") is None:
                # Time only the test function: the first test's fixtures may install Kubernetes.
                item.add_marker(pytest.mark.timeout(TEST_SECONDS, func_only=True))
    items.sort(key=longest_first)


def longest_first(item: pytest.Item) -> float:
    """Sort key: cluster tests by descending timeout, then all other tests in their order."""
    timeout = item.get_closest_marker("timeout")
    return -timeout.args[0] if timeout and item.get_closest_marker("cluster") else 0.0


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    report = yield
    if report.when == "call":
        item.stash[FAILED] = report.failed
    return report


FAILED = pytest.StashKey[bool]()
NODE_SECONDS = pytest.StashKey[dict[str, float]]()


def find_skip_reason() -> str:
    """Return why there can be no cluster here; empty if there can be one."""
    if os.environ.get("GALA_CLUSTER_TESTS", "") != "1":
        return "the cluster tests run with `make test-cluster` (GALA_CLUSTER_TESTS=1)"
    if os.environ.get("GALA_TEST_KUBECONFIG"):
        if all(os.environ.get(f"GALA_TEST_{name}_IMAGE") for name in ("OPERATOR", "WORKER")):
            return ""
        return "GALA_TEST_OPERATOR_IMAGE and GALA_TEST_WORKER_IMAGE must name images that the cluster can pull"
    missing = find_missing_requirement()
    return missing and f"without GALA_TEST_KUBECONFIG the cluster tests start a node here, which needs {missing}"


@pytest.fixture(scope="session")
def cluster() -> Iterator[Cluster]:
    if reason := find_skip_reason():
        pytest.skip(reason)
    if given := os.environ.get("GALA_TEST_KUBECONFIG"):
        images = [os.environ[f"GALA_TEST_{name}_IMAGE"] for name in ("OPERATOR", "WORKER")]
        cluster = Cluster(Path(given), dict(os.environ), False, *images)
        cluster.define_galaruns()
        yield cluster
        return
    lane = os.environ.get("PYTEST_XDIST_WORKER", "")
    settings = {}
    if lane:
        settings = {
            "GALA_STATE": f"{read_settings(dict(os.environ), 'GALA_STATE')[0]}-{lane}",
            "GALA_API_PORT": str(api_port(int(lane.removeprefix("gw")) + 1)),
            "GALA_CPU_SHARES": str(LANE_CPU_SHARES),
        }
    with run_cluster(reuse=not lane, **settings) as cluster:
        other = cluster.kubectl("get", "deployments", "-n", "gala-system", "-o", "name")
        assert not other, f"{other.strip()} of `make deploy` would interfere: helm uninstall -n gala-system gala"
        cluster.define_galaruns()
        yield cluster


@pytest.fixture(scope="module")
def site() -> Iterator[WorkerCluster]:
    """A separate cluster with three worker nodes, short timers, the chart and an S3 server."""
    if reason := find_skip_reason():
        pytest.skip(reason)
    if os.environ.get("GALA_TEST_KUBECONFIG"):
        pytest.skip("needs nodes that it can break")
    with run_worker_cluster(3, short_timers=True, name="site", cpu_shares=LANE_CPU_SHARES) as site:
        yield site


@pytest.fixture(autouse=True)
def log_node_time(cluster: Cluster, request: pytest.FixtureRequest) -> Iterator[None]:
    """Appends a line to GALA_TEST_TIMES with the CPU seconds of the cluster's nodes since their start or last test."""
    yield
    if cluster.node and (path := os.environ.get("GALA_TEST_TIMES")):
        logged, now = request.session.stash.setdefault(NODE_SECONDS, {}), measure_nodes(cluster)
        seconds = sum(max(0.0, value - logged.get(node, 0.0)) for node, value in now.items())
        logged |= now
        with Path(path).open("a") as file:
            file.write(f"{seconds:.2f}\t0.00\t{request.node.nodeid}\n")


@pytest.fixture
def namespace(cluster: Cluster, request: pytest.FixtureRequest) -> Iterator[Namespace]:
    """A fresh namespace. If the test fails, its runs, pods, events and logs are printed before it is deleted.

    On the node, an indirect parameter selects an existing namespace instead, such as `default`.
    """
    existing = getattr(request, "param", None) if cluster.node else None
    words = re.sub(r"[^a-z0-9]+", "-", request.node.name.lower().removeprefix("test_"))
    name = f"{words[:40].strip('-')}-{secrets.token_hex(3)}"
    namespace = Namespace(cluster, existing) if existing else cluster.create_namespace(name)
    try:
        yield namespace
    finally:
        if request.node.stash.get(FAILED, True):
            print(namespace.report())  # noqa: T201 -- shown with the failure
        with contextlib.suppress(AssertionError):  # the test may have removed the CRD
            cluster.send("DELETE", namespace.path("galaruns"))
        cluster.send("DELETE", f"{namespace.path('pods')}?gracePeriodSeconds=1")
        if not existing:
            cluster.send("DELETE", f"/api/v1/namespaces/{namespace.name}")


@pytest.fixture
def bare(cluster: Cluster) -> Iterator[None]:
    """Removes the CRD, and with it every GalaRun, for the test. The CRD is restored afterwards."""
    if not cluster.node:
        pytest.skip("would delete the GalaRuns of a cluster that is not the tests'")
    cluster.kubectl("delete", "crd", CRD, "--ignore-not-found", "--timeout=60s")
    yield
    cluster.kubectl("delete", "crd", CRD, "--ignore-not-found", "--timeout=60s")
    cluster.define_galaruns()


@pytest.fixture(scope="session")
def node_s3_server(
    cluster: Cluster, conda: Callable[..., Path], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[NodeS3Server]:
    if not cluster.node:
        pytest.skip("needs access to the node")
    server = NodeS3Server(cluster, conda(conda_forge.install_seaweedfs), tmp_path_factory.mktemp("node-s3-"))
    yield server
    server.stop()


@pytest.fixture
def bucket(node_s3_server: NodeS3Server, namespace: Namespace) -> Bucket:
    """An empty bucket on the running server, with a Secret for it in the namespace. The test may stop the server."""
    return node_s3_server.create_bucket(namespace)


@pytest.fixture
def until() -> Callable[..., Any]:
    """`wait_for`, for conditions that no `Namespace.wait...` method covers."""
    return wait_for


@pytest.fixture
def slow_pole(namespace: Namespace) -> Callable[..., Object]:
    """A function that returns a GalaRun which trains on SlowPole for ever; keyword arguments override its spec."""
    folder = PROJECT / "tests/support/environments"
    files = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "environments"}}
    modules = ("slow_pole.py", "slow_dial.py", "levers.py")
    namespace.apply({**files, "data": {name: (folder / name).read_text() for name in modules}})

    def make(name: str, *, env: dict[str, str] | None = None, worker: Object | None = None, **spec: Any) -> Object:
        # A step after a sleep costs more CPU time, so the five steps of A2C's rollout share one. Updates stay regular.
        variables = {"PYTHONPATH": "/opt/environments", "STEPS_PER_SLEEP": "5", **(env or {})}
        pod = {
            "volumes": [
                {"name": "environments", "configMap": {"name": "environments"}},
                {"name": "scratch", "emptyDir": {"sizeLimit": "4Mi"}},
            ],
            "volumeMounts": [
                {"name": "environments", "mountPath": "/opt/environments"},
                {"name": "scratch", "mountPath": "/scratch"},
            ],
            "terminationGracePeriodSeconds": 20,
        }
        return {
            "apiVersion": "gala.dev/v1alpha1",
            "kind": "GalaRun",
            "metadata": {"name": name},
            "spec": {
                "algorithm": "GALA-A2C",
                "environment": {"id": "slow_pole:SlowPole-v0", "simulators": 2},
                "learners": 2,
                "totalSteps": 10**12,
                "gossip": {"peerTimeoutSeconds": 5},
                "evaluation": {"everySteps": None, "episodes": 1},
                "worker": {
                    "gpus": 0,
                    "env": [{"name": name, "value": value} for name, value in variables.items()],
                    "resources": {"requests": {"cpu": "100m", "memory": "200Mi"}, "limits": {"memory": "1Gi"}},
                    "podTemplate": {"spec": pod},
                    **(worker or {}),
                },
                **spec,
            },
        }

    return make


@pytest.fixture
def stand_in(namespace: Namespace, slow_pole: Callable[..., Object]) -> Callable[..., Object]:
    """`slow_pole` with `stand_in_learner` in place of the learners and the results pod."""
    files = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "stand-in"}}
    namespace.apply({**files, "data": {"sitecustomize.py": Path(stand_in_learner.__file__).read_text()}})

    def make(name: str, **options: Any) -> Object:
        run = slow_pole(name, **options)
        run["spec"]["worker"]["podTemplate"]["spec"]["volumes"][0]["configMap"]["name"] = "stand-in"
        return run

    return make


@pytest.fixture
def levers(slow_pole: Callable[..., Object]) -> Callable[..., Object]:
    """`slow_pole` with the environment Levers, which is learned in a few thousand steps: see `wait_learned`."""

    def make(name: str, *, step_seconds: float = 0.01, hyperparameters: Object | None = None, **spec: Any) -> Object:
        return slow_pole(
            name,
            environment={"id": "levers:Levers-v0", "simulators": 2},
            env={"STEP_SECONDS": str(step_seconds)},
            hyperparameters={"learningRate": 0.01, "discount": 0.5, **(hyperparameters or {})},
            **spec,
        )

    return make


@pytest.fixture
def wait_learned(namespace: Namespace) -> Callable[[str], None]:
    """A function that waits until a run on Levers has a mean return of 14. Chance gets 8, and the optimum is 16."""

    def wait(run: str) -> None:
        namespace.wait(
            "galaruns", run, lambda found: found.get("status", {}).get("meanReturn", 0) >= 14, 400, f"{run} has learned"
        )

    return wait


@pytest.fixture
def make_operator(
    namespace: Namespace, request: pytest.FixtureRequest, tmp_path: Path
) -> Iterator[Callable[[], Operator]]:
    """A function that returns an unstarted operator for the namespace, for tests that need two, or other settings."""
    if not namespace.cluster.node:
        pytest.skip("needs access to the node")
    made: list[Operator] = []

    def make(**settings: str) -> Operator:
        quick = {"POLL_SECONDS": "1", "STATUS_SECONDS": "2", "RESTART_SECONDS": "1"}
        operator = Operator(namespace, tmp_path / f"operator-{len(made)}.log", quick | settings)
        made.append(operator)
        return operator

    yield make
    for operator in made:
        if operator.process is not None:
            if request.node.stash.get(FAILED, True):
                print(f"--- {operator.log.name}\n{operator.tail(150)}")  # noqa: T201 -- shown with the failure
            with contextlib.suppress(subprocess.TimeoutExpired):
                operator.stop()
            if operator.process.poll() is None:
                operator.kill()


@pytest.fixture
def operator(make_operator: Callable[[], Operator]) -> Operator:
    """This checkout's operator, running in the node and watching the test's namespace."""
    operator = make_operator()
    operator.start()
    return operator


@pytest.fixture
def deployed(namespace: Namespace) -> Iterator[Callable[..., None]]:
    """A function that installs or upgrades the chart in the test's namespace, watching only that namespace.

    Takes values as `--set` does: `deployed("replicas=2", "leaderElection.enabled=true")`.
    """
    cluster = namespace.cluster
    values = [f"watchNamespaces={{{namespace.name}}}", "crds.enabled=false", "rbac.aggregate=false"]
    values += ["controller.pollSeconds=1", "controller.statusSeconds=2", "controller.restartSeconds=1"]
    values += cluster.image_values

    def deploy(*more: str) -> None:
        sets = [part for value in (*values, *more) for part in ("--set", value)]
        chart = str(PROJECT / "charts/gala-operator")
        command = ["upgrade", "--install", "gala", chart, "-n", namespace.name, "--wait", "--timeout", "180s", *sets]
        cluster.helm(*command, seconds=200)

    yield deploy
    cluster.helm("uninstall", "gala", "-n", namespace.name, "--ignore-not-found", "--wait", check=False)
