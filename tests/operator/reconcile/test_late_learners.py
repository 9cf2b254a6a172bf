"""Changes after learners have finished: learners that have not started, and a raised `totalSteps`."""

from __future__ import annotations

from typing import Any

import pytest

from action_names import deleted, made
from api_objects import EPHEMERAL


@pytest.mark.parametrize(
    ("fields", "answers"),
    [
        ({"phase": "Pending", "ip": None}, None),
        ({}, None),
        ({}, {"state": "starting", "global_steps": 0}),
    ],
    ids=["it has no node", "its worker loads", "it looks for a neighbour"],
)
def test_a_learner_that_has_not_started_when_the_others_finish_is_stopped(
    scene: Any, fields: dict[str, Any], answers: dict[str, Any] | None
) -> None:
    """It would train the whole run again, alone, and be averaged with the others."""
    run = scene(checkpoint=EPHEMERAL).start()
    run.pods.pop("pong-2")
    run.step()
    run.pod(2, uid="next", ready=False, **fields)
    if answers is not None:
        run.answer(2, **answers)
    for rank in (0, 1):
        run.answer(rank, state="finished")
    actions = run.step()
    assert (made(actions), deleted(actions)) == (["pong-results"], ["pong-2"])
    run.pod(None)
    run.pod(2, deleting=True)
    run.step()
    del run.pods["pong-2"]
    actions = run.step()
    assert (made(actions), actions.events) == ([], ()), "it is not restarted"


def test_learners_with_a_volume_get_a_minute_to_finish(scene: Any) -> None:
    run = scene(checkpoint={"volume": {"size": "1Gi"}}).start()
    for rank in (1, 2):
        del run.pods[f"pong-{rank}"]
    run.step()
    for rank in (1, 2):
        run.pod(rank, uid=f"next-{rank}", ready=False)
    run.answer(0, state="finished")
    actions = run.step()
    assert (made(actions), deleted(actions)) == ([], [])
    assert "1 of 3 learners have finished; pong-1 has not yet" in run.status["message"]
    run.pod(1, uid="next-1")
    run.answer(1, state="finished")
    actions = run.step(after=60)
    assert (made(actions), deleted(actions)) == (["pong-results"], ["pong-2"])


def test_after_a_restart_of_the_operator_a_learner_that_had_finished_is_not_taken_for_a_late_one(scene: Any) -> None:
    run = scene().start()
    run.answer(2, state="finished")
    run.answer(0, state="training")
    run.step()
    run.progress.clear()
    run.pod(2, ready=False)
    for rank in (0, 1):
        run.answer(rank, state="finished")
    actions = run.step()
    assert (made(actions), deleted(actions)) == (["pong-results"], [])


@pytest.mark.parametrize("state", ["training", "waiting", "finished"])
def test_a_started_learner_is_not_stopped_for_a_missed_probe(scene: Any, state: str) -> None:
    run = scene().start()
    run.pod(2, ready=False)
    run.answer(2, state=state)
    for rank in (0, 1):
        run.answer(rank, state="finished")
    actions = run.step()
    assert (made(actions), deleted(actions)) == (["pong-results"], [])


def test_with_a_volume_finished_learners_resume_when_total_steps_is_raised(scene: Any) -> None:
    run = scene(totalSteps=300, checkpoint={"volume": {"size": "1Gi"}}).start().finish()
    run.edit(totalSteps=5000)
    run.answer_results(state="evaluating")
    assert deleted(run.step()) == ["pong-results"], "the learners are still there if anything fails now"
    assert "the learners resume" in run.status["message"]
    run.pod(None, deleting=True, ready=False)
    assert deleted(run.step()) == []
    del run.pods["pong-results"]
    actions = run.step()
    assert (made(actions), deleted(actions)) == ([], ["pong-0", "pong-1", "pong-2"])
    run.pods.clear()
    assert made(run.step()) == ["pong-0", "pong-1", "pong-2"]
    assert "finishingTime" not in run.status


def test_the_first_finished_learner_resumes_when_the_others_load_the_raised_plan(scene: Any) -> None:
    run = scene(totalSteps=300, checkpoint={"volume": {"size": "1Gi"}}).start()
    run.edit(totalSteps=5000)
    run.answer(0, state="finished")
    assert deleted(run.step()) == ["pong-0"]


def test_without_a_volume_the_first_finished_learner_rejoins_the_others(scene: Any) -> None:
    run = scene(totalSteps=300, checkpoint=EPHEMERAL).start()
    run.answer(0, state="finished")
    run.edit(totalSteps=5000)
    assert deleted(run.step()) == [], "the others may finish as well before they have read of it"
    run.answer(1, epoch=run.status["epoch"])
    assert deleted(run.step()) == ["pong-0"]
    assert "more steps to train" in run.status["message"]
    del run.pods["pong-0"]
    assert made(run.step()) == ["pong-0"]


def test_finished_actors_resume_with_their_learner(scene: Any) -> None:
    run = scene(algorithm="IMPALA", totalSteps=300, checkpoint={"volume": {"size": "1Gi"}}).start()
    for rank in range(3):
        run.answer(rank, state="finished")
    run.edit(totalSteps=5000)
    assert deleted(run.step()) == ["pong-0", "pong-1", "pong-2"]


@pytest.mark.parametrize(
    ("volume", "results"),
    [(EPHEMERAL, "evaluating"), ({}, "ready")],
    ids=["no volume", "has ended"],
)
def test_raising_total_steps_too_late_is_reported(scene: Any, volume: dict[str, Any], results: str) -> None:
    run = scene(totalSteps=300, checkpoint=volume).start().finish()
    run.edit(totalSteps=5000)
    run.answer_results(state=results)
    assert deleted(run.step()) == []
    too_late = "The run was extended too late"
    assert too_late in run.status["message"]
    run.answer_results()
    run.step()
    assert run.status["state"] == "Succeeded"
    assert run.status["message"].startswith(f"The final model's mean return is 9.5. {too_late}")


def test_learners_that_are_older_than_the_volume_of_their_run_are_kept(scene: Any) -> None:
    """Their checkpoints are on their pods' emptyDirs."""
    run = scene(totalSteps=300).start().finish()
    run.pod(1, temporary_output=True)
    run.edit(totalSteps=5000, checkpoint={"volume": {"size": "1Gi"}})
    run.answer_results(state="evaluating")
    assert deleted(run.step()) == []
    assert "too late" in run.status["message"]


@pytest.mark.parametrize("change", [{"totalSteps": 200}, {"learners": 4}], ids=str)
def test_learners_that_have_the_steps_of_a_changed_run_have_finished(scene: Any, change: dict[str, Any]) -> None:
    run = scene(totalSteps=300, checkpoint={"volume": {"size": "1Gi"}}).start().finish()
    run.edit(**change)
    assert deleted(run.step()) == []
    assert run.status["message"] == "The final model is being made."


def test_learners_that_are_lost_while_the_final_model_is_being_made_are_not_replaced(scene: Any) -> None:
    run = scene().start().finish()
    run.pods = {"pong-results": run.pods["pong-results"]}
    run.progress.clear()
    assert made(run.step()) == []


def test_a_run_with_more_steps_has_ended_as_soon_as_one_learner_has_them(scene: Any) -> None:
    """The others had finished earlier, while the operator was down."""
    run = scene(totalSteps=300, checkpoint={"volume": {"size": "1Gi"}}).start().finish()
    run.edit(totalSteps=5000)
    run.answer(2, state="finished", global_steps=5000)
    assert deleted(run.step()) == []


def test_a_ready_learner_is_not_stopped_for_a_stale_starting_state(scene: Any) -> None:
    run = scene().start()
    run.answer(2, state="starting")
    for rank in (0, 1):
        run.answer(rank, state="finished")
    run.step()
    assert (made(actions := run.step(after=61)), deleted(actions)) == (["pong-results"], [])
