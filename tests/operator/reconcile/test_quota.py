"""An ended run gives up its serving pod for a run that waits for quota, and never its only copy of the model."""

import dataclasses

import pytest

from action_names import deleted, made
from api_objects import EPHEMERAL
from gala.crd.status_schema import CopyFailure, ResultArchive, RunStatus
from gala_operator.reconcile.ended import quota
from simulated_cluster import STATUS, check

VOLUME = {"volume": {"size": "1Gi"}}
ARCHIVE = ResultArchive(format=2, secrets=["pong-results-0123456789-0"], sha256="cd" * 32)


def ended(scene, **spec):
    run = scene(**spec).start().end()
    for rank in range(3):
        run.pod(rank, phase="Succeeded", ready=False, exit_code=0)
    actions = run.step(after=60)
    assert (actions.copy_result, actions.delete) == (None, ())
    run.is_quota_wanted = True
    return run


def record(run, outcome):
    if isinstance(outcome, str):
        outcome = CopyFailure(reason=outcome, message="the cause", time=run.now)
    run.run = dataclasses.replace(run.run, status=quota.with_copy(run.status, outcome))
    check(dict(run.status), STATUS)


def refused(requested):
    message = f'pods "b-1" is forbidden: exceeded quota: team, requested: {requested}, used: pods=2, limited: pods=2'
    return {"state": "Pending", "message": "It waits.", "refusal": {"reason": "Refused", "message": message}}


@pytest.mark.parametrize(
    ("requested", "expected"),
    [
        ("pods=1", True),
        ("count/pods=1", True),
        ("limits.memory=1Gi,requests.cpu=1", True),
        ("hugepages-2Mi=2Mi,memory=1Gi", True),
        ("requests.nvidia.com/gpu=1", False),
        ("requests.storage=1Gi", False),
        ("configmaps=1", False),
    ],
)
def test_a_run_waits_only_for_what_a_results_pod_uses(requested, expected):
    status = refused(requested)
    released = {"state": "Pending", "gang": {"cause": status["refusal"]["message"]}}
    assert [quota.is_waiting(RunStatus.read(each)) for each in (status, released)] == [expected] * 2


@pytest.mark.parametrize("spec", [{}, {"checkpoint": EPHEMERAL}])
def test_the_pod_is_deleted_only_after_the_status_records_the_copy(scene, spec):
    run = ended(scene, **spec)
    for _ in range(2):  # the first outcome is lost with the operator
        actions = run.step(after=1)
        copy = actions.copy_result
        assert (copy.pod.name, copy.sha256, actions.delete) == ("pong-results", "ab" * 32, ())
    record(run, ARCHIVE)
    run.is_quota_wanted = False
    actions = run.step(after=1)
    assert (deleted(actions), [event.reason for event in actions.events]) == (["pong-results"], ["InSecrets"])
    del run.pods["pong-results"]
    actions = run.step(after=1)
    assert (made(actions), actions.events, "location" in run.status["finalModel"]) == ([], (), False)
    assert [run.condition("ModelAvailable")[key] for key in ("status", "reason")] == ["True", "InSecrets"]


@pytest.mark.parametrize(("reason", "retry"), [("TooLarge", None), ("Refused", 60), ("Unreadable", 5)])
def test_the_only_copy_keeps_its_pod_and_is_named_by_a_waiting_run(scene, reason, retry):
    run = ended(scene, checkpoint=EPHEMERAL)
    assert quota.with_holders(refused("pods=1"), [run.run]) == refused("pods=1")
    record(run, reason)
    actions = run.step()
    assert (actions.copy_result, actions.delete) == (None, ())
    assert actions.requeue_at == (retry and run.at(run.seconds + retry))
    message = quota.with_holders(refused("pods=1"), [run.run])["message"]
    assert all(part in message for part in ("It waits.", "pong-results", "the cause", "spec.storage"))
    assert (run.step(after=retry or 3600).copy_result is None) == (retry is None)


def test_a_model_that_cannot_be_copied_stays_on_its_claim_until_no_run_waits(scene):
    run = ended(scene, checkpoint=VOLUME)
    record(run, "Unreadable")
    assert deleted(run.step()) == []
    record(run, "TooLarge")
    assert deleted(run.step()) == ["pong-results"]
    del run.pods["pong-results"]
    actions = run.step(after=30)
    assert (made(actions), actions.requeue_at) == ([], run.at(run.seconds + 30))
    assert (run.condition("ModelAvailable")["reason"], run.status["finalModel"]["claimName"]) == (
        "Restoring",
        "pong-results",
    )
    assert quota.with_holders(refused("pods=1"), [run.run]) == refused("pods=1")
    run.is_quota_wanted = False
    assert made(run.step(after=30)) == ["pong-results"]


def test_a_results_pod_that_a_queue_manages_has_its_results_copied_at_once(scene):
    run = ended(scene)
    run.is_quota_wanted = False
    run.pod(None, is_queue_managed=True)
    assert run.step().copy_result.pod.name == "pong-results"
    record(run, ARCHIVE)
    assert deleted(run.step()) == ["pong-results"]


def test_a_copy_in_config_maps_stays_available(scene):
    run = ended(scene)
    record(run, ResultArchive(format=1, config_maps=["pong-results-0123456789-0"], omits="learnerModels"))
    run.step()
    assert [run.condition("ModelAvailable")[key] for key in ("status", "reason")] == ["True", "InConfigMaps"]
    assert run.status["finalModel"]["archive"]["omits"] == "learnerModels"


@pytest.mark.parametrize("is_managed", [False, True])
def test_a_run_that_waits_in_a_queue_wants_only_a_pod_that_a_queue_manages(scene, is_managed):
    run, waiting = ended(scene), {"state": "Pending", "queue": {"waitingTime": "2026-01-01T00:00:00Z"}}
    pod = run.pod(None, is_queue_managed=is_managed)
    assert quota.is_wanted(run.run, [pod], [dataclasses.replace(run.run, status=waiting)]) == is_managed
