"""Runs on three worker nodes that die, lose their kubelet or are cut off. They succeed with no command from anybody.

The chart has its defaults, and Kubernetes has short timers. Several runs share each fault, because most of the time
goes to waiting for those timers. Once a fault has begun, the tests only lower `totalSteps`, to end the runs.
"""

import hashlib
import json
import sys

import pytest

from live_cluster import wait_for

pytestmark = [pytest.mark.xdist_group("lost-nodes"), pytest.mark.timeout(1800, func_only=True)]

SOON = {"lostNodeSeconds": 10}
VOLUME = {"size": "1Gi"}
SECONDS = 400
"""Timeout for a node's loss to be noticed and acted on."""


@pytest.fixture
def cluster(site):
    return site.cluster


@pytest.fixture
def node_s3_server(site):
    return site.s3


@pytest.fixture
def workers(site):
    """The three nodes, all of them working."""
    for worker in site.workers:
        if not worker.is_ready():
            worker.start()
    return site.workers


@pytest.fixture
def stored(slow_pole, bucket):
    """A function that returns a run of two learners in the bucket, which sleep most of the time."""

    def make(name, *, env=None, **spec):
        return slow_pole(name, env={"STEP_SECONDS": "0.1", **(env or {})}, storage=bucket.storage, **spec)

    return make


def wait_training(namespace, bucket, *runs, learners=2):
    """Wait until the learners of each run train together, and the storage has the beginning of their histories."""
    for run in runs:
        namespace.wait_state(run, "Running")
        wait_receiving(namespace, run, learners)
        for rank in range(learners):
            wait_for(
                f"{run}-{rank} has stored its metrics",
                lambda run=run, rank=rank: any(each["kind"] == "train" for each in bucket.read_records(run, rank)),
            )


def wait_receiving(namespace, run, learners=2):
    """Wait until each learner mixes what another one sends."""

    def count_mixes(pod):
        _, metrics = namespace.cluster.ask(f"{namespace.path('pods')}/{pod}:7071/proxy/metrics")
        lines = metrics.decode().splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith("gala_gossip_mixes_total"))

    for pod in (f"{run}-{rank}" for rank in range(learners)):
        before = count_mixes(pod)
        wait_for(f"{pod} mixes", lambda pod=pod, before=before: count_mixes(pod) > before)


def wait_successor(namespace, pod):
    """Wait until the pod has a ready successor on another node."""
    name, uid = pod["metadata"]["name"], pod["metadata"]["uid"]
    assert namespace.wait_replaced(name, uid)["spec"]["nodeName"] != pod["spec"]["nodeName"]


def wait_reported(namespace, *pods):
    """Wait until an Event says of each pod that its node is lost."""
    for pod in pods:
        wait_for(
            f"{pod} is reported as lost",
            lambda pod=pod: any(e["reason"] == "NodeLost" and pod in e["message"] for e in namespace.items("events")),
            SECONDS,
        )


def set_hanging(namespace, value):
    """Set whether the environment hangs in the containers of the run `results` that start from now on."""
    namespace.apply({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "switch"}, "data": {"hangs": value}})


def check_result(bucket, run, status, processes):
    """Check the stored model against its card, and that each rank has one history, of that many `processes`."""
    files = bucket.fetch(run)
    card = json.loads(files["final/card.json"])
    digest = hashlib.sha256(files["final/model.safetensors"]).hexdigest()
    assert digest == card["sha256"] == status["finalModel"]["sha256"]
    assert card["averaged"] == list(range(len(processes)))
    assert card["evaluation"]["greedy"]["meanReturn"] == status["finalModel"]["meanReturn"]
    assert [learner["failures"] for learner in status["learnerStatuses"]] == [0] * len(processes)
    for rank, expected in enumerate(processes):
        lines = files[f"learner-{rank}/metrics.jsonl"].splitlines()
        assert len(set(lines)) == len(lines), f"{run}-{rank} has records twice"
        records = [json.loads(line) for line in lines]
        incarnations = [record["incarnation"] for record in records]
        assert incarnations == sorted(incarnations), f"{run}-{rank} has records of a process after its successor's"
        events = [record["event"] for record in records if record["kind"] == "event"]
        assert (len(set(incarnations)), events.count("started"), events[-1]) == (expected, expected, "finished"), events
        steps = [record["globalSteps"] for record in records if record["kind"] == "train"]
        assert steps == sorted(steps), f"{run}-{rank} was set back"


def test_a_learner_leaves_the_node_that_breaks_it(workers, namespace, stand_in):
    broken = workers[2].name
    there = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [broken]}]}
    to_nodes = {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1, "preference": there}]}
    run = stand_in(
        "sick", learners=1, env={"BREAKS": "0", "BREAKS_ON": broken}, worker={"affinity": {"nodeAffinity": to_nodes}}
    )
    run["spec"]["checkpoint"] = {"volume": {"ephemeral": True}}  # the volumes of these nodes cannot move
    run["spec"]["worker"]["env"].append({"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}})
    namespace.apply(run)

    def find_learner(run):
        learners = run.get("status", {}).get("learnerStatuses", ())
        return next(
            (each for each in learners if each["ready"] and each["failures"] and each.get("steps", 0) > 20), None
        )

    learner = namespace.wait("galaruns", "sick", find_learner, SECONDS, "its successor trains")
    assert (learner["failures"], learner["failedNodes"]) == (1, [broken])
    assert "the pole broke" in learner["lastFailure"]["message"]
    assert learner["lastFailure"]["node"] == broken
    assert learner["node"] == namespace.get("pods", "sick-0")["spec"]["nodeName"] != broken


def test_a_ring_succeeds_although_one_node_dies_and_another_is_cut_off(
    site, workers, namespace, bucket, stored, stand_in
):
    healthy, doomed, remote = workers
    with site.without_scheduler():
        namespace.apply(
            stored("ring", learners=3, runPolicy=SOON),
            stand_in("volume", checkpoint={"volume": VOLUME}, runPolicy=SOON),
        )
        for run, nodes in (("ring", workers), ("volume", (healthy, doomed))):
            for rank, worker in enumerate(nodes):
                worker.bind(namespace, f"{run}-{rank}")
    wait_training(namespace, bucket, "ring", learners=3)
    namespace.wait_condition("volume", "RingFormed", "Formed")
    pods = namespace.pods("ring") | namespace.pods("volume")
    claims = {each["metadata"]["name"]: each["metadata"]["uid"] for each in namespace.items("persistentvolumeclaims")}

    assert doomed.list_processes(pods["ring-1"])
    remote.cut()
    doomed.kill()
    assert not doomed.list_processes(pods["ring-1"])
    lost = ("ring-1", "ring-2", "volume-1")
    wait_reported(namespace, "ring-", "volume-1")  # a run's Event names the first of its lost pods
    for name in lost:
        wait_successor(namespace, pods[name])
    assert namespace.get("persistentvolumeclaims", "volume-0")["metadata"]["uid"] == claims["volume-0"]
    assert namespace.get("persistentvolumeclaims", "volume-1")["metadata"]["uid"] != claims["volume-1"]
    assert remote.list_processes(pods["ring-2"]), "the old learner lives on"
    remote.heal()
    wait_for("the old learner has ended", lambda: not remote.list_processes(pods["ring-2"]))
    wait_receiving(namespace, "ring", 3)
    for name in pods.keys() - set(lost):
        assert namespace.get("pods", name)["metadata"]["uid"] == pods[name]["metadata"]["uid"]

    ring, _ = namespace.finish("ring", "volume")
    check_result(bucket, "ring", ring, processes=(1, 2, 2))


def test_runs_succeed_although_a_node_dies_for_good(site, workers, namespace, bucket, stored, slow_pole, tmp_path):
    doomed, second, third = workers
    results = stored("results", learners=1, totalSteps=20, runPolicy=SOON)
    switch = {"name": "HANGS", "valueFrom": {"configMapKeyRef": {"name": "switch", "key": "hangs"}}}
    results["spec"]["worker"]["env"].append(switch)
    set_hanging(namespace, "no")
    with site.without_scheduler():
        namespace.apply(
            stored("first"),  # with the default lostNodeSeconds
            stored("volume", checkpoint={"volume": VOLUME}, runPolicy=SOON),
            stored("a2c", algorithm="A2C", runPolicy=SOON),
            results,
            slow_pole("claim", checkpoint={"volume": VOLUME}, runPolicy=SOON),  # ends first, and has no storage
        )
        for worker, pods in (
            (doomed, ("first-0", "volume-1", "a2c-0")),
            (second, ("first-1", "a2c-1", "claim-0")),
            (third, ("volume-0", "results-0", "claim-1")),
        ):
            for pod in pods:
                worker.bind(namespace, pod)
        namespace.wait_state("claim", "Running")
        namespace.patch("claim", totalSteps=1)
        doomed.bind(namespace, "claim-results")
        model = namespace.wait_succeeded("claim")["finalModel"]
        wait_training(namespace, bucket, "first", "volume", "a2c")
        namespace.wait("pods", "results-results", lambda pod: pod)
        set_hanging(namespace, "yes")
        doomed.bind(namespace, "results-results")
    lost = {name: namespace.get("pods", name) for name in ("first-0", "volume-1", "a2c-0", "results-results")}
    wait_for("the final model is being evaluated", lambda: "the pole hangs" in doomed.read_log(lost["results-results"]))
    set_hanging(namespace, "no")
    survivors = {name: namespace.get("pods", name)["metadata"]["uid"] for name in ("first-1", "volume-0", "a2c-1")}
    claims = {each["metadata"]["name"]: each["metadata"]["uid"] for each in namespace.items("persistentvolumeclaims")}

    assert all(map(doomed.list_processes, lost.values()))
    doomed.kill()
    assert not any(map(doomed.list_processes, lost.values()))
    wait_reported(namespace, "first-0", "volume-1", "a2c-0")
    for run, pod in (("volume", "volume-1"), ("a2c", "a2c-0"), ("first", "first-0")):
        wait_successor(namespace, lost[pod])
        wait_receiving(namespace, run)
    assert {name: namespace.get("pods", name)["metadata"]["uid"] for name in survivors} == survivors
    assert namespace.get("persistentvolumeclaims", "volume-0")["metadata"]["uid"] == claims["volume-0"]
    assert namespace.get("persistentvolumeclaims", "volume-1")["metadata"]["uid"] != claims["volume-1"]

    first, volume, a2c = namespace.finish("first", "volume", "a2c")
    check_result(bucket, "first", first, processes=(2, 1))
    check_result(bucket, "volume", volume, processes=(1, 2))
    check_result(bucket, "a2c", a2c, processes=(2, 1))
    check_result(bucket, "results", namespace.wait_succeeded("results"), processes=(1,))

    # The model that was on the node's disk is made again from the learners' claims.
    assert (model["claimName"], model["averaged"]) == ("claim-results", [0, 1])
    namespace.wait("galaruns", "claim", lambda run: run["status"]["finalModel"]["claimName"] != "claim-results")
    namespace.wait_condition("claim", "ModelAvailable", "Served")
    remade = namespace.wait_succeeded("claim")["finalModel"]
    assert remade["averaged"] == [0, 1]
    site.cluster.run(sys.executable, "-m", "gala", "fetch", "claim", "-n", namespace.name, "--output", str(tmp_path))
    assert hashlib.sha256((tmp_path / "claim/final/model.safetensors").read_bytes()).hexdigest() == remade["sha256"]

    assert site.cluster.read(f"/api/v1/nodes/{doomed.name}"), "the Node is still there"
    assert not doomed.is_ready()


def test_runs_succeed_although_a_learner_outlives_its_node_and_another_node_is_cut_off(
    site, workers, namespace, bucket, stored
):
    healthy, unmanaged, remote = workers
    stays = [{"key": f"node.kubernetes.io/{taint}", "operator": "Exists"} for taint in ("unreachable", "not-ready")]
    with site.without_scheduler():
        namespace.apply(
            stored("zombie"),
            # The partition outlasts the patience of the first of these, and not of the second.
            stored("replaced", runPolicy=SOON),
            stored("rejoined", runPolicy={"lostNodeSeconds": 3600}, worker={"tolerations": stays}),
        )
        for run, worker in (("zombie", unmanaged), ("replaced", remote), ("rejoined", remote)):
            healthy.bind(namespace, f"{run}-0")
            worker.bind(namespace, f"{run}-1")
    wait_training(namespace, bucket, "zombie", "replaced", "rejoined")
    zombie, replaced = namespace.get("pods", "zombie-1"), namespace.get("pods", "replaced-1")
    rejoined = namespace.incarnations("rejoined")

    remote.cut()
    unmanaged.stop_kubelet()
    unmanaged.delete_node_object()
    namespace.wait("pods", "zombie-1", lambda pod: pod["metadata"]["uid"] != zombie["metadata"]["uid"], SECONDS)
    assert unmanaged.list_processes(zombie), "the old learner lives on"
    wait_successor(namespace, zombie)
    wait_for("the old learner has exited", lambda: not unmanaged.list_processes(zombie))
    # Its neighbour and the storage both know the successor, and either may tell it first.
    last_line = unmanaged.read_log(zombie).splitlines()[-1]
    assert "a newer process of rank 1" in last_line or "a newer process took over from this learner-1" in last_line
    wait_receiving(namespace, "zombie")

    wait_reported(namespace, "replaced-1", "rejoined-1")
    namespace.wait("galaruns", "rejoined", lambda run: run["status"]["learnerStatuses"][0].get("isolated"))
    wait_successor(namespace, replaced)
    assert remote.list_processes(replaced), "the old learner lives on"
    remote.heal()
    wait_for("the old learner has ended", lambda: not remote.list_processes(replaced))
    for run in ("replaced", "rejoined"):
        namespace.wait_state(run, "Running")
        wait_receiving(namespace, run)
        namespace.wait_condition(run, "RingFormed", "Formed")
    assert namespace.incarnations("rejoined") == rejoined

    runs = {"zombie": (1, 2), "replaced": (1, 2), "rejoined": (1, 1)}
    for (run, processes), status in zip(runs.items(), namespace.finish(*runs), strict=True):
        check_result(bucket, run, status, processes)
