"""The decision reads the status's fields, never the wording of its messages, and survives a damaged status."""

import copy
import dataclasses

import pytest

from action_names import made
from api_objects import EPHEMERAL
from gala.crd.status_schema import LearnerStatus, RunStatus
from gala_operator.reconcile.status.status import with_problem

MINIMUM = 'pods "pong-results" is forbidden: minimum cpu usage per Container is 100m, but request is 50m'
REQUESTS = {"cpu": "4", "memory": "8Gi"}
VOLUME = {"volume": {"size": "1Gi"}}


def record(run, status):
    run.run = dataclasses.replace(run.run, status=status)


def refuse(run, message=MINIMUM):
    record(run, with_problem(run.status, "Refused", message, generation=run.run.generation, now=run.now))


def reword(run):
    conditions = [{**condition, "message": "Other words."} for condition in run.status["conditions"]]
    record(run, {**run.status, "message": "Other words.", "conditions": conditions})


def forget(run, *keys):
    record(run, {key: value for key, value in run.status.items() if key not in keys})


def requests(actions):
    (pod,) = actions.create
    return pod["spec"]["containers"][0]["resources"]["requests"]


def refused_results_pod(scene):
    run = scene(learners=1, worker={"resources": {"requests": REQUESTS}}).start()
    run.answer(0, state="finished")
    assert requests(run.step()) != REQUESTS
    refuse(run)
    return run


def test_the_results_pod_keeps_its_size_whatever_the_messages_say(scene):
    run = refused_results_pod(scene)
    for refusal in ("exceeded quota: pods", "denied by a policy"):
        reword(run)
        assert requests(run.step(after=5)) == REQUESTS
        refuse(run, refusal)
    run.pod(None)
    run.step()
    assert not {"results", "refusal"} & run.status.keys()


def test_a_refusal_that_an_older_operator_reported_costs_one_more_attempt(scene):
    run = refused_results_pod(scene)
    forget(run, "refusal", "results")
    assert made(run.step(after=5)) == ["pong-results"]
    refuse(run)
    assert requests(run.step(after=5)) == REQUESTS


@pytest.mark.parametrize("change", ["none", "invalid", "suspended", "ended", "deleted"])
def test_every_reconcile_clears_the_refusal(scene, change):
    run = scene().start()
    if change == "ended":
        run.end()
    refuse(run)
    run.edit(**{"invalid": {"learners": -1}, "suspended": {"runPolicy": {"suspend": True}}}.get(change, {}))
    run.run = dataclasses.replace(run.run, deleting=change == "deleted")
    assert "refusal" not in run.step().status


@pytest.mark.parametrize("change", [reword, lambda run: forget(run, "suspensionLoss")], ids=["reworded", "older"])
def test_checkpoints_that_went_with_the_pods_stay_lost(scene, change):
    run = scene(checkpoint=EPHEMERAL).start()
    run.edit(runPolicy={"suspend": True})
    run.step()
    run.edit(checkpoint=VOLUME)
    run.pods.clear()
    change(run)
    assert [(event.type, event.reason) for event in run.step().events] == [("Warning", "Suspended")]
    assert run.status["suspensionLoss"] == "CheckpointsDeleted"
    run.edit(runPolicy={"suspend": False})
    assert "suspensionLoss" not in run.step().status


def disrupt(run, rank):
    """Evict a learner, and leave its successor pending."""
    run.evict(rank, removed=True)
    run.step(after=1)
    run.pod(rank, uid=f"successor-{rank}", phase="Pending", ready=False)
    reword(run)
    run.step(after=1)


def test_a_disruption_is_reported_until_the_last_successor_is_ready(scene):
    run = scene().start()
    disrupt(run, 0)
    run.pod(0, phase="Running", ready=True)
    run.step(after=1)
    disrupt(run, 1)
    disrupt(run, 2)
    run.pod(0, ready=False)  # its disruption is over
    for rank in (2, 1):
        run.step(after=1)
        assert run.condition("PodsReady")["message"].startswith(f"pong-{rank}: the cluster ended it")
        run.pod(rank, phase="Running", ready=True)
    run.step(after=1)
    assert run.condition("PodsReady")["reason"] == "Waiting"


def test_a_status_is_written_back_as_it_was_read_with_unknown_fields(scene):
    status = copy.deepcopy(dict(scene().start().end().status))
    for part in (status, status["finalModel"], status["conditions"][0], status["learnerStatuses"][0]):
        part["ofANewerOperator"] = {"a": [1]}
    assert RunStatus.read(status).to_json() == status


def test_only_the_malformed_parts_of_a_status_are_dropped():
    status = {
        "state": "Running",
        "epoch": True,
        "steps": -1,
        "meanReturn": float("nan"),
        "startTime": "0001-01-01T00:00:00+01:00",
        "completionTime": "2026-11-22T19:00:00.5+01:00",
        "results": [],
        "learnerStatuses": [7, {"rank": 1, "failures": "2", "lastFailure": {"podUID": "a", "time": 3}}],
    }
    assert RunStatus.read(status).to_json() == {
        "state": "Running",
        "completionTime": "2026-11-22T18:00:00Z",
        "learnerStatuses": [{"rank": 1, "lastFailure": {"podUID": "a"}}],
    }


def test_merging_changes_only_the_given_fields():
    merged = LearnerStatus(rank=1, state="training", pod="pong-0") | LearnerStatus(ready=False, pod=None)
    assert merged.to_json() == {"rank": 1, "state": "training", "ready": False}


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_field_of_the_wrong_type_counts_as_absent(scene, has_ended):
    run = scene().start().end() if has_ended else scene().start()
    status = run.status
    for key in status:
        record(run, {**status, key: "yes" if status[key] is True else True})
        damaged = run.decide()
        forget(run, key)
        assert damaged == run.decide(), key
