"""A replacement avoids the nodes on which its rank has just failed, unless it finds no other."""

import dataclasses

import pytest

from action_names import deleted
from api_objects import EPHEMERAL
from gala import names
from gala_operator.manifests.avoidance import PREFERRED, REQUIRED

NO_OTHER = "0/1 nodes are available: 1 node(s) didn't match Pod's node affinity/selector."
WAITS = {"phase": "Pending", "ready": False, "node": None, "avoids_nodes": True, "scheduling_problem": NO_OTHER}


def other_than(*nodes):
    return [{"key": "metadata.name", "operator": "NotIn", "values": [node]} for node in nodes]


def replace_pod(run, rank=0, after=0):
    """Let the operator delete the pod, and return the manifest of its successor."""
    run.step()
    assert deleted(run.step(after=after or 300)) == [f"pong-{rank}"]
    del run.pods[f"pong-{rank}"]
    (successor,) = run.step().create
    return successor


def fail_on(run, *nodes):
    """Let pods of rank 0 fail on these nodes in turn, and return the manifest of the next."""
    for node in nodes:
        run.fail(0, node=node, uid=f"failed at {run.seconds}")
        successor = replace_pod(run)
    return successor


@pytest.mark.parametrize("per_pod", [1, 2])
def test_a_replacement_prefers_other_nodes_after_one_failure_and_requires_them_after_more(scene, per_pod):
    run = scene(worker={"learnersPerPod": per_pod}).start()
    preference = {"weight": 100, "preference": {"matchFields": other_than("a")}}
    assert fail_on(run, "a")["spec"]["affinity"] == {"nodeAffinity": {PREFERRED: [preference]}}
    successor = fail_on(run, "b")
    required = {"nodeSelectorTerms": [{"matchFields": other_than("a", "b")}]}
    assert successor["spec"]["affinity"] == {"nodeAffinity": {REQUIRED: required}}
    assert successor["metadata"]["annotations"][names.ANNOTATION_AVOIDED_NODES] == "a,b"
    assert (run.entry(0)["failedNodes"], "failedNodes" in run.entry(2)) == (["a", "b"], False)


def test_the_runs_own_affinity_is_narrowed_and_never_widened(scene):
    zone = {"matchExpressions": [{"key": "zone", "operator": "In", "values": ["west"]}]}
    named = {"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["z"]}]}
    own = {REQUIRED: {"nodeSelectorTerms": [zone, {}, named]}, PREFERRED: [{"weight": 1, "preference": zone}]}
    run = scene(worker={"affinity": {"nodeAffinity": own}}).start()
    first = fail_on(run, "a")["spec"]["affinity"]["nodeAffinity"]
    assert (first[REQUIRED], first[PREFERRED][:-1]) == (own[REQUIRED], own[PREFERRED])
    second = fail_on(run, "a")["spec"]["affinity"]["nodeAffinity"]
    terms = [zone | {"matchFields": other_than("a")}, {"matchFields": named["matchFields"] + other_than("a")}]
    assert second == own | {REQUIRED: {"nodeSelectorTerms": terms}}


def test_only_the_last_nodes_are_avoided_and_none_after_ten_healthy_minutes(scene):
    run = scene().start()
    fail_on(run, "a", "b", "c", "a", "d")
    run.pod(0, node="e")
    run.step(after=599)
    assert run.entry(0)["failedNodes"] == ["c", "a", "d"]
    run.step(after=1)
    assert "failedNodes" not in run.entry(0)


@pytest.mark.parametrize(("reason", "is_avoided"), [("UnexpectedAdmissionError", True), ("Preempted", False)])
def test_a_node_that_cannot_hand_out_a_device_is_avoided_unlike_one_that_disrupted_the_pod(scene, reason, is_avoided):
    run = scene().start()
    run.fail(0, node="a", disrupted=True, termination_reason=reason)
    assert (REQUIRED in replace_pod(run)["spec"].get("affinity", {}).get("nodeAffinity", {})) == is_avoided
    assert run.entry(0)["failures"] == 0


@pytest.mark.parametrize(
    ("obstacle", "told"),
    [
        ("1 Insufficient memory", "full"),
        ("1 node(s) had volume node affinity conflict", "kubectl delete pvc pong-0"),
        ("1 node(s) didn't match PersistentVolume's node affinity", "spec.storage"),
    ],
)
def test_a_pod_waits_ten_minutes_for_a_healthy_node_that_it_cannot_use_yet(scene, obstacle, told):
    run = scene(learners=1, checkpoint={"volume": {"size": "1Gi"}}).start()
    fail_on(run, "sick")
    run.fail(0, node="sick", uid="second")
    run.step()
    replace_pod(run, after=10)
    message = f"0/2 nodes are available: 1 node(s) didn't match Pod's node affinity/selector, {obstacle}."
    run.pod(0, **WAITS | {"scheduling_problem": message}, attempt=2, claim="pong-0")
    (event,) = run.step().events
    assert event.reason == "Unschedulable"
    assert (run.step(after=590).delete, run.step().delete, run.entry(0)["failedNodes"]) == ((), (), ["sick"])
    for text in (event.message, run.status["message"]):
        assert "node sick" in text
        assert told in text
    run.step(after=10)
    assert "affinity" not in replace_pod(run, after=1)["spec"]


@pytest.mark.parametrize("per_pod", [1, 2])
def test_failures_name_their_node_also_when_the_pod_is_gone(scene, per_pod):
    run = scene(learners=per_pod, worker={"learnersPerPod": per_pod}, runPolicy={"backoffLimit": 1}).start()
    run.fail(0, node="sick")
    assert "node sick" in next(each.message for each in run.step().events if each.reason == "LearnerRestarted")
    replace_pod(run)
    assert run.entry(0)["lastFailure"]["node"] == "sick"
    run.fail(0, node="worse", uid="second")
    events = {each.reason: each.message for each in run.step().events}
    assert run.status["state"] == "Failed"
    assert all("node worse" in text for text in (events["LearnerFailed"], run.status["message"]))


def test_a_pod_that_finds_no_other_node_is_replaced_by_one_that_avoids_none(scene):
    run = scene(checkpoint={"volume": {"size": "1Gi"}}).start()
    run.settings = dataclasses.replace(run.settings, restart_seconds_max=10)
    fail_on(run, "a", "a")
    run.pod(0, **WAITS, attempt=2, claim="pong-0")
    waiting = run.step()
    assert (waiting.delete, waiting.requeue_at) == ((), run.at(run.seconds + 10))
    assert run.condition("PodsReady")["reason"] not in ("Unschedulable", "VolumeLost")
    assert (run.decide(after=10).delete, run.step().delete) == ((), ()), "the status comes first"
    successor = replace_pod(run, after=1)
    assert "affinity" not in successor["spec"]
    assert (run.entry(0)["failures"], "lostPods" in run.status) == (2, False)
    run.pod(0, **WAITS | {"avoids_nodes": False}, attempt=2)
    assert (run.step(after=3600).delete, run.step().delete) == ((), ())
    assert run.condition("PodsReady")["reason"] == "Unschedulable"


def test_a_pod_in_a_queue_keeps_its_place(scene):
    run = scene().start()
    fail_on(run, "a", "a")
    run.pod(0, **WAITS, gates=("kueue.x-k8s.io/admission",))
    assert (run.step(after=3600).delete, run.step().delete, run.entry(0)["failedNodes"]) == ((), (), ["a"])


@pytest.mark.parametrize(
    ("message", "is_avoided"), [("exceeded quota: team", True), ("affinity is not allowed", False)]
)
def test_a_pod_that_is_refused_is_tried_without_the_affinity_unless_a_quota_is_full(scene, message, is_avoided):
    run = scene().start()
    fail_on(run, "a")
    run.run = dataclasses.replace(run.run, status={**run.status, "refusal": {"reason": "Refused", "message": message}})
    assert ("affinity" in run.step().create[0]["spec"]) == is_avoided


def crash_in_place(run, *ranks, failures):
    for rank in ranks:
        run.supervise(rank, "backoff", failures=failures, restarts=failures, exit_code=1)


def test_a_shared_pod_is_moved_once_all_its_learners_keep_failing(scene):
    run = scene(worker={"learnersPerPod": 2}).start().place("a", "b")
    for ranks, failures in (((0, 1), 1), ((0,), 2)):
        crash_in_place(run, *ranks, failures=failures)
        assert (run.step().delete, run.step(after=1).delete) == ((), ())
    crash_in_place(run, 1, failures=2)
    assert run.decide().delete == (), "the status comes first"
    successor = replace_pod(run)
    required = {"nodeSelectorTerms": [{"matchFields": other_than("a")}]}
    assert successor["spec"]["affinity"] == {"nodeAffinity": {REQUIRED: required}}
    assert [run.entry(rank)["failures"] for rank in range(3)] == [2, 2, 0]


def test_a_shared_pod_with_the_only_copy_of_the_training_stays(scene):
    run = scene(learners=2, checkpoint=EPHEMERAL, worker={"learnersPerPod": 2}).start().place("a")
    crash_in_place(run, 0, 1, failures=2)
    assert (run.step().delete, run.step(after=1).delete) == ((), ())
