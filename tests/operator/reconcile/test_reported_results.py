"""The status's return, network and notices, a failed environment check, and a final model without a score."""

import dataclasses
import json

import pytest

from action_names import deleted, made
from gala_operator.poller import parse_learner_progress
from simulated_cluster import STATUS, check


def respond(run, rank, **body):
    body = {"rank": rank, "state": "training", "globalSteps": 300, "inPeers": [0], **body}
    run.progress[rank] = parse_learner_progress(body, rank=rank, pod_uid=run.pods[f"pong-{rank}"].uid)


def test_the_return_is_that_of_the_runs_last_100_episodes(scene):
    run = scene(learners=4).start()
    episodes = [[1000 + steps, -20.0 if steps < 75 else 14.0] for steps in range(100)]
    for rank in range(4):
        respond(run, rank, meanReturn=-11.5, recentReturns=episodes, successRate=rank / 4)
    run.step(after=60)
    assert (run.status["meanReturn"], run.entry(0)["meanReturn"]) == (14.0, -11.5)
    assert run.status["successRate"] == 0.375
    check(dict(run.status), STATUS)


def test_the_network_and_each_notice_are_shown_once_and_outlive_their_learner(scene):
    run = scene().start()
    for rank in range(3):
        respond(run, rank, network={"description": "mlp", "parameters": 9155}, notices=["a", f"b{rank % 2}"])
    run.step()
    run.progress.clear()
    run.step()
    assert (run.status["network"], run.status["notices"]) == ("mlp, 9,155 parameters", ["a", "b0", "b1"])
    check(dict(run.status), STATUS)


def test_the_status_follows_the_mode_and_keeps_a_rollout_in_progress_out_of_the_steps(scene):
    run = scene().start()
    for description in ("whole rollouts", "rolling window"):
        for rank in range(3):
            respond(run, rank, mode={"description": description}, pendingSteps=7)
        run.step(after=60)
        assert run.status["mode"] == description
    assert (run.entry(0)["pendingSteps"], run.status["steps"]) == (7, 300)
    check(dict(run.status), STATUS)


def test_a_failed_environment_check_ends_the_run_without_restarts_and_keeps_the_whole_remedy(scene):
    run = scene().create()
    message = f"spec.environment: {'the shapes differ; ' * 20}use this remedy{' with care' * 20}"
    for rank in range(3):
        run.fail(rank, exit_code=2, termination_message=message)
    for actions in (run.step(), run.step(after=600)):
        assert (made(actions), deleted(actions)) == ([], [])
    assert (run.status["state"], run.condition("PodsReady")["reason"]) == ("Failed", "Misconfigured")
    assert message in run.status["message"]


@pytest.mark.parametrize(("evaluation", "reason"), [({}, "NoScore"), ({"minReturn": 5}, "ScoreTooLow")])
def test_a_final_model_without_a_score_is_kept_and_the_message_says_why(scene, evaluation, reason):
    run = scene(evaluation=evaluation).start().finish()
    run.answer_results()
    card = {**run.results.card, "evaluation": {}, "evaluationError": "KeyError: 7"}
    run.results = dataclasses.replace(run.results, card=card)
    run.step()
    assert (run.status["state"], run.condition("Failed")["reason"]) == ("Failed", reason)
    assert "has no score" in run.status["message"]
    assert "KeyError: 7" in run.status["message"]
    assert run.status["finalModel"]["evaluationError"] == "KeyError: 7"
    assert "meanReturn" not in run.status["finalModel"]
    check(dict(run.status), STATUS)


def test_one_notice_of_each_kind_is_kept_and_the_final_evaluations_displaces_a_general_one(scene):
    run = scene().start()
    for rank in range(3):
        general = [f"{rank}.{index}" for index in range(10)]
        respond(run, rank, notices=[f"off by {rank}", *general], noticeKinds=["Mismatch", *["General"] * 10])
    run.step()
    run.finish().answer_results()
    card = {**run.results.card, "notices": ["off by 2", "too low"], "noticeKinds": ["Mismatch", "Score"]}
    run.results = dataclasses.replace(run.results, card=card)
    run.step()
    run.step(after=60)
    found = list(zip(run.status["noticeKinds"], run.status["notices"], strict=True))
    assert (run.status["state"], len(found)) == ("Succeeded", 16)
    assert [each for each in found if each[0] != "General"] == [("Mismatch", "off by 0"), ("Score", "too low")]
    check(dict(run.status), STATUS)


@pytest.mark.parametrize("algorithm", ["GALA-SAC", "GALA-PPO"])
def test_the_plan_of_a_run_with_buffers_names_a_failed_learner_while_it_is_left_out(scene, algorithm):
    def read_plans(actions):
        texts = [each["data"]["plan.json"] for each in actions.apply if each["kind"] == "ConfigMap"]
        return [(each["epoch"], each.get("givenUp")) for each in map(json.loads, texts)]

    run = scene(algorithm=algorithm, environment={"id": "Pendulum-v1"}, runPolicy={"backoffLimit": 0}).start()
    run.answer(1, lost_steps=30)
    run.fail(1)
    run.step()
    assert read_plans(run.step()) == [(1, [1])] * (algorithm == "GALA-SAC")
    if algorithm == "GALA-SAC":
        run.answer(0)
        run.answer(2, lost_steps=50)
        assert run.step(after=60).status["lostSteps"] == 50
        run.edit(runPolicy={"backoffLimit": 1})
        run.step()
        assert read_plans(run.step()) == [(2, None)]


def test_a_later_loss_of_steps_shows_beside_the_first_with_the_runs_total(scene):
    def lose(rank, steps, said):
        respond(run, rank, lostSteps=steps, notices=[said], noticeKinds=["ExperienceLost"])
        return [(each.reason, each.message.partition(" in all")[0]) for each in run.step(after=60).events]

    run = scene().start()
    assert lose(1, 30, "a kill") == [("ExperienceLost", "a kill"), ("StepsLost", "the run has lost 30 steps")]
    assert lose(0, 1418, "a volume") == [("ExperienceLost", "a volume"), ("StepsLost", "the run has lost 1,448 steps")]
    assert run.status["noticeKinds"] == ["ExperienceLost", "ExperienceLost", "StepsLost"]
    respond(run, 0, state="starting", lostSteps=0)
    assert run.step(after=60).status["lostSteps"] == 1448
    respond(run, 0, state="training", lostSteps=18)  # its parts have arrived late
    assert run.step(after=60).status["lostSteps"] == 48
    run.finish().answer_results()
    run.results = dataclasses.replace(run.results, card={**run.results.card, "lostSteps": 50})
    run.step()
    run.step(after=60)
    assert (run.status["state"], run.status["lostSteps"]) == ("Succeeded", 50)
    assert "lost 50 steps" in run.status["notices"][-1]
    check(dict(run.status), STATUS)
