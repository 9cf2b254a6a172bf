"""Runs in queues of Kueue, with the real disruption controller and garbage collector. A thread plays the kubelet."""

import contextlib
import time

import pytest

import kueue_stand_in
from bare_api_server import wait_until
from kueue_stand_in import API, GROUP, QUEUE, has_exited, is_gated, repeating
from live_cluster import restricted_pod


@pytest.fixture(scope="module")
def namespace(api_server):
    return api_server.create_namespace()


@pytest.fixture(scope="module")
def kueue(namespace, tmp_path_factory):
    """The queues of the namespace, in which the operator runs and admitted pods start and stop at once."""

    def play_kubelet():
        for pod in namespace.items("pods"):
            name, metadata = pod["metadata"]["name"], pod["metadata"]
            with contextlib.suppress(AssertionError):  # it is gone
                if "deletionTimestamp" in metadata and metadata["deletionGracePeriodSeconds"]:
                    namespace.finish_pod(name)
                    namespace.remove_pod(name)
                elif pod["status"]["phase"] == "Pending" and not is_gated(pod) and "deletionTimestamp" not in metadata:
                    namespace.start_pod(name, ip="127.82.0.1")

    log, probe = tmp_path_factory.mktemp("operator") / "log", build_job("probe", "none")
    with (
        kueue_stand_in.run_kueue(namespace) as made,
        namespace.server.run_controllers("garbagecollector", "disruption"),
        namespace.run_operator(log),
        repeating(play_kubelet),
    ):
        wait_until("the webhook", lambda: (got := namespace.create(probe, dry_run=True)).ok and is_gated(got.body))
        yield made
    assert "Traceback" not in log.read_text()


@pytest.fixture(autouse=True)
def _leaves_nothing(namespace, kueue):
    """Delete the test's runs, and check that no finalizer keeps their pods."""
    yield
    for plural, selector in (("galaruns", ""), ("pods", "!gala.dev/run")):
        for each in namespace.items(plural, selector):
            namespace.delete(plural, each["metadata"]["name"])
    wait_until("all pods are gone", lambda: not namespace.items("pods"))


def build_job(name, queue):
    pod = restricted_pod(name, "job", "true")
    pod["metadata"]["labels"] = {QUEUE: queue}
    return pod


def create_run(namespace, name, queue=None, **spec):
    spec = {"algorithm": "PPO", "environment": {"id": "CartPole-v1"}, "worker": {"gpus": 0}} | spec
    metadata = {"name": name, "labels": {QUEUE: queue or name}}
    namespace.create(
        {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": metadata, "spec": spec}
    ).checked()


def wait_status(namespace, name, *words, **fields):
    def matches(run):
        status = run.get("status", {})
        return fields.items() <= status.items() and all(word in status.get("message", "") for word in words) and status

    return namespace.wait("galaruns", name, matches)


def wait_running(namespace, name, *, other_than=None):
    def is_running(pod):
        return pod["status"]["phase"] == "Running" and pod["metadata"]["uid"] != other_than and pod

    return namespace.wait("pods", name, is_running)


def list_uids(namespace, run):
    return [pod["metadata"]["uid"] for pod in namespace.items("pods", f"gala.dev/run={run}")]


def test_a_synchronous_run_keeps_its_place_and_its_pods_are_admitted_together(namespace, kueue):
    kueue.set_queue("fifo", 3)
    for name in ("early-0", "early-1"):
        namespace.create(build_job(name, "fifo")).checked()
        wait_running(namespace, name)
    create_run(namespace, "fifo", learners=3, runPolicy={"gangTimeoutSeconds": 1})
    wait_status(namespace, "fifo", "insufficient unused quota")
    uids = list_uids(namespace, "fifo")
    namespace.create(build_job("late", "fifo")).checked()
    namespace.finish_pod("early-0")
    time.sleep(3)  # three gang timeouts with room for two of its pods
    assert [pod["metadata"]["name"] for pod in namespace.items("pods") if not is_gated(pod)] == ["early-0", "early-1"]
    # On a busy machine, the admitted pods may take more than a second to start.
    patched = namespace.patch("galaruns", "fifo", {"spec": {"runPolicy": {"gangTimeoutSeconds": 60}}}).checked()
    wait_status(namespace, "fifo", observedGeneration=patched["metadata"]["generation"])
    namespace.finish_pod("early-1")
    wait_status(namespace, "fifo", ready="3/3")
    assert list_uids(namespace, "fifo") == uids

    namespace.finish_pod("fifo-1", 1)
    wait_running(namespace, "fifo-1", other_than=uids[1])
    assert (list_uids(namespace, "fifo")[::2], is_gated(namespace.get("pods", "late"))) == (uids[::2], True)
    namespace.patch("galaruns", "fifo", {"spec": {"runPolicy": {"suspend": True}}}).checked()
    wait_running(namespace, "late")


def test_a_misspelt_queue_is_named_and_corrected_and_its_time_does_not_count(namespace, kueue):
    kueue.set_queue("team", 2)
    create_run(namespace, "patient", "taem", learners=2, runPolicy={"activeDeadlineSeconds": 4})
    wait_status(namespace, "patient", "LocalQueue taem doesn't exist")
    time.sleep(4)  # the deadline
    assert namespace.get("galaruns", "patient")["status"]["state"] == "Starting"
    namespace.patch("galaruns", "patient", {"metadata": {"labels": {QUEUE: "team"}}}).checked()
    status = wait_status(namespace, "patient", "activeDeadlineSeconds", state="Failed")
    assert (list(status["queue"]), status["queue"]["waitedSeconds"] >= 4) == (["waitedSeconds"], True)


@pytest.mark.parametrize(("algorithm", "name"), [("PPO", "group"), ("GALA-PPO", "ring")])
def test_a_deactivated_workload_stays_stopped_until_it_is_activated(namespace, kueue, algorithm, name):
    def set_active(active):
        for workload in {pod["metadata"]["labels"][GROUP] for pod in pods}:
            path = f"{API}/namespaces/{namespace.name}/workloads/{workload}"
            namespace.server.request("PATCH", path, {"spec": {"active": active}}).checked()

    kueue.set_queue(name, 2)
    create_run(namespace, name, algorithm=algorithm, learners=2)
    pods = [wait_running(namespace, f"{name}-{rank}") for rank in range(2)]
    set_active(False)
    wait_status(namespace, name, "WorkloadDeactivated", pods[0]["metadata"]["labels"][GROUP], ready="0/2")
    namespace.create(build_job("other", name)).checked()
    wait_running(namespace, "other")
    namespace.finish_pod("other")
    time.sleep(3)  # the operator reads the Workloads meanwhile
    assert [has_exited(pod) for pod in namespace.items("pods")] == [True] * 3
    set_active(True)
    status = wait_status(namespace, name, ready="2/2")
    assert [entry["failures"] for entry in status["learnerStatuses"]] == [0, 0]


def test_a_ring_trains_with_what_is_admitted_and_a_drain_does_not_wait_for_the_rest(namespace, kueue):
    kueue.set_queue("turns", 1)
    create_run(namespace, "turns", algorithm="GALA-PPO", learners=2)
    wait_status(namespace, "turns", "insufficient unused quota", ready="1/2")
    waiting, running = sorted(namespace.items("pods"), key=is_gated, reverse=True)
    name = running["metadata"]["name"]
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
    namespace.wait("poddisruptionbudgets", "turns", lambda budget: budget["status"]["disruptionsAllowed"])
    namespace.server.request("POST", namespace.path("pods", name, "eviction"), eviction).checked()
    wait_running(namespace, waiting["metadata"]["name"])


@pytest.mark.parametrize(("algorithm", "state"), [("PPO", "Failed"), ("GALA-PPO", "Degraded")])
def test_a_pod_that_is_kept_for_its_log_frees_its_place(namespace, kueue, algorithm, state):
    name = state.lower()
    kueue.set_queue(name, 3)
    create_run(namespace, name, algorithm=algorithm, learners=3, runPolicy={"backoffLimit": 0})
    wait_status(namespace, name, ready="3/3")
    namespace.create(build_job("next", name)).checked()
    namespace.finish_pod(f"{name}-1", 1)
    wait_running(namespace, "next")
    wait_status(namespace, name, state=state)
    assert "deletionTimestamp" not in namespace.get("pods", f"{name}-1")["metadata"]


@pytest.mark.parametrize(("algorithm", "learners", "name"), [("PPO", 2, "evicted"), ("GALA-PPO", 1, "evicted-alone")])
def test_a_pre_empted_run_keeps_its_workload_and_leaves_none(namespace, kueue, algorithm, learners, name):
    def read_workload():
        return namespace.server.request("GET", f"{API}/namespaces/{namespace.name}/workloads/{group}")

    kueue.set_queue(name, learners)
    create_run(namespace, name, algorithm=algorithm, learners=learners)
    wait_status(namespace, name, ready=f"{learners}/{learners}")
    group, uids = namespace.get("pods", f"{name}-0")["metadata"]["labels"][GROUP], list_uids(namespace, name)
    before = read_workload().checked()["metadata"]["uid"]
    namespace.create(build_job(f"{name}-later", name)).checked()
    kueue.evict(group)
    pods = [wait_running(namespace, f"{name}-{rank}", other_than=uid) for rank, uid in enumerate(uids)]
    assert {pod["metadata"]["labels"][GROUP] for pod in pods} == {group}
    assert (read_workload().checked()["metadata"]["uid"], is_gated(namespace.get("pods", f"{name}-later"))) == (
        before,
        True,
    )
    wait_status(namespace, name, ready=f"{learners}/{learners}")
    namespace.patch("galaruns", name, {"spec": {"runPolicy": {"suspend": True}}}).checked()
    wait_until("the Workload is gone", lambda: not read_workload().ok)
