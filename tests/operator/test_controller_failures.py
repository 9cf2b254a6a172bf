"""Refusals and failures of the API server: which actions continue, and what is reported."""

from collections.abc import Mapping
from typing import Any

import pytest

from action_names import release
from api_objects import child_raw, pod_raw, run_raw
from controller_harness import KEY, STATUS, ControllerHarness, labelled
from gala_operator.actions import Actions, AnnotatePod, DeleteClaim, DeletePod, KubernetesEvent
from gala_operator.kube.client import ApiError

WEBHOOK = ApiError(500, "InternalError", "failed calling webhook: no endpoints available")


def test_a_failure_ends_the_reconcile_before_the_status_and_is_retried() -> None:
    actions = Actions(
        apply=(labelled(child_raw("Service")),),
        create=(labelled(pod_raw(0)),),
        status=STATUS,
        events=(KubernetesEvent(type="Normal", reason="Created", message="2 learners"),),
    )
    world = ControllerHarness(lambda run, observed: actions)
    world.see(run_raw())
    world.cluster.fail("create", "Service", ApiError(500, "InternalError", "etcd is away"))
    with pytest.raises(ApiError, match="etcd is away"):
        world.reconcile()
    assert world.cluster.writes == [("create", "Service", "pong")]
    assert world.results() == {"success": 0, "error": 1}
    world.reconcile()
    assert ("create", "Pod", "pong-0") in world.cluster.writes
    assert world.results() == {"success": 1, "error": 1}


def test_a_repeated_failure_is_reported_as_a_refusal_and_polling_continues() -> None:
    actions = Actions(create=(labelled(pod_raw(0)),), status={"state": "Degraded"}, poll=True)
    world = ControllerHarness(lambda run, observed: actions)
    world.see(run_raw())
    world.cluster.fail("create", "Pod", WEBHOOK, times=2)
    for expected in (None, "Refused: failed calling webhook: no endpoints available"):
        with pytest.raises(ApiError, match="no endpoints"):
            world.reconcile()
        run = world.cache.run(KEY)
        assert run is not None
        assert run.status.get("message") == expected
    assert run.status["state"] == "Degraded"
    assert world.workers.watched == {KEY: True}
    assert [raw["reason"] for raw in world.cluster.objects.values() if raw["kind"] == "Event"] == ["Refused"]
    world.reconcile()
    assert world.cluster.objects["GalaRun", "lab", "pong"]["status"] == {"state": "Degraded"}


def test_two_failures_with_a_success_between_them_are_transient() -> None:
    world = ControllerHarness(lambda run, observed: Actions(create=(labelled(pod_raw(0)),), status=STATUS))
    world.see(run_raw())
    for _ in range(2):
        world.cluster.fail("create", "Pod", WEBHOOK)
        with pytest.raises(ApiError):
            world.reconcile()
        world.reconcile()
        assert world.cluster.objects["GalaRun", "lab", "pong"]["status"] == STATUS
    assert not [raw for raw in world.cluster.objects.values() if raw["kind"] == "Event"]


@pytest.mark.parametrize("status", [0, 409, 429])
def test_a_transient_failure_is_not_reported(status: int) -> None:
    world = ControllerHarness(lambda run, observed: Actions(create=(labelled(pod_raw(0)),), status=STATUS))
    world.see(run_raw())
    world.cluster.fail("create", "Pod", ApiError(status, "Any", "not now"), times=3)
    for _ in range(3):
        with pytest.raises(ApiError):
            world.reconcile()
    assert world.cluster.writes == [("create", "Pod", "pong-0")] * 3


def test_a_refused_pod_does_not_block_the_other_pods() -> None:
    actions = Actions(create=tuple(labelled(pod_raw(rank)) for rank in range(4)), status=STATUS)
    world = ControllerHarness(lambda run, observed: actions)
    world.see(run_raw())
    world.cluster.fail("create", "Pod", ApiError(403, "Forbidden", "exceeded quota: pods"))
    with pytest.raises(ApiError, match="exceeded quota"):
        world.reconcile()
    assert {pod.name for pod in world.cache.pods(KEY)} == {"pong-1", "pong-2", "pong-3"}


def test_a_failed_deletion_does_not_block_creations_and_annotations() -> None:
    stays, hears = pod_raw(1), pod_raw(2)
    actions = Actions(
        delete=(DeletePod(name="pong-1", uid=stays["metadata"]["uid"]),),
        create=(labelled(pod_raw(0)),),
        annotate=(AnnotatePod(name="pong-2", uid=hears["metadata"]["uid"], annotations={"gala.dev/epoch": "2"}),),
        status=STATUS,
    )
    world = ControllerHarness(lambda run, observed: actions)
    world.see(run_raw())
    for raw in (stays, hears):
        world.see(raw)
    world.cluster.fail("delete", "Pod", ApiError(403, "Forbidden", "denied by a policy"))
    with pytest.raises(ApiError, match="denied by a policy"):
        world.reconcile()
    assert {pod.name for pod in world.cache.pods(KEY)} == {"pong-0", "pong-1", "pong-2"}
    assert ("patch", "Pod", "pong-2") in world.cluster.writes


def claim_raw(rank: int) -> dict[str, Any]:
    return labelled(child_raw("PersistentVolumeClaim", f"pong-{rank}"))


@pytest.mark.parametrize("how", ["over quota", "name taken"])
def test_a_claim_that_is_refused_keeps_back_its_own_pod_only(how: str) -> None:
    actions = Actions(
        apply=tuple(claim_raw(rank) for rank in range(3)),
        delete=(DeletePod(name="pong-3", uid="pod-pong-3"),),
        create=tuple(labelled(pod_raw(rank)) for rank in range(3)),
        annotate=(AnnotatePod(name="pong-4", uid="pod-pong-4", annotations={"gala.dev/plan-epoch": "4"}),),
        requests=(release("10.0.0.9"),),
        status={"state": "Degraded"},
    )
    world = ControllerHarness(lambda run, observed: actions)
    for raw in (run_raw(), pod_raw(3), pod_raw(4)):
        world.see(raw)
    if how == "over quota":
        world.cluster.fail(
            "create", "PersistentVolumeClaim", ApiError(403, "Forbidden", "exceeded quota: storage"), times=1
        )
    else:
        metadata = {"name": "pong-0", "namespace": "lab"}
        world.cluster.put({"kind": "PersistentVolumeClaim", "metadata": metadata})
    with pytest.raises(ApiError, match="exceeded quota" if how == "over quota" else "does not belong to this run"):
        world.reconcile()
    assert {pod.name for pod in world.cache.pods(KEY)} == {"pong-1", "pong-2", "pong-4"}
    assert ("patch", "Pod", "pong-4") in world.cluster.writes
    assert world.workers.released == ["10.0.0.9"]
    run = world.cache.run(KEY)
    assert run is not None
    assert run.status["state"] == "Degraded"
    assert run.status["message"].startswith("Refused: " if how == "over quota" else "NameTaken: ")


def test_a_disruption_budget_that_is_refused_keeps_no_pod_back() -> None:
    budget = labelled(child_raw("PodDisruptionBudget"))
    world = ControllerHarness(
        lambda run, observed: Actions(apply=(budget,), create=(labelled(pod_raw(0)),), status=STATUS)
    )
    world.see(run_raw())
    world.cluster.fail("create", "PodDisruptionBudget", ApiError(403, "Forbidden", "no right to make it"))
    with pytest.raises(ApiError, match="no right to make it"):
        world.reconcile()
    assert [pod.name for pod in world.cache.pods(KEY)] == ["pong-0"]


@pytest.mark.parametrize(
    ("kind", "error"),
    [("Service", ApiError(403, "Forbidden", "no")), ("PersistentVolumeClaim", ApiError(500, "InternalError", "no"))],
    ids=["no pod goes without it", "it may be made at the next try"],
)
def test_a_refused_required_child_or_a_transient_error_ends_the_reconcile(kind: str, error: ApiError) -> None:
    child = labelled(child_raw(kind, "pong-1"))
    world = ControllerHarness(
        lambda run, observed: Actions(apply=(child,), create=(labelled(pod_raw(0)),), status=STATUS)
    )
    world.see(run_raw())
    world.cluster.fail("create", kind, error)
    with pytest.raises(ApiError):
        world.reconcile()
    assert world.cache.pods(KEY) == ()


def test_a_refusal_posts_an_event_again_only_if_its_message_changes() -> None:
    world = ControllerHarness(lambda run, observed: Actions(create=(labelled(pod_raw(0)),)))
    world.see(run_raw())
    for message in ("exceeded quota: pods", "denied by a policy"):
        world.cluster.fail("create", "Pod", ApiError(403, "Forbidden", message), times=2)
        for _ in range(2):
            with pytest.raises(ApiError):
                world.reconcile()
    events = [raw for raw in world.cluster.objects.values() if raw["kind"] == "Event"]
    assert [(event["reason"], event["type"], event["message"], event["count"]) for event in events] == [
        ("Refused", "Warning", "exceeded quota: pods", 1),
        ("Refused", "Warning", "denied by a policy", 1),
    ]


def test_reordered_reasons_of_a_refusal_do_not_change_the_status() -> None:
    world = ControllerHarness(lambda run, observed: Actions(create=(labelled(pod_raw(0)),)))
    world.see(run_raw())
    for message in ("[minimum cpu is 1, minimum memory is 1Gi]", "[minimum memory is 1Gi, minimum cpu is 1]"):
        world.cluster.fail("create", "Pod", ApiError(403, "Forbidden", message))
        with pytest.raises(ApiError):
            world.reconcile()
    assert [raw["count"] for raw in world.cluster.objects.values() if raw["kind"] == "Event"] == [1]
    run = world.cache.run(KEY)
    assert run is not None
    assert run.status["message"] == "Refused: [minimum cpu is 1, minimum memory is 1Gi]"


def test_a_refusal_with_the_same_characters_in_another_order_is_a_new_one() -> None:
    world = ControllerHarness(lambda run, observed: Actions(create=(labelled(pod_raw(0)),)))
    world.see(run_raw())
    for message in ("exceeded quota: used: pods=12", "exceeded quota: used: pods=21"):
        world.cluster.fail("create", "Pod", ApiError(403, "Forbidden", message))
        with pytest.raises(ApiError):
            world.reconcile()
        assert world.cluster.objects["GalaRun", *KEY]["status"]["refusal"] == {"reason": "Refused", "message": message}


def test_a_refusal_is_reported_and_the_rest_of_the_status_is_updated() -> None:
    world = ControllerHarness(
        lambda run, observed: Actions(create=(labelled(pod_raw(0)),), status={"state": "Degraded"})
    )
    world.see(run_raw())
    world.cluster.fail("create", "Pod", ApiError(403, "Forbidden", "exceeded quota: pods"), times=2)
    for _ in range(2):
        with pytest.raises(ApiError):
            world.reconcile()
    run = world.cache.run(KEY)
    assert run is not None
    assert (run.status["state"], run.status["message"]) == ("Degraded", "Refused: exceeded quota: pods")
    condition, summary = run.status["conditions"]
    assert summary == condition | {"type": "Reconciling", "status": "True"}
    assert (condition["type"], condition["status"], condition["reason"]) == ("PodsReady", "False", "Refused")


def refused_with(pods_ready: dict[str, Any]) -> Mapping[str, Any]:
    """Return the run's status after its disruption budget was refused."""
    budget = labelled(child_raw("PodDisruptionBudget"))
    status = {"state": "Running", "conditions": [{"type": "PodsReady", **pods_ready}]}
    world = ControllerHarness(lambda run, observed: Actions(apply=(budget,), status=status))
    world.see(run_raw())
    world.cluster.fail("create", "PodDisruptionBudget", ApiError(403, "Forbidden", "no right to make it"))
    with pytest.raises(ApiError):
        world.reconcile()
    run = world.cache.run(KEY)
    assert run is not None
    assert run.status["message"] == "Refused: no right to make it"
    return run.status["conditions"][0]


@pytest.mark.parametrize(
    "pods_ready",
    [{"status": "True", "reason": "AllReady"}, {"status": "False", "reason": "Unschedulable", "message": "pong-0: no"}],
    ids=["all are ready", "one needs help for another reason"],
)
def test_a_refusal_keeps_a_more_specific_pods_ready_condition(pods_ready: dict[str, Any]) -> None:
    assert refused_with(pods_ready) == {"type": "PodsReady", "observedGeneration": 1, **pods_ready}


def test_a_refusal_replaces_the_reason_waiting() -> None:
    said = refused_with({"status": "False", "reason": "Waiting", "message": "1 of 2 learners are ready."})
    assert (said["status"], said["reason"], said["message"]) == ("False", "Refused", "no right to make it")


def test_an_event_of_a_creation_is_posted_only_when_it_is_not_refused() -> None:
    events = tuple(
        KubernetesEvent(type="Normal", reason=reason, message="done", announces_creation=reason == "MadeAgain")
        for reason in ("MadeAgain", "LearnerDisrupted")
    )
    world = ControllerHarness(
        lambda run, observed: Actions(create=(labelled(pod_raw(0)),), status=STATUS, events=events)
    )
    world.see(run_raw())
    world.cluster.fail("create", "Pod", ApiError(403, "Forbidden", "exceeded quota: pods"))
    with pytest.raises(ApiError):
        world.reconcile()

    def posted() -> list[str]:
        return [raw["reason"] for raw in world.cluster.objects.values() if raw["kind"] == "Event"]

    assert posted() == ["Refused", "LearnerDisrupted"]
    world.reconcile()
    assert "MadeAgain" in posted()


def test_a_claim_that_may_not_be_deleted_keeps_its_pod_and_blocks_nothing_else() -> None:
    deletions = (DeletePod(name="pong-0", uid="a"), DeletePod(name="pong-1", uid="b", force=True))
    actions = Actions(delete=deletions, delete_claims=(DeleteClaim(name="pong-0", uid="c"),), status=STATUS)
    harness = ControllerHarness(lambda run, observed: actions)
    harness.see(run_raw())
    harness.cluster.fail("delete", "PersistentVolumeClaim", ApiError(403, "Forbidden", "it may not delete claims"))
    with pytest.raises(ApiError):
        harness.reconcile()
    assert [name for verb, kind, name in harness.cluster.writes if (verb, kind) == ("delete", "Pod")] == ["pong-1"]
    assert "may not delete claims" in harness.cluster.objects["GalaRun", "lab", "pong"]["status"]["message"]
