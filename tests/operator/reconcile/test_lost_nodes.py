"""Pods on lost nodes: when they are replaced, and when they are kept."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest

from action_names import deleted, forced, made, variables
from api_objects import NO_CLAIMS
from gala import names
from gala.formats.worker_status import StorageStatus
from gala_operator.actions import Actions
from simulated_cluster import STATUS, check

STORAGE = {"storage": {"uri": "s3://runs"}}
VOLUME = {"checkpoint": {"volume": {"size": "1Gi"}}}


def budget(actions: Actions) -> list[int]:
    return [each["spec"]["maxUnavailable"] for each in actions.apply if each["kind"] == "PodDisruptionBudget"]


@pytest.mark.parametrize("algorithm", ["GALA-A2C", "A2C"])
def test_a_learner_is_replaced_a_minute_after_its_node_is_lost_and_nothing_is_counted(
    scene: Any, algorithm: str
) -> None:
    run = scene(algorithm=algorithm, runPolicy={"backoffLimit": 0}).start().place("a", "b", "c")
    run.lose("a")
    actions = run.step()
    assert (run.status["state"], run.entry(0)["state"]) == ("Degraded", "lost")
    assert run.condition("PodsReady")["reason"] == "NodeLost"
    assert all(part in run.status["message"] for part in ("pong-0", "node a", "2026-11-22T18:01:20Z"))
    assert "NodeLost" in [event.reason for event in actions.events]
    check(dict(run.status), STATUS)
    assert (deleted(actions := run.step(after=59)), actions.requeue_at) == ([], run.at(80))
    actions = run.step(after=1)
    assert (forced(actions), made(actions), budget(actions)) == (["pong-0"], [], [])

    del run.pods["pong-0"]
    actions = run.step()
    assert made(actions) == ["pong-0"]
    assert [event.reason for event in actions.events] == ["LearnerDisrupted"]
    assert run.condition("PodsReady")["reason"] == "Disrupted"
    assert (run.entry(0)["failures"], run.entry(0)["lastDisruption"]["reason"]) == (0, "NodeLost")
    run.pod(0, uid="successor", node="b")
    run.step()
    assert (run.status["state"], "lostPods" in run.status) == ("Running", False)


def test_a_node_that_returns_in_time_costs_nothing(scene: Any) -> None:
    run = scene().start().place("a", "b", "c")
    run.lose("b")
    run.step()
    run.pod(1, ready=True, marked_time=None)
    assert deleted(run.step(after=59)) + deleted(run.step(after=1000)) == []
    assert (run.status["state"], "lostPods" in run.status, "lastDisruption" in run.entry(1)) == (
        "Running",
        False,
        False,
    )


def test_the_loss_is_recorded_before_the_pod_is_deleted(scene: Any) -> None:
    run = scene().start().place("a", "b", "c")
    run.lose("b")
    actions = run.step(after=500)
    assert (deleted(actions), actions.requeue_at) == ([], run.at(run.seconds + 1))
    assert forced(run.step(after=1)) == ["pong-1"]


@pytest.mark.parametrize(("seconds", "expected"), [(5, ["pong-1"]), (600, []), (0, [])])
def test_the_time_can_be_changed_or_switched_off(scene: Any, seconds: int, expected: list[str]) -> None:
    run = scene(runPolicy={"lostNodeSeconds": seconds}).start().place("a", "b", "c")
    run.lose("b")
    run.step()
    assert forced(run.step(after=5)) == forced(run.step(after=500)) == expected
    assert ("kubectl delete pod pong-1 --namespace default --force" in run.status["message"]) == (seconds == 0)


def test_a_learner_that_answers_or_has_not_been_asked_is_kept_until_it_is_evicted(scene: Any) -> None:
    run = scene().start().place("a", "b", "c")
    run.lose("b", silent=False)
    run.step()
    assert deleted(run.step(after=200)) == []
    assert "answers the operator" in run.status["message"]
    run.pod(1, deleting=True, deletion_deadline=run.at(run.seconds + 60))
    assert forced(run.step()) == ["pong-1"]


def test_a_starting_pod_goes_with_the_others_on_its_node_unless_it_came_later(scene: Any) -> None:
    run = scene(learners=5).start().place("a", "b", "b", "c", "b")
    for rank in (2, 3, 4):
        run.pod(rank, phase="Pending", ready=False)
    run.lose("b")
    run.pod(4, scheduled=run.at(run.seconds + 10))
    run.step()
    assert forced(run.step(after=60)) == ["pong-1", "pong-2"]


def test_a_pod_whose_deletion_is_not_confirmed_is_forced_once(scene: Any) -> None:
    run = scene().start().place("a", "b", "c")
    run.pod(1, phase="Pending", ready=False, deleting=True, deletion_deadline=run.at(50), finalizers=("a.b/c",))
    assert deleted(run.step(after=89)) + deleted(run.step(after=1)) == []
    assert forced(run.step(after=1)) == ["pong-1"]
    run.pod(1, is_forced=True)
    assert deleted(run.step(after=1)) == []
    assert run.condition("PodsReady")["reason"] == "HeldByFinalizer"


def test_when_all_nodes_look_lost_only_evicted_pods_are_replaced(scene: Any) -> None:
    run = scene(**STORAGE).start().place("a", "b", "c")
    run.lose("a", "b", "c")
    run.step()
    assert deleted(run.step(after=3600)) == []
    assert "may be an outage" in run.status["message"]
    run.pod(2, deleting=True, deletion_deadline=run.at(run.seconds + 60))
    assert forced(run.step()) == ["pong-2"]


@pytest.mark.parametrize(
    ("spec", "nodes", "expected"),
    [
        ({"learners": 1, **NO_CLAIMS}, "a", []),
        (NO_CLAIMS, "aaa", []),
        ({"algorithm": "A3C", **NO_CLAIMS}, "aab", ["pong-1"]),
        ({"algorithm": "A3C", **STORAGE}, "aab", ["pong-0", "pong-1"]),
        ({"learners": 1}, "a", ["pong-0"]),
        (STORAGE, "aaa", ["pong-0", "pong-1", "pong-2"]),
    ],
)
def test_the_only_copy_is_kept_and_the_status_names_the_command(
    scene: Any, spec: dict[str, Any], nodes: str, expected: list[str]
) -> None:
    run = scene(**spec).start().place(*nodes)
    run.lose("a")
    run.step()
    assert forced(run.step(after=60)) == expected
    run.pod(0, deleting=True, deletion_deadline=run.at(run.seconds))
    assert forced(run.step(after=3600)) == expected
    command = "kubectl delete pod pong-0 --namespace default --force"
    assert (command in run.status["message"]) == ("pong-0" not in expected)


def test_a_storage_that_was_unavailable_and_a_learner_that_started_over_are_no_copies(scene: Any) -> None:
    run = scene(learners=2, **STORAGE).start().place("a", "b")
    run.answer(0, global_steps=9000, storage=StorageStatus(healthy=False, message="timed out"))
    run.step(after=10)
    run.lose("a")
    run.step()
    run.progress.clear()  # the operator restarts
    run.answer(1, global_steps=100)
    assert deleted(run.step(after=60)) + deleted(run.step(after=60)) == []
    run.answer(1, global_steps=9000)
    assert forced(run.step()) == ["pong-0"]


def test_a_shared_pod_is_replaced_as_a_whole(scene: Any) -> None:
    run = scene(learners=4, worker={"learnersPerPod": 2}).start().place("a", "b")
    run.lose("b")
    run.step()
    assert [run.entry(rank)["state"] for rank in range(4)] == ["training", "training", "lost", "lost"]
    assert forced(run.step(after=60)) == ["pong-2"]
    del run.pods["pong-2"]
    assert made(run.step()) == ["pong-2"]
    assert [(run.entry(rank)["failures"], run.entry(rank)["lastDisruption"]["reason"]) for rank in (2, 3)] == [
        (0, "NodeLost")
    ] * 2


def test_a_learner_that_stays_lost_does_not_use_up_the_disruption_budget(scene: Any) -> None:
    run = scene(runPolicy={"lostNodeSeconds": 0}).start().place("a", "b", "c")
    run.lose("b")
    assert (budget(run.step()), budget(run.step(after=60))) == ([], [2])
    del run.pods["pong-1"]
    run.pod(1, uid="successor", phase="Pending", ready=False, scheduling_problem="Insufficient cpu")
    assert budget(run.step()) == []
    run.pod(1, node="a", scheduling_problem=None)
    assert budget(run.step()) == [1]


@pytest.mark.parametrize("rank", [1, None])
def test_a_successor_has_a_higher_incarnation_even_if_the_clock_went_back(scene: Any, rank: int | None) -> None:
    run = scene().start()
    run = run.finish().place(*"abcd") if rank is None else run.place(*"abc")
    ahead = int(run.at(86_400).timestamp() * 1000)
    pod = run.pod(rank, incarnation=ahead)
    run.lose(pod.node)
    run.step()
    assert forced(run.step(after=60)) == [pod.name]
    del run.pods[pod.name]
    (successor,) = run.step().create
    assert int(variables(successor)[names.ENV_INCARNATION]) > ahead
    assert run.status.get("results", {}).get("failures", 0) == 0


def test_the_end_does_not_wait_for_a_lost_rank(scene: Any) -> None:
    run = scene(**VOLUME).start().place("a", "b", "c")
    run.lose("c")
    run.step()
    del run.pods["pong-2"]
    run.pod(2, uid="successor", phase="Pending", ready=False, scheduling_problem="Insufficient cpu")
    for rank in (0, 1):
        run.answer(rank, state="finished")
    (results,) = run.step().create
    assert (results["metadata"]["name"], variables(results)[names.ENV_LOST_RANKS]) == ("pong-results", "2")


def test_a_stored_run_that_loses_all_its_pods_while_it_finishes_starts_its_learners_again(scene: Any) -> None:
    run = scene(**STORAGE).start().finish().place("a", "a", "a", "a")
    run.lose("a")
    run.step()
    assert "NodeLost: pong-results" in run.status["message"]
    assert sorted(forced(run.step(after=60))) == sorted(run.pods)
    run.pods.clear()
    assert made(run.step()) == ["pong-0", "pong-1", "pong-2"]


@pytest.mark.parametrize("spec", [NO_CLAIMS, {}])
def test_after_the_end_the_results_pod_is_replaced_if_its_model_is_on_a_claim(scene: Any, spec: dict[str, Any]) -> None:
    run = scene(**spec).start().end().place("a", "b", "c", "d")
    for rank in range(3):
        run.pod(rank, phase="Succeeded", ready=False, exit_code=0)
    run.lose("d", silent=False)
    run.step()
    assert (run.condition("ModelAvailable")["reason"], "NodeLost" in run.status["message"]) == ("Restoring", True)
    assert forced(run.step(after=60)) == (["pong-results"] if not spec else [])


@pytest.mark.parametrize("how", ["suspended", "scaled down", "deleted", "created again"])
def test_a_lost_pod_does_not_hold_up_what_the_user_asked_for(scene: Any, how: str) -> None:
    run = scene().start().place("a", "b", "c")
    run.lose("c")
    run.pod(2, deleting=True, deletion_deadline=run.at(80))
    if how == "suspended":
        run.edit(runPolicy={"suspend": True})
    elif how == "scaled down":
        run.edit(learners=2)
    else:
        changes = {"deleting": True} if how == "deleted" else {"uid": "run-2", "status": {}}
        run.run = dataclasses.replace(run.run, **changes)
    actions = run.step()
    assert (forced(actions), actions.requeue_at <= run.at(80)) == ([], True)
    assert forced(run.step(after=60)) == ["pong-2"]


@pytest.mark.parametrize(("state", "expected"), [("collecting", ["pong-results"]), ("evaluating", [])])
def test_a_results_pod_with_nobody_to_collect_from_makes_way_for_the_learner(
    scene: Any, state: str, expected: list[str]
) -> None:
    run = scene(learners=1, **VOLUME).start().finish().place("a", "b")
    run.answer_results(state)
    run.lose("a")
    run.step()
    assert deleted(run.step(after=60)) == ["pong-0"]
    del run.pods["pong-0"]
    assert deleted(run.step()) == expected
    if expected:
        del run.pods["pong-results"]
        assert made(run.step()) == ["pong-0"]
