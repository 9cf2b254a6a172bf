"""Cleanup after a run has ended: its pods, its status and its TTL."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest

from action_names import deleted, released
from api_objects import EPHEMERAL
from gala_operator.actions import Actions
from gala_operator.reconcile.base.conditions import Conditions
from gala_operator.reconcile.status.status import with_problem


def test_finished_learners_are_released_before_any_cleanup(scene: Any) -> None:
    run = scene().start().end()
    actions = run.step(after=1)
    assert sorted(released(actions)) == ["10.0.0.0", "10.0.0.1", "10.0.0.2"]
    assert (actions.delete, actions.requeue_at) == ((), run.at(50))
    for rank in range(3):
        run.pod(rank, phase="Succeeded", ready=False, exit_code=0)
    actions = run.step(after=1)
    assert (released(actions), actions.delete) == ((), ())
    assert (run.status["ready"], run.status["state"], run.entry(0)["state"]) == ("0/3", "Succeeded", "finished")
    assert run.decide(after=1000) == Actions(status=run.status)


@pytest.mark.parametrize(
    ("policy", "gone"),
    [
        ("None", ["pong-1"]),
        ("Running", ["pong-1"]),
        ("All", ["pong-0", "pong-1", "pong-2", "pong-results"]),
    ],
)
def test_pods_are_cleaned_up_by_policy(scene: Any, policy: str, gone: list[str]) -> None:
    run = scene(runPolicy={"cleanPodPolicy": policy}).start().end()
    for rank in (0, 2):
        run.pod(rank, phase="Succeeded", ready=False, exit_code=0)
    assert deleted(run.step(after=29)) == []
    assert deleted(run.step(after=1)) == gone


@pytest.mark.parametrize(("policy", "gone"), [("None", []), ("Running", ["pong-0"])])
def test_a_pod_in_which_only_a_sidecar_still_runs_is_deleted(scene: Any, policy: str, gone: list[str]) -> None:
    run = scene(learners=1, runPolicy={"cleanPodPolicy": policy}).start().end()
    run.pod(0, phase="Succeeded", ready=False, exit_code=0, lingering=True)
    actions = run.step(after=1)
    assert (deleted(actions), released(actions)) == (gone, ())


@pytest.mark.parametrize("policy", ["None", "Running"])
@pytest.mark.parametrize("fields", [{"phase": "Pending", "ready": False, "ip": None}, {}], ids=["waits", "trains"])
def test_an_unfinished_learner_is_stopped_under_every_policy(scene: Any, policy: str, fields: dict[str, Any]) -> None:
    run = scene(runPolicy={"cleanPodPolicy": policy}).start().end()
    run.pod(0, phase="Succeeded", ready=False, exit_code=0)
    run.fail(2)
    run.pod(1, **fields)
    run.answer(1, state="training")
    assert deleted(run.step(after=29)) == []
    assert deleted(run.step(after=1)) == ["pong-1"]


def test_a_terminal_state_never_changes(scene: Any) -> None:
    run = scene(checkpoint=EPHEMERAL).start().end()
    run.pods.clear()
    for spec in (
        {"learners": 5},
        {"totalSteps": 10**9},
        {"runPolicy": {"suspend": True}},
        {"seed": 5},
        {"learners": 0},
    ):
        run.edit(**spec)
        actions = run.step(after=100)
        assert (actions.apply, actions.create, actions.delete) == ((), (), ())
        assert run.status["state"] == "Succeeded"
        assert run.status["observedGeneration"] == run.run.generation


def test_learners_that_exit_after_the_end_are_not_ready(scene: Any) -> None:
    run = scene().start().end()
    run.pods.clear()
    run.step(after=100)
    assert (run.status["ready"], run.condition("PodsReady")["status"]) == ("0/3", "False")
    assert run.condition("PodsReady")["reason"] == "Ended"
    assert (run.condition("RingFormed")["status"], run.condition("Succeeded")["status"]) == ("True", "True")


def test_the_learners_failure_reason_is_kept_after_the_end(scene: Any) -> None:
    run = scene(runPolicy={"minLearners": 3, "backoffLimit": 0}).start()
    run.fail(1)
    run.step()
    run.step()
    assert run.status["state"] == "Failed"
    run.pods.clear()
    run.step(after=100)
    assert run.condition("PodsReady")["reason"] == "BackoffLimitExceeded"


@pytest.mark.parametrize("reason", ["Refused", "NameTaken"])
def test_a_refusal_after_the_end_is_reported_while_it_lasts(scene: Any, reason: str) -> None:
    run = scene().start().end()
    ended = run.status
    refused = with_problem(ended, reason, "exceeded quota", generation=run.run.generation, now=run.now)
    assert refused["message"] == f"{ended['message']} {reason}: exceeded quota"
    assert refused["conditions"] == ended["conditions"]
    run.run = dataclasses.replace(run.run, status=refused)
    run.step(after=5)
    assert run.status["message"] == ended["message"]


@pytest.mark.parametrize("reason", ["Refused", "NameTaken"])
def test_a_refusal_from_before_the_end_is_cleared(scene: Any, reason: str) -> None:
    run = scene().start().end()
    table = Conditions(run.status, generation=run.run.generation, now=run.now)
    table.set("PodsReady", False, reason, "exceeded quota")
    run.run = dataclasses.replace(
        run.run, status={**run.status, "conditions": [each.to_json() for each in table.to_list()]}
    )
    run.step(after=5)
    assert run.condition("PodsReady")["reason"] == "Ended"


def test_a_run_is_deleted_when_its_ttl_expires(scene: Any) -> None:
    run = scene(runPolicy={"ttlSecondsAfterFinished": 500}).start().end()
    run.pods.clear()
    actions = run.step(after=1)
    assert (actions.delete_run, actions.requeue_at) == (False, run.at(520))
    assert run.step(after=499).delete_run


def test_an_ended_run_stays_visible_even_with_a_short_ttl(scene: Any) -> None:
    """`gala submit --wait` polls once a second, and reads the outcome from the run."""
    run = scene(runPolicy={"ttlSecondsAfterFinished": 0}).start().end()
    assert run.status["state"] == "Succeeded"
    assert not run.step().delete_run
    actions = run.step(after=9)
    assert not actions.delete_run
    assert actions.requeue_at is not None
    assert run.step(after=1).delete_run


def test_a_completion_time_in_the_future_does_not_keep_learners_running(scene: Any) -> None:
    run = scene(runPolicy={"activeDeadlineSeconds": 3000, "ttlSecondsAfterFinished": 60}).start()
    run.step(after=3600)
    assert run.status["state"] == "Failed"
    run.seconds -= 3600
    run.step(after=1)
    assert deleted(run.step(after=1)) == ["pong-0", "pong-1", "pong-2"]
    assert run.decide(after=60).delete_run
