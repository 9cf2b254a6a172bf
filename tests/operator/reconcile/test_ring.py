"""Algorithms with essential ranks: waiting for them, failing without them, and their final model."""

from __future__ import annotations

from typing import Any

import pytest

from action_names import made
from api_objects import EPHEMERAL

CENTRED = ("A3C", "IMPALA")
VOLUME = {"everySteps": 1000, "volume": {"size": "1Gi"}}


def connected(rank: int, ranks: set[int], algorithm: str) -> tuple[int, ...]:
    """Return a learner's in-peers, given the live ranks."""
    others = ranks - {rank}
    return tuple(sorted(others if rank == 0 or algorithm not in CENTRED else others & {0}))


def answers(run: Any, algorithm: str, ranks: set[int], **fields: Any) -> None:
    for rank in ranks:
        run.answer(rank, in_peers=connected(rank, ranks, algorithm), **fields)


def started(scene: Any, algorithm: str, **spec: Any) -> Any:
    """Return a run of three connected learners."""
    run = scene(algorithm=algorithm, **spec)
    run.step()
    for rank in range(3):
        run.pod(rank)
    answers(run, algorithm, {0, 1, 2})
    run.step(after=20)
    assert (run.status["state"], run.condition("RingFormed")["status"]) == ("Running", "True")
    return run


@pytest.mark.parametrize("algorithm", ["A2C", *CENTRED])
def test_a_run_is_degraded_while_an_essential_learner_is_absent(scene: Any, algorithm: str) -> None:
    run = started(scene, algorithm, checkpoint=VOLUME)
    run.fail(0, termination_reason="OOMKilled", exit_code=137)
    run.step()
    answers(run, algorithm, {1, 2}, state="waiting")
    actions = run.step(after=1)
    goes_on = "their state" if algorithm == "A2C" else "its last checkpoint, if it has one"
    assert (run.status["state"], run.status["ready"]) == ("Degraded", "2/3")
    assert f"the others wait for pong-0, which resumes from {goes_on}; OOMKilled: pong-0" in run.status["message"]
    progressing = run.condition("Progressing")
    assert (progressing["status"], progressing["reason"]) == ("False", "EssentialLearnerAway")
    assert progressing["message"] == f"The others wait for pong-0, which resumes from {goes_on}."
    assert run.condition("PodsReady")["reason"] == "OOMKilled"
    assert run.condition("RingFormed")["reason"] == "Reforming"
    assert run.condition("RingFormed")["message"] == "pong-1 is not connected to pong-0."
    assert [deletion.name for deletion in actions.delete] == ["pong-0"]

    del run.pods["pong-0"]
    assert made(run.step()) == ["pong-0"]
    run.pod(0, uid="next", attempt=1)
    answers(run, algorithm, {0, 1, 2})
    run.step()
    assert (run.status["state"], run.condition("Progressing")["status"]) == ("Running", "True")
    assert run.condition("RingFormed")["status"] == "True"
    assert [run.entry(rank)["failures"] for rank in range(3)] == [1, 0, 0]


@pytest.mark.parametrize("algorithm", CENTRED)
def test_without_a_volume_the_status_says_that_rank_0_starts_over(scene: Any, algorithm: str) -> None:
    run = started(scene, algorithm, checkpoint=EPHEMERAL)
    run.pod(0, deleting=True, ready=False)
    run.step()
    assert "the others wait for pong-0, which starts over when it is back" in run.status["message"]


@pytest.mark.parametrize("algorithm", [*CENTRED, "GALA-A2C", "GALA-PPO"])
def test_a_non_essential_learner_is_not_waited_for(scene: Any, algorithm: str) -> None:
    run = started(scene, algorithm)
    run.fail(2)
    run.step()
    answers(run, algorithm, {0, 1})
    run.step()
    assert (run.status["state"], run.condition("Progressing")["reason"]) == ("Degraded", "Training")
    assert "wait" not in run.status["message"]
    assert run.condition("RingFormed")["status"] == "True"


@pytest.mark.parametrize(("algorithm", "rank"), [("A2C", 0), ("A2C", 2), ("A3C", 0), ("IMPALA", 0)])
def test_an_essential_learner_that_has_used_up_its_restarts_ends_the_run(scene: Any, algorithm: str, rank: int) -> None:
    run = started(scene, algorithm, runPolicy={"backoffLimit": 0})
    run.fail(rank)
    run.step()
    failed = run.condition("Failed")
    assert (run.status["state"], failed["reason"]) == ("Failed", "EssentialLearnerFailed")
    assert failed["message"].startswith(f"pong-{rank} is left out after 1 failure; Error: ValueError: no")
    assert failed["message"].endswith("the others cannot continue without it")
    others = {f"pong-{other}" for other in range(3)} - {f"pong-{rank}"}
    assert {deletion.name for deletion in run.step().delete} == others, "they would wait for ever"


def test_an_essential_learner_that_fails_when_another_has_finished_does_not_end_the_run(scene: Any) -> None:
    run = started(scene, "A2C", runPolicy={"backoffLimit": 0})
    run.answer(0, state="finished")
    run.fail(1)
    run.step()
    assert run.status["state"] == "Running"


@pytest.mark.parametrize("algorithm", CENTRED)
def test_losing_a_non_essential_learner_does_not_end_the_run(scene: Any, algorithm: str) -> None:
    run = started(scene, algorithm, runPolicy={"backoffLimit": 0})
    run.fail(1)
    run.step()
    assert (run.status["state"], run.entry(1)["state"]) == ("Degraded", "failed")


def test_a_start_with_rank_0_last_is_not_degraded(scene: Any) -> None:
    run = scene(algorithm="IMPALA")
    run.step()
    for rank in (1, 2):
        run.pod(rank)
        run.answer(rank, in_peers=(), state="waiting")
    run.pod(0, phase="Pending", ready=False)
    run.step()
    assert (run.status["state"], run.condition("Progressing")["status"]) == ("Starting", "True")


def test_a_rank_0_that_cannot_start_is_reported_as_blocking(scene: Any) -> None:
    run = scene(algorithm="A3C")
    run.step()
    for rank in (1, 2):
        run.pod(rank)
        run.answer(rank, in_peers=(), state="waiting")
    run.pod(0, phase="Pending", ready=False, scheduling_problem="0/1 nodes are available.")
    run.step()
    assert run.status["state"] == "Degraded"
    assert "the others wait for pong-0" in run.status["message"]
    assert "Unschedulable: pong-0: 0/1 nodes are available." in run.status["message"]
    assert run.condition("RingFormed")["message"] == "pong-1 is not connected to pong-0."


@pytest.mark.parametrize("algorithm", ["GALA-A2C", "A2C", "A3C", "IMPALA"])
def test_connected_learners_form_a_ring(scene: Any, algorithm: str) -> None:
    assert started(scene, algorithm).condition("RingFormed")["reason"] == "Formed"


def test_an_a2c_ring_is_formed_only_when_fully_connected(scene: Any) -> None:
    run = started(scene, "A2C")
    run.answer(1, in_peers=(0,))
    run.step()
    assert run.condition("RingFormed")["message"] == "pong-1 is not connected to pong-2."
    assert run.condition("RingFormed")["status"] == "False"


def test_a_single_a2c_learner_needs_no_peers(scene: Any) -> None:
    run = scene(algorithm="A2C", learners=1)
    run.step()
    run.pod(0)
    run.step()
    assert (run.status["state"], run.condition("RingFormed")["status"]) == ("Running", "True")
    run.fail(0)
    run.step()
    assert run.status["state"] == "Degraded"
    assert "wait" not in run.status["message"], "no other learner exists"


@pytest.mark.parametrize("algorithm", CENTRED)
def test_the_run_finishes_when_rank_0_has_finished(scene: Any, algorithm: str) -> None:
    run = started(scene, algorithm)
    run.answer(1, state="finished", in_peers=(0,))
    assert made(run.step()) == []
    assert "finishingTime" not in run.status, "an actor has nothing to give"
    run.answer(2, state="waiting", in_peers=())
    run.step()
    assert run.step(after=60).delete == (), "the centre is not alone"
    run.answer(0, state="finished", in_peers=(1, 2))
    assert made(run.step()) == ["pong-results"], "the last actor may take its time"


def test_a_rank_0_lost_after_the_actors_finished_is_replaced(scene: Any) -> None:
    run = started(scene, "IMPALA", checkpoint=VOLUME)
    for rank in (1, 2):
        run.answer(rank, state="finished", in_peers=())
    del run.pods["pong-0"]
    assert made(run.step()) == ["pong-0"]


def test_a_stranded_actor_is_replaced(scene: Any) -> None:
    run = started(scene, "IMPALA", checkpoint=VOLUME)
    run.answer(1, state="finished", in_peers=())
    run.answer(2, state="waiting", in_peers=())
    run.fail(0)
    run.step()
    run.step(after=1)
    del run.pods["pong-0"]
    run.step()
    run.pod(0, uid="next", attempt=1)
    run.answer(0, state="waiting", in_peers=())
    actions = run.step(after=5)
    assert actions.delete == (), "it may have come back at the end"
    assert run.condition("RingFormed")["message"] == "pong-0 is connected to no other learner."
    assert actions.requeue_at is not None
    actions = run.step(after=60)
    assert [deletion.name for deletion in actions.delete] == ["pong-1"], "the other one will find it by itself"
    del run.pods["pong-1"]
    assert made(run.step()) == ["pong-1"]
    assert [run.entry(rank)["failures"] for rank in range(3)] == [1, 0, 0]


def test_all_a2c_learners_contribute_their_model(scene: Any) -> None:
    run = started(scene, "A2C")
    for rank in (0, 1):
        run.answer(rank, state="finished", in_peers=(0, 1, 2))
    actions = run.step()
    assert made(actions) == []
    assert run.status["message"] == "2 of 3 learners have finished; pong-2 has not yet."


def test_the_scale_subresource_finds_pods_of_every_role(scene: Any) -> None:
    run = started(scene, "IMPALA")
    assert run.status["selector"] == "gala.dev/run=pong,gala.dev/rank"


@pytest.mark.parametrize("algorithm", CENTRED)
def test_the_run_fails_when_rank_0_has_no_actors_left(scene: Any, algorithm: str) -> None:
    run = started(scene, algorithm, runPolicy={"backoffLimit": 0})
    run.fail(1)
    run.step()
    assert run.status["state"] == "Degraded"
    run.fail(2)
    run.step()
    assert (run.status["state"], run.condition("Failed")["reason"]) == ("Failed", "TooFewLearners")
    assert "1 of 3 learners are left, and none has simulators; " in run.status["message"]
