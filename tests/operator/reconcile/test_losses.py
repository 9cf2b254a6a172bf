"""Complaints, notices and rollbacks, from a worker's response to the conditions, Events and `gala status`."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from api_objects import EPHEMERAL
from gala.formats.complaints import write_complaints
from gala.formats.notices import Notice
from gala.formats.worker_status import Start
from gala.remote.view import RunView, format_details
from gala_operator.kube.parse import parse_child
from gala_operator.poller import parse_learner_progress
from simulated_cluster import STATUS, check

VOLUME = {"volume": {"size": "1Gi"}}
FULL = Notice("CheckpointFailed", "cannot write the checkpoint: No space left on device")


def answer(run: Any, rank: int, steps: int, start: Start | None = None, **fields: Any) -> None:
    """Answer as the process of the rank's present pod."""
    incarnation = int(run.pod_of(rank).created.timestamp() * 1000)
    fields["in_peers"] = tuple(other for other in range(run.status["learners"]) if other != rank)
    run.answer(rank, global_steps=steps, incarnation=incarnation, start=start or Start("none", 0), **fields)


def trained(scene: Any, steps: int = 5326, **spec: Any) -> Any:
    run = scene(**{"learners": 2, **spec}).start()
    for rank in run.progress:
        answer(run, rank, steps)
    run.step(after=600)
    assert run.status["steps"] == steps
    return run


def replace_pod(run: Any, rank: int, **fields: Any) -> None:
    run.pods.pop(f"pong-{rank}", None)
    run.pod(rank, uid=f"{rank} of {run.seconds}", **fields)


def step(run: Any, after: float = 30) -> dict[str, Any]:
    """Reconcile, and return the Events by reason. A second reconcile must post none and change nothing."""
    events = run.step(after).events
    check(run.status, STATUS)
    assert [event for event in run.decide().events if event in events] == []
    return {event.reason: event for event in events}


def details(run: Any) -> str:
    return format_details(RunView.from_document({**run.run.document, "status": run.status}), run.now)


def rollback(run: Any) -> tuple[int, int, str]:
    return tuple(run.status["lastRollback"][key] for key in ("fromSteps", "toSteps", "reason"))


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        (write_complaints({"A": "a", "B": "b"}), [("A", "a"), ("B", "b")]),
        (write_complaints({}), []),
        ({"complaints": [3, {"kind": "not a reason", "message": "x" * 999}, {"kind": "A"}]}, [("General", "x" * 600)]),
    ],
)
def test_complaints_are_read_from_a_response(keys: dict[str, Any], expected: list[tuple[str, str]]) -> None:
    response = {"rank": 0, "state": "training", "incarnation": 2**41, "start": Start("peer", 7).to_json(), **keys}
    progress = parse_learner_progress(response, rank=0, pod_uid="uid")
    assert (list(progress.complaints), progress.incarnation, progress.start) == (expected, 2**41, ("peer", 7))


@pytest.mark.parametrize("kind", ["CheckpointFailed", "OfALaterWorker"])
def test_a_complaint_of_any_kind_is_reported_until_every_learner_is_rid_of_it(scene: Any, kind: str) -> None:
    run = trained(scene)
    assert run.condition("LearnersHealthy") == {}
    for rank in (0, 1):
        answer(run, rank, 5400, complaints=(Notice(kind, FULL.message),))
    event, condition = step(run, after=1)[kind], run.condition("LearnersHealthy")
    assert (event.type, condition["status"], condition["reason"]) == ("Warning", "False", kind)
    for text in (event.message, condition["message"], run.status["message"], details(run).partition("warning")[2]):
        assert f"pong-0: {FULL.message} (2 learners" in text

    run.progress.clear()  # the operator restarts
    answer(run, 0, 5500)
    assert step(run) == {}
    assert run.status["complaints"][0]["ranks"] == [1]
    answer(run, 1, 5500)
    assert list(step(run)) == ["LearnersRecovered"]
    assert run.condition("LearnersHealthy")["status"] == "True"
    assert FULL.message not in str(run.status)


def test_each_notice_gets_an_event_and_the_latest_a_condition(scene: Any) -> None:
    run, first = trained(scene), Notice("General", "no episode ends")
    answer(run, 0, 5400, notices=(first,))
    assert step(run)["Notice"].message == first.message
    answer(run, 1, 5400, notices=(first, Notice("StoredModelDiffers", "it acts differently")))
    assert list(step(run)) == ["StoredModelDiffers"]
    condition = run.condition("NoticesReported")
    assert (condition["status"], condition["reason"]) == ("True", "StoredModelDiffers")


@pytest.mark.parametrize("evidence", ["complaint", "exit code", None])
def test_a_suspension_after_failed_checkpoints_says_so_and_then_how_much_was_lost(scene: Any, evidence: str) -> None:
    run = trained(scene, learners=1, checkpoint=VOLUME)
    answer(run, 0, 5326, complaints=(FULL,) if evidence == "complaint" else ())
    step(run)
    run.edit(runPolicy={"suspend": True})
    assert ("OnlyCopy" in step(run)) == (evidence == "complaint")
    assert ("write a checkpoint" in run.status["message"]) == (evidence != "complaint")
    run.pod(0, deleting=True, phase="Failed", ready=False, exit_code=1 if evidence == "exit code" else 143)
    step(run)
    run.pods.clear()
    assert step(run)["Suspended"].type == ("Warning" if evidence else "Normal")
    assert run.status.get("suspensionLoss") == (evidence and "CheckpointsFailed")

    run.edit(runPolicy={"suspend": False})
    step(run)
    replace_pod(run, 0)
    saved = 1516 if evidence else 5330
    answer(run, 0, saved + 40, Start("checkpoint", saved))
    events = step(run)
    assert run.status["steps"] == saved + 40
    assert ("TrainingRolledBack" in events) == ("lastRollback" in run.status) == bool(evidence)
    if evidence:
        assert rollback(run) == (5326, 1516, "CheckpointsFailed")
        for text in (events["TrainingRolledBack"].message, details(run)):
            assert "from 5,326 to 1,516 steps: the run was suspended" in text


def test_a_synchronous_run_whose_only_node_reboots_promises_nothing_and_reports_that_it_starts_over(scene: Any) -> None:
    run = trained(scene, 26886, algorithm="PPO", checkpoint=EPHEMERAL).place("only", "only")
    run.fail(0, termination_reason="Unknown", disrupted=True)  # the kubelet has not reported pong-1 yet
    step(run, after=1)
    assert "wait for pong-0, which starts over" in run.status["message"]
    run.fail(1, termination_reason="Unknown", disrupted=True)
    step(run, after=1)
    replace_pod(run, 0)
    replace_pod(run, 1, ready=False)
    answer(run, 0, 0, state="waiting")
    assert "TrainingRolledBack" not in step(run, after=5)
    assert "wait for pong-1, which starts over" in run.status["message"]

    run.progress.clear()  # the operator restarts
    run.pod(1, ready=True)
    for rank in (0, 1):
        answer(run, rank, 64)
    event = step(run, after=1)["TrainingRolledBack"]
    assert (rollback(run), run.status["steps"], run.status["rollbacks"]) == ((26886, 0, "NoCheckpoint"), 64, 1)
    assert all(part in event.message for part in ("26,886 to 0", "its node went down", "neither claims"))
    run.finish().answer_results()
    step(run)
    step(run)
    assert (run.status["state"], run.status["rollbacks"]) == ("Succeeded", 1)


def test_a_synchronous_learner_that_fails_alone_resumes_from_the_others(scene: Any) -> None:
    run = trained(scene, algorithm="PPO").place("only", "only")
    run.fail(0)
    step(run, after=1)
    assert "resumes from their state" in run.status["message"]
    replace_pod(run, 0, attempt=1)
    answer(run, 0, 0)
    step(run)
    assert (run.status["steps"], run.status.get("rollbacks")) == (5326, None)


def test_learners_that_are_replaced_in_turn_lose_nothing(scene: Any) -> None:
    run = trained(scene)
    for rank, steps in ((0, 6000), (1, 7000), (0, 8000)):
        replace_pod(run, rank)
        answer(run, rank, steps)  # it missed its peer at the start, and has caught up since
        step(run)
        assert (run.status["steps"], run.status.get("rollbacks")) == (steps, None)


@pytest.mark.parametrize(("newest", "expected"), [(5326, None), (5000, (5326, 5000, "OldCheckpoint"))])
def test_the_learner_with_the_newest_checkpoint_is_awaited(scene: Any, newest: int, expected: Any) -> None:
    run = trained(scene, checkpoint=VOLUME)
    replace_pod(run, 0)
    replace_pod(run, 1, phase="Pending", ready=False)
    answer(run, 0, 1600, Start("checkpoint", 1516))
    step(run)
    assert (run.status["steps"], run.status.get("rollbacks")) == (5326, None)
    run.pod(1, phase="Running", ready=True)
    answer(run, 1, 5900, Start("checkpoint", newest))  # past the old steps already
    step(run)
    assert (run.status["steps"], rollback(run) if "lastRollback" in run.status else None) == (5900, expected)


def test_the_last_response_of_a_learner_that_does_not_return_hides_no_rollback(scene: Any) -> None:
    run = trained(scene, checkpoint=VOLUME)
    replace_pod(run, 0)
    created = run.now - timedelta(minutes=1)
    replace_pod(run, 1, phase="Pending", ready=False, scheduling_problem="0/1 nodes are available", created=created)
    for steps in (1600, 1700):
        answer(run, 0, steps, Start("checkpoint", 1516))
        step(run)
        assert (run.status["steps"], run.status["rollbacks"]) == (steps, 1)


def test_a_server_that_resumes_from_its_checkpoint_is_a_rollback_whatever_its_actors_count(scene: Any) -> None:
    run = trained(scene, algorithm="IMPALA", checkpoint=VOLUME)
    run.fail(0, termination_reason="OOMKilled", exit_code=137)
    step(run, after=1)
    replace_pod(run, 0, attempt=1)
    answer(run, 0, 4100, Start("checkpoint", 4000))
    assert "OOMKilled" in step(run)["TrainingRolledBack"].message
    assert rollback(run) == (5326, 4000, "OldCheckpoint")


def test_processes_that_trained_under_an_earlier_operator_are_no_rollback(scene: Any) -> None:
    run = scene(learners=2).start()
    assert (run.status["steps"], run.entry(0).get("incarnation")) == (300, None)
    answer(run, 0, 400)
    step(run)
    assert (run.status["steps"], run.status.get("rollbacks")) == (400, None)


def test_a_successor_that_joins_another_does_not_hide_the_rollback(scene: Any) -> None:
    run = trained(scene, checkpoint=VOLUME)
    run.pods.clear()
    step(run)
    for rank in (0, 1):
        replace_pod(run, rank)
    # Both have passed the lost steps by the time they are polled.
    answer(run, 0, 6000, Start("checkpoint", 1516))
    answer(run, 1, 6000, Start("peer", 5900))
    assert "TrainingRolledBack" in step(run)
    assert rollback(run) == (5326, 1516, "OldCheckpoint")


@pytest.mark.parametrize("is_evicted", [False, True])
def test_a_rollback_after_preemptions_in_turn_names_the_last_learner_and_its_claim(
    scene: Any, is_evicted: bool
) -> None:
    run = trained(scene, 322, checkpoint=VOLUME)
    waits = {"phase": "Pending", "ready": False, "scheduling_problem": "0/2 nodes are available"}
    run.fail(1, disrupted=True, termination_reason="Preempted")
    step(run, after=1)
    replace_pod(run, 1, **waits)
    answer(run, 0, 3958)
    step(run, after=75)
    if is_evicted:
        run.fail(0, disrupted=True, termination_reason="EvictionByEvictionAPI")
        step(run, after=1)
    replace_pod(run, 0, **waits)
    step(run, after=60)
    replace_pod(run, 1)
    answer(run, 1, 354, Start("checkpoint", 322))
    message = step(run)["TrainingRolledBack"].message
    assert (rollback(run), run.status["steps"]) == ((3958, 322, "OldCheckpoint"), 354)
    assert all(part in message for part in ("pong-0, the last learner", "claim pong-0", "pong-1 resumed"))

    replace_pod(run, 0)
    answer(run, 0, 3990, Start("checkpoint", 3958))
    step(run)
    assert (run.status["steps"], run.status["rollbacks"]) == (3990, 1)


@pytest.mark.parametrize(("reason", "cause"), [("Error", "the grace period is 60 s"), ("OOMKilled", "out of memory")])
def test_a_learner_that_is_killed_during_a_suspension_does_not_blame_the_volume(scene: Any, reason, cause) -> None:
    run = trained(scene, learners=1, checkpoint=VOLUME)
    run.edit(runPolicy={"suspend": True})
    step(run)
    run.pod(0, deleting=True, phase="Failed", ready=False, exit_code=137, termination_reason=reason)
    assert cause in step(run)["CheckpointFailed"].message
    assert "a learner has not saved" in run.status["message"]


@pytest.mark.parametrize(("size", "remedy"), [("5Gi", '"storage": "5Gi"'), ("500Mi", "shrink"), ("1024Mi", None)])
def test_claims_that_keep_their_size_get_one_notice(scene: Any, size: str, remedy: str | None) -> None:
    run = trained(scene, checkpoint=VOLUME)
    for name in ("pong-0", "pong-1"):
        raw = {"metadata": {"name": name}, "spec": {"resources": {"requests": {"storage": "1Gi"}}}}
        key = f"PersistentVolumeClaim/{name}"
        run.children[key] = replace(run.children[key], size=parse_child("PersistentVolumeClaim", raw).size)
    run.edit(checkpoint={"volume": {"size": size}})
    events = step(run)
    assert len(run.status.get("notices") or ()) == bool(remedy)
    if remedy:
        assert all(part in events["Notice"].message for part in (f"volume.size: {size}", "of 1Gi keep", remedy))
