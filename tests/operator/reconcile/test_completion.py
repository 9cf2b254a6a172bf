"""The end of a run: the finishing phase, the final model and the outcome."""

from __future__ import annotations

import dataclasses
import json
from datetime import UTC, datetime
from typing import Any

import pytest

from action_names import deleted, made, released
from gala.formats.worker_status import FinishRequest, Score
from gala.remote.summary import summarise_run
from gala.remote.view import RunView, format_details
from gala_operator.actions import Actions
from simulated_cluster import STATUS, check


def test_the_results_pod_is_made_when_every_learner_that_is_ready_has_finished(scene: Any) -> None:
    run = scene().start()
    for rank in (0, 1):
        run.answer(rank, state="finished")
    assert made(run.step()) == []
    assert run.status["finishingTime"] == "2026-11-22T18:00:20Z"
    assert run.step(after=10).requeue_at == run.at(80)
    run.answer(2, state="finished")
    assert made(run.step(after=10)) == ["pong-results"]
    assert run.status["finishingTime"] == "2026-11-22T18:00:20Z"
    assert run.condition("Progressing")["reason"] == "Finishing"


def test_a_finishing_time_in_the_future_does_not_delay_the_end(scene: Any) -> None:
    run = scene().start()
    run.seconds += 3600
    run.answer(0, state="finished")
    run.step()
    run.seconds -= 3600
    run.step()
    assert made(run.step(after=61)) == ["pong-results"]


def test_a_straggler_is_left_out_after_a_timeout(scene: Any) -> None:
    run = scene().start()
    run.answer(0, state="finished")
    run.step()
    assert made(run.step(after=59)) == []
    assert made(run.step(after=1)) == ["pong-results"]


def test_a_learner_that_is_not_ready_is_not_waited_for_nor_replaced(scene: Any) -> None:
    run = scene().start()
    del run.pods["pong-2"]
    for rank in (0, 1):
        run.answer(rank, state="finished")
    assert made(run.step()) == ["pong-results"]


@pytest.mark.parametrize(("how", "state"), [("gone", "pending"), ("disrupted", "pending"), ("failed", "failed")])
def test_no_replacement_is_announced_once_others_have_finished(scene: Any, how: str, state: str) -> None:
    run = scene().start()
    run.answer(0, state="finished")
    run.step()
    run.fail(1, disrupted=how == "disrupted")
    if how == "gone":
        del run.pods["pong-1"]
    actions = run.step()
    said = " ".join([run.condition("PodsReady")["message"], *(event.message for event in actions.events)])
    assert run.entry(1)["state"] == state
    assert "replaced" not in said
    assert "restarts" not in said


def test_a_pod_that_has_succeeded_has_finished(scene: Any) -> None:
    run = scene(learners=1).start()
    run.answer(0, state="finished")
    run.pod(0, phase="Succeeded", ready=False, exit_code=0)
    assert made(run.decide()) == ["pong-results"], "it has said so"
    run.pod(0, phase="Running", ready=True)
    run.step()
    run.progress.clear()
    run.pod(0, phase="Succeeded", ready=False, exit_code=0)
    assert made(run.step()) == ["pong-results"], "the status says so"


def test_a_learner_that_exited_while_the_operator_was_down_has_finished(scene: Any) -> None:
    run = scene(learners=1)
    run.step()
    run.pod(0, phase="Succeeded", ready=False, exit_code=0)
    assert made(run.step()) == ["pong-results"]


@pytest.mark.parametrize("operator_is_new", [False, True])
def test_a_pod_that_exits_during_training_is_replaced_without_counting_a_failure(
    scene: Any, operator_is_new: bool
) -> None:
    run = scene().start()
    if operator_is_new:
        run.progress.clear()
    run.pod(1, phase="Succeeded", ready=False, exit_code=0)
    actions = run.step()
    assert (deleted(actions), run.entry(1)["failures"]) == (["pong-1"], 0)
    assert "finishingTime" not in run.status


def test_a_final_model_makes_the_run_succeed(scene: Any) -> None:
    run = scene().start().finish()
    run.answer_results(score=9.5)
    actions = run.step(after=5)
    assert (run.status["state"], run.condition("Succeeded")["status"]) == ("Succeeded", "True")
    assert (run.condition("Failed")["status"], run.condition("Progressing")["status"]) == ("False", "False")
    assert run.status["completionTime"] == "2026-11-22T18:00:25Z"
    assert run.status["finalModel"] == {
        "globalSteps": 300,
        "meanReturn": 9.5,
        "sha256": "ab" * 32,
        "averaged": [0, 1, 2],
        "location": "pod/pong-results",
        "claimName": "pong-results",
    }
    assert (actions.delete, released(actions)) == ((), ())
    assert [event.reason for event in actions.events] == ["Succeeded"]


def test_the_status_has_the_greedy_and_the_sampled_score(scene: Any) -> None:
    run = scene().start().finish()
    run.answer_results()
    evaluation = {"greedy": {"meanReturn": 9.5}, "sampled": {"meanReturn": 8.5}}
    run.results = dataclasses.replace(run.results, card={"evaluation": evaluation})
    run.step()
    model = run.status["finalModel"]
    assert (model["meanReturn"], model["sampledMeanReturn"]) == (9.5, 8.5)


@pytest.mark.parametrize(("score", "state"), [(10.0, "Succeeded"), (9.99, "Failed"), (None, "Failed")])
def test_the_final_model_must_reach_min_return(scene: Any, score: float | None, state: str) -> None:
    run = scene(evaluation={"minReturn": 10}).start().finish()
    run.answer_results(score=score)
    run.step()
    assert run.status["state"] == state
    if state == "Failed":
        assert run.condition("Failed")["reason"] == "ScoreTooLow"
    assert run.status["finalModel"]["sha256"] == "ab" * 32


def compare_returns(verdict: str, difference: float) -> dict[str, Any]:
    ends = {"differenceLow": difference - 0.5, "differenceHigh": difference + 0.5}
    return {"verdict": verdict, "difference": difference, **ends, "pairedEpisodes": 6}


@pytest.mark.parametrize("gate", [None, True])
@pytest.mark.parametrize(
    ("compared", "passes", "words"),
    [
        (compare_returns("better", 1.0), True, "better than the controller: difference +1.00"),
        (compare_returns("worse", -2.0), False, "worse than the controller: difference -2.00"),
        (compare_returns("better", 1.0) | {"differentStarts": 2}, True, "of which 2 began differently"),
        ({"error": "it raised " * 200}, False, "incomplete: it raised"),
        (compare_returns("breaks limits", 1.0) | {"brokenLimits": ["peak"]}, False, "than the controller (peak)"),
    ],
)
def test_the_status_has_the_comparison_on_which_a_run_can_fail(scene: Any, gate, compared, passes, words) -> None:
    environment = {"id": "CartPole-v1", "controller": {"id": "zero"}}
    run = scene(environment=environment, evaluation={"failIfWorse": gate}).start().finish()
    run.answer_results()
    played = {"id": "zero", "meanReturn": 8.5, "returns": [8, 9], "info": {"wear": 1.0, "lost": None}}
    card = {"evaluation": {"greedy": {"meanReturn": 9.5, "info": {"wear": 3.0}}}, "controller": played | compared}
    run.results = dataclasses.replace(run.results, card=card)
    run.step()
    check(dict(run.status), STATUS)
    assert run.status["state"] == ("Succeeded" if passes or not gate else "Failed")
    assert words in run.status["message"]
    view, now = (
        RunView.from_document({"metadata": {"name": "t"}, "spec": {}, "status": dict(run.status)}),
        datetime.now(UTC),
    )
    summary = summarise_run(view, now)
    for shown in (format_details(view, now), summary.to_markdown()):
        assert [part in shown for part in (words, "wear 3", "mean return 8.50, wear 1 (zero)")] == [True] * 3
    document = json.loads(summary.to_json())
    stored = {"verdict": "incomplete", **run.status["finalModel"]["controller"]}  # 0.8.0's cards may have only an error
    assert (document["info"], document["controller"]) == ({"wear": 3.0}, stored)
    assert document["controller"].get("differenceLow") == compared.get("differenceLow")


def test_reaching_stop_at_return_ends_the_run(scene: Any) -> None:
    def ends_at(actions: Actions) -> list[tuple[int, int | None]]:
        plans = [json.loads(each["data"]["plan.json"]) for each in actions.apply if each["kind"] == "ConfigMap"]
        return [(plan["epoch"], plan["endsAtSteps"]) for plan in plans]

    run = scene(evaluation={"stopAtReturn": 20}).start()
    run.answer(0, best=Score(19.9, 100))
    assert ends_at(run.step()) == []
    run.answer(1, best=Score(20.0, 200), global_steps=240)
    assert ends_at(run.decide()) == [(1, 200)]
    run.answer(2, best=Score(25.0, 250), global_steps=290)
    assert ends_at(run.step()) == [(1, 200)]  # although the cache has not seen the previous write yet
    assert run.status["endsAtSteps"] == 200
    run.progress.clear()
    assert ends_at(run.step()) == []  # a restarted operator knows it too
    run.finish().answer_results()
    run.step()
    assert run.status["state"] == "Succeeded"
    reached = "The model of 200 steps has reached evaluation.stopAtReturn."
    assert run.status["message"] == f"{reached} The final model's mean return is 9.5."


@pytest.mark.parametrize(
    ("fields", "signals", "cause", "words", "lifted"),
    [
        pytest.param(
            {"evaluation": {"patience": 2}},
            {"evaluations": (Score(5, 100), Score(5, 150), Score(4, 200))},
            {"endsAtPatience": 2},
            "has not improved within evaluation.patience (2)",
            {"evaluation": {"patience": 3}},
            id="patience",
        ),
        pytest.param(
            {"callbacks": [{"id": "my:Stop"}]},
            {"finish_request": FinishRequest("my:Stop", 200)},
            {"endsAtCallback": "my:Stop"},
            "callback my:Stop has asked for the end at 200 steps",
            {"callbacks": [{"id": "my:Other"}]},
            id="callback",
        ),
        pytest.param(
            {"runPolicy": {"finishAtSteps": 200}},
            {},
            {},
            "runPolicy.finishAtSteps (200)",
            {"runPolicy": {"finishAtSteps": None}},
            id="finishAtSteps",
        ),
    ],
)
@pytest.mark.parametrize("is_lifted", [False, True])
def test_the_other_early_ends_are_kept_in_the_status_until_their_limit_is_lifted(
    scene: Any, fields: Any, signals: Any, cause: Any, words: str, lifted: Any, is_lifted: bool
) -> None:
    run = scene(**fields).start()
    run.answer(1, global_steps=240, **signals)
    run.step()
    run.progress.clear()
    if is_lifted:
        run.edit(**lifted)
    run.step()
    ends = {key: value for key, value in run.status.items() if key.startswith("endsAt")}
    assert ends == ({} if is_lifted else {"endsAtSteps": 200, **cause})
    run.finish().answer_results()
    run.step()
    assert (run.status["state"], words in run.status["message"]) == ("Succeeded", not is_lifted)


@pytest.mark.parametrize("learners", [3, 2])
def test_a_run_that_starts_over_must_reach_stop_at_return_again(scene: Any, learners: int) -> None:
    run = scene(evaluation={"stopAtReturn": 20}).start()
    run.answer(2, best=Score(20.0, 200))
    run.step()
    run.edit(runPolicy={"suspend": True})
    run.step()
    run.pods.clear()
    run.step()
    run.edit(runPolicy={"suspend": False}, learners=learners)
    run.step()
    for rank in range(learners):
        run.pod(rank)
        run.answer(rank, state="starting", global_steps=0)
    run.step()
    assert run.status["endsAtSteps"] == 200  # they may have a checkpoint
    run.answer(0, global_steps=20)
    run.step()
    assert "endsAtSteps" not in run.status


@pytest.mark.parametrize("other", [30, None])
def test_raising_or_removing_stop_at_return_resumes_training(scene: Any, other: int | None) -> None:
    run = scene(evaluation={"stopAtReturn": 20}, checkpoint={"volume": {"size": "1Gi"}}).start()
    run.answer(1, best=Score(20.0, 200))
    run.step()
    run.finish()
    run.progress[1] = dataclasses.replace(run.progress[1], best=None)
    run.edit(evaluation={"stopAtReturn": 19})
    assert deleted(run.step()) == []
    run.edit(evaluation={"stopAtReturn": other})
    assert deleted(run.step()) == ["pong-results"]
    assert "more steps to train" in run.status["message"]
    assert "endsAtSteps" not in run.status


def test_a_run_that_is_suspended_after_a_good_score_ends_when_it_is_resumed(scene: Any) -> None:
    run = scene(evaluation={"stopAtReturn": 20}, checkpoint={"volume": {"size": "1Gi"}}).start()
    run.answer(1, best=Score(20.0, 200))
    run.step()
    run.edit(runPolicy={"suspend": True})
    run.step()
    run.pods.clear()
    run.progress.clear()
    run.step()
    assert run.status["state"] == "Suspended"
    run.edit(runPolicy={"suspend": False})
    run.step()
    assert run.status["endsAtSteps"] == 200


def test_without_a_final_model_the_run_fails(scene: Any) -> None:
    run = scene().start().finish()
    run.answer_results(state="failed", message="no learner answered")
    run.step()
    assert run.condition("Failed")["reason"] == "NoFinalModel"
    assert "no learner answered" in run.status["message"]


def test_the_response_of_an_earlier_results_pod_is_ignored(scene: Any) -> None:
    run = scene().start().finish()
    run.answer_results()
    run.pods.pop("pong-results")
    run.pod(None, uid="another")
    run.step()
    assert run.status["state"] == "Running"


def test_a_results_pod_is_tried_three_times(scene: Any) -> None:
    run = scene().start().finish()
    for failures in (1, 2):
        run.fail(None, uid=f"results-{failures}")
        run.step()
        assert run.status["results"]["failures"] == failures
        assert deleted(run.step(after=10)) == ["pong-results"]
        del run.pods["pong-results"]
        assert made(run.step()) == ["pong-results"]
        run.pod(None)
    run.fail(None, uid="results-3")
    run.step()
    assert run.condition("Failed")["reason"] == "NoFinalModel"


def test_a_disrupted_results_pod_is_replaced_and_does_not_count(scene: Any) -> None:
    run = scene().start().finish()
    run.fail(None, disrupted=True)
    actions = run.step(after=10)
    assert deleted(actions) == ["pong-results"]
    assert "results" not in run.status


def test_finished_learners_that_are_lost_before_the_results_train_again(scene: Any) -> None:
    run = scene(learners=1).start()
    run.answer(0, state="finished")
    run.step()
    run.pods.clear()
    actions = run.step()
    assert made(actions) == ["pong-0"]
    assert "finishingTime" not in run.status


def test_the_failure_message_is_kept_unchanged(scene: Any) -> None:
    run = scene(learners=1).start()
    run.answer(0, state="finished")
    run.step()
    run.pod(None)
    run.answer_results(state="failed", message="x" * 900 + " END")
    for _ in range(3):
        run.step(after=60)
        assert run.status["state"] == "Failed"
        assert run.status["message"].endswith(" END")
