"""A run's life cycle: its start, the replacement of pods and children, name conflicts and the deadline."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest

from action_names import deleted, made
from gala import names
from gala_operator.actions import Actions
from gala_operator.observed import ObservedChild, ObservedPod
from gala_operator.reconcile.status.status import with_problem


def applied(actions: Actions) -> list[str]:
    return [f"{manifest['kind']}/{manifest['metadata']['name']}" for manifest in actions.apply]


def event_reasons(actions: Actions) -> list[str]:
    return [event.reason for event in actions.events]


def test_a_new_run_gets_its_service_before_its_pods_and_is_pending(scene: Any) -> None:
    run = scene()
    actions = run.step()
    assert applied(actions) == [
        "Service/pong",
        "ConfigMap/pong-plan",
        "NetworkPolicy/pong",
        "PodDisruptionBudget/pong",
        *(f"PersistentVolumeClaim/pong-{rank}" for rank in range(3)),
    ]
    assert made(actions) == ["pong-0", "pong-1", "pong-2"]
    assert (run.status["state"], run.status["ready"], run.status["epoch"]) == ("Pending", "0/3", 0)
    assert run.entry(0)["state"] == "starting"
    assert run.condition("Accepted")["status"] == "True"


def test_pods_missing_from_the_cache_are_requested_again(scene: Any) -> None:
    run = scene()
    run.step()
    again = run.decide(after=1)
    assert (applied(again), made(again), again.status) == ([], ["pong-0", "pong-1", "pong-2"], run.status)


def test_a_formed_ring_is_running_and_needs_no_actions(scene: Any) -> None:
    run = scene()
    run.step()
    for rank in range(3):
        run.pod(rank, phase="Pending", ready=False)
    assert run.step().status["state"] == "Starting"
    assert run.entry(0)["state"] == "starting"
    for rank in range(3):
        run.pod(rank, phase="Running", ready=True)
        run.answer(rank)
    actions = run.step(after=10)
    assert (run.status["state"], run.condition("RingFormed")["status"]) == ("Running", "True")
    assert "RingFormed" in event_reasons(actions)
    later = run.decide(after=3600)
    assert later == Actions(status=run.status, poll=True)


def test_a_partly_ready_start_is_not_degraded(scene: Any) -> None:
    run = scene()
    run.step()
    run.pod(0)
    run.pod(1)
    run.pod(2, phase="Pending", ready=False)
    for rank in (0, 1):
        run.answer(rank)
    assert run.step().poll
    assert (run.status["state"], run.status["ready"]) == ("Starting", "2/3")


def test_an_unschedulable_learner_does_not_block_the_others(scene: Any) -> None:
    run = scene()
    run.step()
    run.pod(
        2, phase="Pending", ready=False, scheduling_problem="0/1 nodes are available: 1 Insufficient nvidia.com/gpu."
    )
    for rank in (0, 1):
        run.pod(rank)
        run.answer(rank)
    actions = run.step()
    assert run.status["state"] == "Degraded"
    assert run.condition("RingFormed")["status"] == "True"
    assert run.condition("PodsReady")["reason"] == "Unschedulable"
    assert "pong-2: 0/1 nodes are available: 1 Insufficient nvidia.com/gpu." in run.status["message"]
    assert {"Unschedulable", "RingDegraded"} <= set(event_reasons(actions))


def test_a_learner_that_a_quota_refuses_does_not_keep_the_rest_from_training(scene: Any) -> None:
    run = scene()
    run.step()
    for rank in (0, 1):
        run.pod(rank)
        run.answer(rank)
    quota = 'pods "pong-2" is forbidden: exceeded quota: pods'
    run.run = dataclasses.replace(run.run, status=with_problem(run.status, "Refused", quota, generation=1, now=run.now))
    assert made(run.step()) == ["pong-2"]
    assert run.status["state"] == "Degraded"
    assert run.condition("RingFormed")["status"] == "True"
    assert run.condition("PodsReady")["reason"] == "Refused"


def test_a_run_of_one_learner_is_a_ring_at_once(scene: Any) -> None:
    run = scene(learners=1)
    run.step()
    run.pod(0)
    run.step()
    assert (run.status["state"], run.condition("RingFormed")["status"]) == ("Running", "True")


@pytest.mark.parametrize("learners", [1, 3])
def test_a_learner_that_never_answers_the_operator_is_named(scene: Any, learners: int) -> None:
    """A NetworkPolicy or a service mesh may block the polls: the run trains, but its end would go unnoticed."""
    run = scene(learners=learners)
    run.step()
    for rank in range(learners):
        run.pod(rank)
    run.step()
    run.step(after=30)
    assert "pong-0" not in run.status["message"]  # too early to report it
    run.step(after=300)
    assert "pong-0 has not answered the operator at port 7071" in run.status["message"]
    run.answer(0)
    run.step()
    assert "pong-0" not in run.status["message"]


def test_a_deleted_learner_is_recreated_once_its_pod_is_gone(scene: Any) -> None:
    run = scene().start()
    run.pod(1, deleting=True)
    actions = run.step()
    assert (made(actions), deleted(actions)) == ([], [])
    assert (run.status["state"], run.entry(1)["state"]) == ("Degraded", "stopping")
    del run.pods["pong-1"]
    actions = run.step()
    assert made(actions) == ["pong-1"]
    assert actions.create[0]["metadata"]["annotations"][names.ANNOTATION_ATTEMPT] == "0"
    assert run.entry(1)["failures"] == 0
    assert event_reasons(actions) == ["LearnerReplaced"]


def test_a_disrupted_learner_is_replaced_and_does_not_count(scene: Any) -> None:
    run = scene().start()
    pod = run.fail(1, disrupted=True, termination_reason="Evicted", exit_code=143)
    actions = run.step()
    assert [(deletion.name, deletion.uid) for deletion in actions.delete] == [("pong-1", pod.uid)]
    assert run.entry(1)["failures"] == 0
    assert "LearnerDisrupted" in event_reasons(actions)


def test_the_cause_of_a_disruption_is_reported_until_the_learner_is_ready(scene: Any) -> None:
    run = scene().start()
    run.fail(1, disrupted=True, termination_reason="Evicted", termination_message="The node was low on memory. ")
    actions = run.step()
    why = "(Evicted: The node was low on memory); it is replaced."
    assert f"The cluster ended pong-1 {why}" in [event.message for event in actions.events]
    del run.pods["pong-1"]
    run.step()
    run.pod(1, phase="Pending", ready=False, uid="its-successor")
    run.step()
    ready = run.condition("PodsReady")
    assert (ready["reason"], ready["message"]) == ("Disrupted", f"pong-1: the cluster ended it {why}")
    run.pod(1, phase="Running", ready=True)
    run.pod(0, ready=False)
    run.step()
    assert run.condition("PodsReady")["reason"] == "Waiting"


def test_pods_that_a_node_rejects_are_replaced_at_a_limited_rate(scene: Any) -> None:
    run = scene().start()
    del run.pods["pong-1"]
    run.pod(1, phase="Failed", ready=False, disrupted=True, termination_reason="UnexpectedAdmissionError")
    assert (deleted(run.step(after=1)), run.decide().requeue_at) == ([], run.at(30))
    assert deleted(run.decide(after=9)) == ["pong-1"]


def test_learners_that_start_again_have_not_lost_their_steps(scene: Any) -> None:
    run = scene().start()
    for rank in range(3):
        run.answer(rank, state="starting", steps=0, global_steps=0, steps_per_second=0.0)
    run.step(after=60)
    assert (run.status["steps"], run.status["stepsPerSecond"]) == (300, 0.0)
    assert [run.entry(rank)["steps"] for rank in range(3)] == [100, 100, 100]


def test_a_failed_learner_is_excluded_from_mean_return_and_disagreement(scene: Any) -> None:
    run = scene(runPolicy={"minLearners": 2, "backoffLimit": 0}).start()
    run.answer(2, mean_return=10.0, disagreement=0.9)
    run.step(after=60)
    run.fail(2)
    for rank in range(2):
        run.answer(rank, mean_return=500.0, disagreement=0.01)
    run.step(after=60)
    assert run.entry(2)["state"] == "failed"
    assert (run.status["meanReturn"], run.status["disagreement"]) == (500.0, 0.01)
    for rank in range(2):
        run.fail(rank)
    run.step(after=60)
    assert (run.status["state"], run.status["meanReturn"]) == ("Failed", 336.67)


def test_a_restarted_operator_writes_nothing_before_its_first_poll(scene: Any) -> None:
    run = scene().start()
    run.progress.clear()
    assert run.decide(after=600) == Actions(status=run.status, poll=True)


@pytest.mark.parametrize("child", ["Service/pong", "NetworkPolicy/pong", "PodDisruptionBudget/pong"])
def test_a_deleted_or_changed_child_is_applied_again(scene: Any, child: str) -> None:
    run = scene().start()
    before = run.children.pop(child)
    assert applied(run.decide()) == [child]
    run.children[child] = dataclasses.replace(before, annotations={})
    assert applied(run.decide()) == [child]


def test_a_deleted_plan_comes_back_with_its_epoch(scene: Any) -> None:
    run = scene().start()
    run.edit(learners=2)
    run.step()
    del run.children["ConfigMap/pong-plan"]
    actions = run.step()
    assert applied(actions) == ["ConfigMap/pong-plan"]
    assert run.status["epoch"] == 1


def test_claims_are_created_on_request_and_kept_after_a_scale_down(scene: Any) -> None:
    run = scene(checkpoint={"volume": {"size": "1Gi"}})
    claims = [child for child in applied(run.step()) if child.startswith("PersistentVolumeClaim")]
    assert claims == [f"PersistentVolumeClaim/pong-{which}" for which in (0, 1, 2)]
    run.edit(learners=2)
    run.step()
    assert "PersistentVolumeClaim/pong-2" in run.children


def foreign(kind: Any, owner_uid: str | None, *, deleting: bool = False) -> ObservedChild:
    return ObservedChild(kind=kind, name="pong", owner_uid=owner_uid, deleting=deleting)


@pytest.mark.parametrize(
    ("child", "words"),
    [
        (foreign("Service", None), "Service pong does not belong to this run"),
        (foreign("Service", "run-0"), "Service pong of an earlier run still exists"),
        (foreign("Service", "run-1", deleting=True), "Service pong is being deleted"),
    ],
)
def test_unrelated_objects_are_not_adopted_and_block_pod_creation(scene: Any, child: ObservedChild, words: str) -> None:
    run = scene(runPolicy={"activeDeadlineSeconds": 100})
    run.children["Service/pong"] = child
    actions = run.step()
    assert "Service/pong" not in applied(actions)
    assert made(actions) == []
    assert words in run.status["message"]
    assert actions.requeue_at == run.at(5)


def test_a_claim_that_is_being_deleted_keeps_only_its_own_learner_waiting(scene: Any) -> None:
    run = scene(checkpoint={"volume": {"size": "1Gi"}}).start()
    key = "PersistentVolumeClaim/pong-2"
    run.children[key] = dataclasses.replace(run.children[key], deleting=True)
    del run.pods["pong-1"]
    del run.pods["pong-2"]
    actions = run.step()
    assert made(actions) == ["pong-1"]
    assert run.condition("PodsReady")["message"] == "PersistentVolumeClaim pong-2 is being deleted"
    assert actions.requeue_at == run.at(25)
    del run.children[key]
    actions = run.step()
    assert (applied(actions), made(actions)) == ([key], ["pong-1", "pong-2"])


def test_pods_of_an_earlier_run_of_the_name_are_waited_for(scene: Any) -> None:
    run = scene()
    old = run.pod(1, run_uid="run-0")
    actions = run.step()
    assert made(actions) == ["pong-0", "pong-2"]
    assert deleted(actions) == []
    assert run.condition("PodsReady")["reason"] == "NameConflict"
    assert isinstance(old, ObservedPod)


def test_the_pods_of_a_deleted_run_go_at_once_though_a_finalizer_keeps_the_run(scene: Any) -> None:
    run = scene().start()
    run.run = dataclasses.replace(run.run, deleting=True, finalizers=("backup.example/done",))
    assert deleted(run.step()) == ["pong-0", "pong-1", "pong-2"]
    run.pods.clear()
    assert made(run.step()) == []
    assert (run.status["state"], run.status["ready"], run.entry(0)["state"]) == ("Suspended", "0/3", "pending")
    assert "kept by the finalizer backup.example/done" in run.status["message"]
    assert run.decide(after=3600) == Actions(status=run.status)


def test_the_result_of_a_deleted_run_is_not_served_again(scene: Any) -> None:
    run = scene(checkpoint={"volume": {"size": "1Gi"}}).start().end()
    run.run = dataclasses.replace(run.run, deleting=True, finalizers=("backup.example/done",))
    assert "pong-results" in deleted(run.step())
    run.pods.clear()
    assert made(run.step()) == []
    assert run.status["state"] == "Succeeded"


def test_orphaned_pods_are_left_alone(scene: Any) -> None:
    run = scene().start()
    run.run = dataclasses.replace(run.run, deleting=True, finalizers=("orphan",))
    assert run.decide() == Actions(status=run.status)


def test_a_deadline_fails_the_run_and_stops_its_learners(scene: Any) -> None:
    run = scene(runPolicy={"activeDeadlineSeconds": 100, "cleanPodPolicy": "None"}).start()
    assert run.decide().requeue_at == run.at(100)
    del run.pods["pong-2"]
    actions = run.step(after=80)
    assert (made(actions), actions.requeue_at) == ([], run.at(101))
    assert (run.status["state"], run.condition("Failed")["reason"]) == ("Failed", "DeadlineExceeded")
    assert run.condition("Succeeded")["status"] == "False"
    assert deleted(run.step()) == ["pong-0", "pong-1"]


def test_a_plan_that_changes_while_deleted_gets_a_new_epoch(scene: Any) -> None:
    run = scene().start()
    del run.children["ConfigMap/pong-plan"]
    run.edit(learners=2)
    run.step()
    assert run.status["epoch"] == 1
