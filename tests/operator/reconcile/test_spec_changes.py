"""Spec changes and operator upgrades: scaling, suspension, resumption and refused changes."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest

from action_names import deleted, made
from api_objects import EPHEMERAL
from gala import names
from gala_operator.actions import Actions


def applied(actions: Actions) -> list[str]:
    return [f"{manifest['kind']}/{manifest['metadata']['name']}" for manifest in actions.apply]


def event_reasons(actions: Actions) -> list[str]:
    return [event.reason for event in actions.events]


def test_scaling_up_applies_a_new_plan_creates_pods_and_annotates_the_others(scene: Any) -> None:
    run = scene().start()
    run.edit(learners=4)
    actions = run.step()
    assert applied(actions) == ["ConfigMap/pong-plan", "PersistentVolumeClaim/pong-3"]
    assert made(actions) == ["pong-3"]
    assert deleted(actions) == []
    assert [(note.name, note.annotations) for note in actions.annotate] == [
        (f"pong-{rank}", {names.ANNOTATION_PLAN_EPOCH: "1"}) for rank in range(3)
    ]
    assert (run.status["epoch"], run.status["ready"], event_reasons(actions)) == (1, "3/4", ["RingDegraded", "Scaled"])


def test_scaling_down_applies_the_new_plan_and_deletes_only_the_ranks_that_left(scene: Any) -> None:
    run = scene().start()
    run.edit(learners=2)
    actions = run.step()
    assert (applied(actions), deleted(actions)) == (["ConfigMap/pong-plan"], ["pong-2"])
    assert (run.status["state"], run.status["ready"]) == ("Running", "2/2")
    assert len(run.status["learnerStatuses"]) == 2


def test_the_ring_is_formed_again_once_the_learners_know_the_new_plan(scene: Any) -> None:
    run = scene().start()
    run.edit(learners=2)
    run.step()
    assert (run.condition("RingFormed")["status"], run.condition("RingFormed")["reason"]) == ("False", "Reforming")
    del run.pods["pong-2"]
    for rank in (0, 1):
        run.pod(rank, plan_epoch=1)
        run.answer(rank, epoch=1)
    run.step(after=10)
    assert run.condition("RingFormed")["status"] == "True"


def test_returning_to_an_earlier_size_is_a_new_epoch(scene: Any) -> None:
    run = scene().start()
    for learners, epoch in ((4, 1), (3, 2)):
        run.edit(learners=learners)
        run.step()
        assert run.status["epoch"] == epoch


@pytest.mark.parametrize(
    "spec",
    [
        pytest.param({"runPolicy": {"backoffLimit": 9}}, id="runPolicy"),
        pytest.param({"worker": {"image": "other:2"}}, id="image"),
    ],
)
def test_a_change_outside_the_plan_keeps_the_epoch_and_the_pods(scene: Any, spec: dict[str, Any]) -> None:
    run = scene().start()
    run.edit(**spec)
    actions = run.step()
    assert (made(actions), deleted(actions), actions.annotate) == ([], [], ())
    assert run.status["epoch"] == 0


def test_another_operator_touches_no_pod_and_makes_no_new_epoch(scene: Any) -> None:
    run = scene().start()
    run.settings = dataclasses.replace(run.settings, worker_image="worker:2", monitoring_namespace="monitoring")
    run.progress.clear()
    actions = run.step(after=60)
    assert (made(actions), deleted(actions), actions.annotate) == ([], [], ())
    assert applied(actions) == ["NetworkPolicy/pong"]
    assert (run.status["epoch"], run.status["state"]) == (0, "Running")


def test_suspending_deletes_all_pods_and_is_done_when_they_are_gone(scene: Any) -> None:
    run = scene(checkpoint=EPHEMERAL).start()
    run.edit(runPolicy={"suspend": True})
    actions = run.step()
    assert deleted(actions) == ["pong-0", "pong-1", "pong-2"]
    assert (run.status["state"], run.condition("Suspended")["status"]) == ("Running", "False")
    for rank in range(3):
        run.pod(rank, deleting=True, ready=False)
    assert deleted(run.step()) == []
    run.pods.clear()
    actions = run.step()
    assert (run.status["state"], run.condition("Suspended")["status"]) == ("Suspended", "True")
    assert "startTime" not in run.status
    assert "start over" in run.status["message"]
    assert [(event.type, event.reason) for event in actions.events] == [("Warning", "Suspended")]
    assert run.decide(after=3600) == Actions(status=run.status)


def test_a_volume_added_after_suspension_does_not_restore_checkpoints(scene: Any) -> None:
    run = scene(checkpoint=EPHEMERAL).start()
    run.edit(runPolicy={"suspend": True})
    run.step()
    assert "start over" in run.status["message"]
    run.pods.clear()
    run.edit(checkpoint={"volume": {"size": "1Gi"}})
    for _ in range(2):
        run.step()
        assert (run.status["state"], "start over" in run.status["message"]) == ("Suspended", True)


def test_a_volume_that_is_taken_away_and_put_back_has_kept_what_is_on_it(scene: Any) -> None:
    volume = {"volume": {"size": "1Gi"}}
    run = scene(checkpoint=volume).start()
    run.edit(runPolicy={"suspend": True})
    run.step()
    run.pods.clear()
    run.step()
    assert run.status["message"] == "The run is suspended."
    run.edit(checkpoint=EPHEMERAL)
    run.step()
    assert run.step().delete_claims == ()
    run.edit(checkpoint=volume)
    run.step()
    assert run.status["message"] == "The run is suspended."


def test_one_checkpoint_on_a_volume_is_enough_to_resume(scene: Any) -> None:
    run = scene(checkpoint={"volume": {"size": "1Gi"}}).start()
    run.pod(1, temporary_output=True)
    run.edit(runPolicy={"suspend": True})
    run.step()
    del run.pods["pong-0"], run.pods["pong-2"]
    run.step()
    run.pods.clear()
    run.step()
    assert run.status["message"] == "The run is suspended."


def test_a_run_created_suspended_loses_nothing(scene: Any) -> None:
    run = scene(runPolicy={"suspend": True})
    for _ in range(2):
        actions = run.step()
        assert (run.status["state"], run.status["message"]) == ("Suspended", "The run is suspended.")
        assert not [event for event in actions.events if event.type == "Warning"]


def test_resuming_starts_the_clock_and_the_failures_afresh(scene: Any) -> None:
    run = scene(runPolicy={"suspend": True}, checkpoint={"volume": {"claimName": "shared"}})
    run.step()
    assert (run.status["state"], run.status["message"]) == ("Suspended", "The run is suspended.")
    run.edit(runPolicy={"suspend": False})
    actions = run.step(after=100)
    assert made(actions) == ["pong-0", "pong-1", "pong-2"]
    assert (run.status["state"], run.status["startTime"]) == ("Pending", "2026-11-22T18:01:40Z")
    assert (run.condition("Suspended")["status"], run.condition("Suspended")["reason"]) == ("False", "Resumed")
    assert "Resumed" in event_reasons(actions)


def test_an_invalid_spec_lists_all_problems_and_leaves_pods_running(scene: Any) -> None:
    run = scene().start()
    run.edit(learners=0, totalSteps=-1)
    actions = run.step()
    assert (made(actions), deleted(actions), applied(actions)) == ([], [], [])
    accepted = run.condition("Accepted")
    assert (accepted["status"], accepted["reason"], accepted["observedGeneration"]) == ("False", "InvalidSpec", 2)
    assert "spec.learners" in accepted["message"]
    assert "spec.totalSteps" in accepted["message"]
    assert run.status["message"].endswith(" (and 1 more)")
    assert (run.status["state"], event_reasons(actions)) == ("Running", ["InvalidSpec"])
    assert run.decide(after=60) == Actions(status=run.status, poll=True)
    run.edit(learners=3, totalSteps=10_000)
    run.step()
    assert run.condition("Accepted")["status"] == "True"


def test_defaulted_fields_of_a_newer_crd_change_nothing(scene: Any) -> None:
    run = scene(algorithm="IMPALA").start()
    run.edit(orchestra={"size": 3}, hyperparameters={"foresight": 0.5})
    actions = run.step()
    assert (made(actions), deleted(actions), applied(actions)) == ([], [], [])
    assert (run.condition("Accepted")["status"], run.status["state"]) == ("True", "Running")


def test_a_run_that_never_was_valid_is_pending(scene: Any) -> None:
    run = scene(learners="many")
    actions = run.step()
    assert (run.status["state"], actions.create, actions.apply) == ("Pending", (), ())
    assert run.decide() == Actions(status=run.status)


def test_fewer_learners_than_min_learners_are_refused(scene: Any) -> None:
    run = scene(runPolicy={"minLearners": 2}).start()
    run.edit(learners=1)
    run.step()
    assert run.condition("Accepted")["reason"] == "InvalidSpec"
    assert "spec.runPolicy.minLearners" in run.status["message"]


@pytest.mark.parametrize("change", [{"hyperparameters": {"rolloutLength": 7}}, {"precision": "float32"}], ids=str)
def test_common_fields_may_change_only_while_no_learner_exists(scene: Any, change: dict[str, Any]) -> None:
    run = scene(algorithm="IMPALA").start()
    run.edit(**change)
    actions = run.step()
    assert (run.condition("Accepted")["reason"], actions.apply) == ("ImmutableFieldChanged", ())
    assert "runPolicy.suspend" in run.status["message"]
    assert run.status["state"] == "Running"
    run.edit(runPolicy={"suspend": True})
    assert len(run.step().delete) == 3
    run.pods.clear()
    run.step()
    run.edit(runPolicy={"suspend": False})
    assert run.step().apply, "the plan with what is new in it"
    assert run.condition("Accepted")["status"] == "True"
    for rank in range(3):
        run.pod(rank)
    run.edit(hyperparameters={"rolloutLength": 9}, precision="auto")
    run.step()
    assert run.condition("Accepted")["reason"] == "ImmutableFieldChanged"


def test_a_learner_lost_during_a_refused_change_is_reported(scene: Any) -> None:
    run = scene(algorithm="IMPALA").start()
    run.edit(precision="float32")
    run.pod(2, ready=False)
    run.step()
    assert (run.status["state"], run.status["ready"]) == ("Degraded", "2/3")
    assert run.condition("PodsReady")["status"] == "False"
    assert "2 of 3 learners are ready" in run.condition("PodsReady")["message"]
    run.pod(2, ready=True)
    run.step()
    assert (run.status["state"], run.condition("PodsReady")["status"]) == ("Running", "True")


def test_gossip_learners_may_have_their_hyperparameters_changed(scene: Any) -> None:
    run = scene().start()
    run.edit(hyperparameters={"learningRate": 0.5})
    run.step()
    assert run.condition("Accepted")["status"] == "True"


OWN = {"id": "mine:Own"}


@pytest.mark.parametrize(
    ("fields", "change"),
    [({"seed": 1}, {"seed": 7}), ({"algorithm": "GALA", "trainer": OWN}, {"trainer": {**OWN, "kwargs": {"size": 2}}})],
    ids=["seed", "trainer"],
)
def test_a_change_of_an_immutable_field_is_refused_where_the_server_let_it_through(
    scene: Any, fields: dict[str, Any], change: dict[str, Any]
) -> None:
    run = scene(**fields).start()
    run.edit(**change)
    actions = run.step()
    assert (run.condition("Accepted")["reason"], actions.apply) == ("ImmutableFieldChanged", ())
    assert run.status["state"] == "Running"
    run.edit(**fields)
    run.step()
    assert run.condition("Accepted")["status"] == "True"
