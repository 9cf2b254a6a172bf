"""The controller performs exactly the actions of `decide`, in order."""

from datetime import timedelta

import pytest

from action_names import release
from api_objects import child_raw, pod_raw, run_raw
from controller_harness import KEY, NOW, STATUS, ControllerHarness, labelled
from gala_operator.actions import Actions, AnnotatePod, DeletePod, KubernetesEvent
from gala_operator.controller import CONFLICT_REQUEUE_SECONDS, NameTakenError
from gala_operator.observed import Observed, RunObject
from gala_operator.reconcile.decide import decide
from gala_operator.settings import OperatorSettings


def test_actions_are_carried_out_in_the_order_of_the_contract() -> None:
    actions = Actions(
        apply=(labelled(child_raw("Service")), labelled(child_raw("ConfigMap", "pong-plan"))),
        delete=(DeletePod(name="pong-3", uid="pod-pong-3"),),
        create=(labelled(pod_raw(0)),),
        annotate=(AnnotatePod(name="pong-1", uid="pod-pong-1", annotations={"gala.dev/plan-epoch": "4"}),),
        requests=(release("10.0.0.9"),),
        status=STATUS,
        events=(KubernetesEvent(type="Normal", reason="Created", message="2 learners"),),
        poll=True,
    )
    world = ControllerHarness(lambda run, observed: actions)
    world.see(run_raw())
    world.see(child_raw("Service"))
    world.see(pod_raw(1))
    world.see(pod_raw(3))
    assert world.reconcile() is None
    verbs = [(verb, resource) for verb, resource, _ in world.cluster.writes]
    assert verbs == [
        ("apply", "Service"),
        ("create", "ConfigMap"),
        ("delete", "Pod"),
        ("create", "Pod"),
        ("patch", "Pod"),
        ("patch", "GalaRun/status"),
        ("create", "Event"),
    ]
    assert world.workers.released == ["10.0.0.9"]
    assert world.workers.watched == {KEY: True}
    assert world.results() == {"success": 1, "error": 0}


def test_write_responses_update_the_cache_before_the_watch_does() -> None:
    seen: list[Observed] = []

    def decide(run: RunObject, observed: Observed) -> Actions:
        seen.append(observed)
        if observed.children:
            return Actions(status=STATUS)
        return Actions(
            apply=(labelled(child_raw("Service")),),
            create=tuple(labelled(pod_raw(rank)) for rank in range(2)),
            annotate=(AnnotatePod(name="pong-2", uid="pod-pong-2", annotations={"gala.dev/plan-epoch": "4"}),),
            status=STATUS,
        )

    world = ControllerHarness(decide)
    world.see(run_raw())
    world.see(pod_raw(2))
    world.reconcile()
    writes = len(world.cluster.writes)
    world.reconcile()
    assert {pod.name: pod.plan_epoch for pod in seen[1].pods} == {"pong-0": 3, "pong-1": 3, "pong-2": 4}
    assert len(world.cluster.writes) == writes


def test_the_steady_state_makes_no_request_at_all() -> None:
    world = ControllerHarness(lambda run, observed: Actions(status=STATUS, poll=True))
    world.see(run_raw(status=dict(STATUS)))
    world.see(pod_raw(0, phase="Running"))
    for _ in range(3):
        assert world.reconcile() is None
    assert world.cluster.calls == []


def test_a_restart_costs_no_request_if_nothing_has_changed() -> None:
    def decide(run: RunObject, observed: Observed) -> Actions:
        missing = [rank for rank in range(2) if rank not in {pod.rank for pod in observed.pods}]
        return Actions(
            apply=() if observed.children else (labelled(child_raw("Service")),),
            create=tuple(labelled(pod_raw(rank)) for rank in missing),
            status=STATUS,
        )

    first = ControllerHarness(decide)
    first.see(run_raw())
    first.reconcile()
    second = ControllerHarness(decide)
    second.cluster = first.cluster
    for raw in first.cluster.objects.values():
        if raw["kind"] in ("GalaRun", "Pod", "Service"):
            second.cache.put(raw["kind"], raw)
    calls = len(first.cluster.calls)
    second.controller._cluster = first.cluster
    second.reconcile()
    assert len(first.cluster.calls) == calls


def test_an_existing_pod_counts_as_created() -> None:
    world = ControllerHarness(lambda run, observed: Actions(create=(labelled(pod_raw(0)),), status=STATUS))
    world.see(run_raw())
    world.cluster.put(pod_raw(0, phase="Running"))
    world.reconcile()
    assert [pod.phase for pod in world.cache.pods(KEY)] == ["Running"]


@pytest.mark.parametrize("kind", ["Pod", "Service"])
def test_an_unrelated_object_is_left_alone_and_reported(kind: str) -> None:
    manifest = labelled(pod_raw(0) if kind == "Pod" else child_raw("Service"))
    world = ControllerHarness(
        lambda run, observed: Actions(create=(manifest,)) if kind == "Pod" else Actions(apply=(manifest,))
    )
    world.see(run_raw())
    theirs = {"kind": kind, "metadata": {"name": manifest["metadata"]["name"], "namespace": "lab"}, "theirs": True}
    world.cluster.put(theirs)
    with pytest.raises(NameTakenError, match="does not belong to this run"):
        world.reconcile()
    assert world.cluster.objects[kind, "lab", manifest["metadata"]["name"]]["theirs"]
    assert any(raw.get("reason") == "NameTaken" for raw in world.cluster.objects.values())


def test_children_of_a_deleted_run_are_left_to_the_garbage_collector() -> None:
    world = ControllerHarness(lambda run, observed: pytest.fail("nothing is to be decided"))
    world.see(pod_raw(0))
    assert world.reconcile() is None
    assert world.cluster.calls == []
    assert world.workers.watched == {KEY: False}


def test_a_run_kept_by_a_finalizer_has_its_pods_deleted_and_is_not_polled() -> None:
    world = ControllerHarness(lambda run, observed: decide(run, observed, NOW, OperatorSettings()))
    raw = run_raw(status={"state": "Running", "learners": 2})
    raw["metadata"] |= {"deletionTimestamp": "2026-11-22T18:00:00Z", "finalizers": ["backup.example/done"]}
    world.see(raw)
    world.see(pod_raw(0, phase="Running"))
    assert world.reconcile() is None
    assert world.cluster.writes == [("delete", "Pod", "pong-0"), ("patch", "GalaRun/status", "pong")]
    assert world.cluster.objects["GalaRun", "lab", "pong"]["metadata"]["finalizers"] == ["backup.example/done"]
    assert world.workers.watched == {KEY: False}
    world.reconcile()
    assert len(world.cluster.writes) == 2


def test_an_expired_run_is_deleted_unless_it_has_changed_meanwhile() -> None:
    """Its model and volumes would be deleted too, although its TTL may just have been raised."""
    world = ControllerHarness(lambda run, observed: Actions(delete_run=True, status=STATUS))
    world.see(run_raw())
    world.cluster.put(run_raw(spec={"runPolicy": {"ttlSecondsAfterFinished": None}}))
    assert world.reconcile() == CONFLICT_REQUEUE_SECONDS, "should the change's own event be lost"
    assert ("GalaRun", "lab", "pong") in world.cluster.objects
    world.see(world.cluster.objects["GalaRun", "lab", "pong"])
    world.reconcile()
    assert ("GalaRun", "lab", "pong") not in world.cluster.objects
    assert world.cluster.writes == [("delete", "GalaRun", "pong")] * 2


@pytest.mark.parametrize(("delay", "expected"), [(90.0, 90.0), (0.0, 0.05), (-5.0, 0.05)])
def test_the_requeue_time_is_returned_to_the_queue(delay: float, expected: float) -> None:
    world = ControllerHarness(lambda run, observed: Actions(status=STATUS, requeue_at=NOW + timedelta(seconds=delay)))
    world.see(run_raw())
    assert world.reconcile() == pytest.approx(expected)


def test_a_pod_of_another_uid_is_not_deleted() -> None:
    world = ControllerHarness(lambda run, observed: Actions(delete=(DeletePod(name="pong-0", uid="an-earlier-one"),)))
    world.see(run_raw())
    world.see(pod_raw(0))
    world.reconcile()
    assert ("Pod", "lab", "pong-0") in world.cluster.objects
    assert len(world.cache.pods(KEY)) == 1
