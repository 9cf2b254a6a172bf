"""Failing learners: counting, back-off, permanent failure, and the reasons in the status."""

from __future__ import annotations

import dataclasses
from datetime import timedelta
from typing import Any

import pytest

from action_names import deleted, variables
from gala import names
from gala.processes.restarts import EARLY
from gala_operator.reconcile.base.failure_policy import MAX_LINE
from gala_operator.reconcile.base.pod_diagnosis import SLOW_START


def fail(run: Any, number: int, rank: int = 1, **how: Any) -> None:
    """Fail the learner's pod, and reconcile until it has been counted and replaced."""
    run.fail(rank, uid=f"failed-{number}", attempt=number - 1, **how)
    run.step()


def replace(run: Any, number: int, rank: int = 1) -> None:
    del run.pods[f"pong-{rank}"]
    (pod,) = run.step().create
    assert pod["metadata"]["annotations"][names.ANNOTATION_ATTEMPT] == str(number)
    run.pod(rank, uid=f"pod-{number + 1}", attempt=number)
    run.answer(rank)
    run.step()


def test_a_failure_is_in_the_status_before_its_pod_is_deleted(scene: Any) -> None:
    run = scene().start()
    run.fail(1, uid="failed")
    first = run.step()
    assert (first.delete, first.create, first.requeue_at) == ((), (), run.at(21))
    assert run.entry(1) == {
        "rank": 1,
        "ready": False,
        "state": "backing off",
        "steps": 100,
        "stepsPerSecond": 0.0,
        "meanReturn": 1.0,
        "failures": 1,
        "lastFailure": {
            "podUID": "failed",
            "reason": "Error",
            "message": "ValueError: no; exit code 1",
            "time": "2026-11-22T18:00:20Z",
        },
    }
    second = run.step(after=1)
    assert [(deletion.name, deletion.uid) for deletion in second.delete] == [("pong-1", "failed")]
    assert run.entry(1)["failures"] == 1


def test_a_reconcile_with_a_stale_status_counts_the_same_failure(scene: Any) -> None:
    run = scene().start()
    run.fail(1, finished_at=run.at(-3600))  # while the operator was down
    first, again = run.decide(), run.decide()
    assert first == again
    assert again.delete == ()


@pytest.mark.slow
def test_back_off_begins_with_a_second_and_doubles_to_its_bound(scene: Any) -> None:
    run = scene(runPolicy={"backoffLimit": 20}).start()
    for number, wait in enumerate((1, 10, 20, 40, 80, 160, 300, 300), start=1):
        fail(run, number)
        before = run.decide(after=wait - 0.5)
        assert (before.delete, before.create, before.requeue_at) == ((), (), run.at(run.seconds + 0.5))
        assert deleted(run.step(after=0.5)) == ["pong-1"]
        replace(run, number)
        run.seconds += 1000


def test_the_back_off_applies_even_if_the_failed_pod_is_gone(scene: Any) -> None:
    run = scene().start()
    fail(run, 1)
    run.step(after=1)
    replace(run, 1)
    fail(run, 2)
    del run.pods["pong-1"]
    actions = run.step(after=4)
    assert (actions.create, run.entry(1)["state"]) == ((), "backing off")
    assert len(run.step(after=6).create) == 1


@pytest.mark.parametrize("limit", [0, 1, 3])
def test_the_back_off_limit_is_exact(scene: Any, limit: int) -> None:
    run = scene(runPolicy={"backoffLimit": limit}).start()
    for number in range(1, limit + 1):
        fail(run, number)
        assert deleted(run.step(after=400)) == ["pong-1"]
        replace(run, number)
    fail(run, limit + 1)
    actions = run.step(after=400)
    assert (actions.delete, actions.create, run.entry(1)["state"]) == ((), (), "failed")
    assert (run.status["state"], run.condition("PodsReady")["reason"]) == ("Degraded", "BackoffLimitExceeded")
    assert run.decide(after=5000).requeue_at is None
    del run.pods["pong-1"]
    assert run.step().create == ()


def test_a_learner_that_has_worked_for_ten_minutes_starts_with_a_clean_record(scene: Any) -> None:
    run = scene(algorithm="A2C", runPolicy={"backoffLimit": 1}).start()
    fail(run, 1)
    run.step(after=1)
    replace(run, 1)
    run.fail(1, uid="after-ten-minutes", attempt=1, ready_duration=timedelta(minutes=10))
    assert "LearnerRestarted" in [event.reason for event in run.step().events]
    assert run.entry(1)["failures"] == 1
    assert deleted(run.step(after=1)) == ["pong-1"]
    replace(run, 1)
    fail(run, 2, ready_duration=timedelta(minutes=9))
    assert run.condition("Failed")["reason"] == "EssentialLearnerFailed"


def test_a_results_pod_that_fails_after_a_long_time_is_not_tried_for_ever(scene: Any) -> None:
    run = scene().start().finish()
    for number in range(3):
        run.fail(None, uid=f"failed-{number}", ready_duration=timedelta(hours=1))
        run.step()
        run.step(after=400)
    assert run.condition("Failed")["reason"] == "NoFinalModel"


def test_a_higher_limit_gives_a_learner_that_was_left_out_another_try(scene: Any) -> None:
    run = scene(runPolicy={"backoffLimit": 0}).start()
    fail(run, 1)
    run.edit(runPolicy={"backoffLimit": 1})
    assert deleted(run.step(after=10)) == ["pong-1"]


def test_a_misconfigured_learner_is_not_restarted(scene: Any) -> None:
    run = scene().create()
    fail(run, 1, exit_code=2, termination_message="spec.environment.id: no such environment")
    assert (run.entry(1)["state"], run.entry(1)["lastFailure"]["reason"]) == ("failed", "Misconfigured")
    assert run.condition("PodsReady")["reason"] == "Misconfigured"
    assert "spec.environment.id: no such environment" in run.status["message"]
    assert run.decide(after=1000).delete == ()


def test_a_worker_image_that_is_too_old_is_named_as_the_cause(scene: Any) -> None:
    run = scene().create()
    fail(run, 1, exit_code=2, termination_message="plan.json: uses environment.controller, which this GALA does not")
    assert run.condition("PodsReady")["reason"] == "Misconfigured"
    assert "older than 0.8.0; set spec.worker.image" in run.status["message"]


def test_an_error_that_repeats_before_the_first_update_is_a_misconfiguration(scene: Any) -> None:
    run, message = scene().create(), f"RuntimeError: {'x' * 300}; set spec.environment.processes: 2; {'y' * 300}{EARLY}"
    fail(run, 1, exit_code=1, termination_message=message)
    assert run.entry(1)["lastFailure"]["reason"] == "Error"
    assert deleted(run.step(after=1)) == ["pong-1"]
    fail(run, 2, exit_code=1, termination_message=message)
    assert (run.entry(1)["state"], run.entry(1)["lastFailure"]["reason"]) == ("failed", "Misconfigured")
    assert "spec.environment.processes: 2" in run.entry(1)["lastFailure"]["message"]


@pytest.mark.parametrize("rank", [1, None])
def test_exit_code_2_is_retried_once_a_learner_has_trained(scene: Any, rank: int | None) -> None:
    run = scene().start()
    run = run.finish() if rank is None else run
    pod = run.fail(rank, exit_code=2, termination_message="the package index answered 503")
    run.step()
    record = run.status["results"] if rank is None else run.entry(rank)
    assert (record["failures"], record["lastFailure"]["reason"]) == (1, "Error")
    assert "503; exit code 2" in run.status["message"]
    assert deleted(run.step(after=1)) == [pod.name]


def test_a_shared_pod_is_told_that_the_run_has_trained_and_its_retry_is_not_taken_for_final(scene: Any) -> None:
    run = scene(learners=4, worker={"learnersPerPod": 2})
    assert not any("GALA_HAS_TRAINED" in variables(pod) for pod in run.decide().create)
    run.start().supervise(3, "backoff", restarts=1, failures=1, exit_code=2)
    run.step()
    assert (run.entry(3)["state"], run.entry(3)["lastFailure"]["reason"]) == ("backing off", "Error")
    del run.pods["pong-2"]
    (pod,) = run.step(after=10).create
    assert (variables(pod)["GALA_HAS_TRAINED"], variables(pod)["GALA_FAILURES"]) == ("1", "3=1")


def test_too_few_learners_fail_the_run(scene: Any) -> None:
    run = scene(runPolicy={"backoffLimit": 0, "minLearners": 2}).start()
    fail(run, 1, rank=0)
    assert run.status["state"] == "Degraded"
    fail(run, 1, rank=1)
    assert (run.status["state"], run.condition("Failed")["reason"]) == ("Failed", "TooFewLearners")
    actions = run.step()
    assert deleted(actions) == ["pong-2"]
    assert set(run.pods) >= {"pong-0", "pong-1"}


def test_all_learners_may_fail_at_once(scene: Any) -> None:
    run = scene().start()
    for rank in range(3):
        run.fail(rank)
    run.step()
    assert run.status["state"] == "Degraded"
    assert deleted(run.step(after=1)) == ["pong-0", "pong-1", "pong-2"]


def test_failures_of_a_rank_that_leaves_the_plan_are_forgotten(scene: Any) -> None:
    run = scene().start()
    fail(run, 1, rank=2)
    run.edit(learners=2)
    assert deleted(run.step()) == ["pong-2"]
    del run.pods["pong-2"]
    run.edit(learners=3)
    (pod,) = run.step().create
    assert pod["metadata"]["annotations"][names.ANNOTATION_ATTEMPT] == "0"


def test_a_lost_status_does_not_reset_the_failure_count(scene: Any) -> None:
    run = scene().start()
    run.fail(1, attempt=4)
    run.run = dataclasses.replace(run.run, status={})
    run.step()
    assert run.entry(1)["failures"] == 5


def test_an_operator_clock_that_was_ahead_delays_neither_restarts_nor_progress(scene: Any) -> None:
    run = scene().start()
    run.seconds += 3600
    run.answer(0, steps=500)
    run.fail(1, attempt=3)
    run.step()
    assert run.entry(1)["failures"] == 4
    run.seconds -= 3600
    run.answer(0, steps=900)
    assert deleted(run.step(after=1)) == ["pong-1"]
    assert run.entry(0)["steps"] == 900


def test_a_node_whose_clock_is_ahead_neither_delays_nor_hastens_a_restart(scene: Any) -> None:
    run = scene().start()
    run.fail(1, attempt=1, finished_at=run.at(9999))
    run.step()
    assert deleted(run.step(after=9)) == []
    assert deleted(run.step(after=1)) == ["pong-1"]


@pytest.mark.parametrize(
    ("number", "how", "reason", "words"),
    [
        (1, {"termination_reason": "OOMKilled", "exit_code": 137}, "OOMKilled", "exit code 137 (SIGKILL)"),
        (1, {}, "Error", "pong-1 restarts after 1 failure (limit 6); Error: ValueError: no"),
        (2, {}, "CrashLoopBackOff", "pong-1 restarts after 2 failures (limit 6); Error: ValueError: no"),
    ],
)
def test_the_status_says_why_a_learner_is_restarted(
    scene: Any, number: int, how: dict[str, Any], reason: str, words: str
) -> None:
    run = scene().start()
    run.fail(1, attempt=number - 1, **how)
    actions = run.step()
    assert run.condition("PodsReady")["reason"] == reason
    assert words in run.condition("PodsReady")["message"]
    assert words in run.status["message"]
    assert "LearnerRestarted" in [event.reason for event in actions.events]


def test_trailing_empty_lines_do_not_hide_the_last_log_line(scene: Any) -> None:
    run = scene().start()
    run.fail(1, termination_message="Traceback\nValueError: no\n\n  \n")
    run.step()
    assert "Error: ValueError: no" in run.status["message"]


def test_a_long_log_line_keeps_its_beginning_and_its_end(scene: Any) -> None:
    run = scene().start()
    run.fail(1, termination_message=f"failed to create task: {'unable to start: ' * 40}not a directory")
    run.step()
    said = run.entry(1)["lastFailure"]["message"].removesuffix("; exit code 1")
    assert said.startswith("failed to create task: ")
    assert said.endswith("not a directory")
    assert len(said) == MAX_LINE


def test_the_reason_stays_while_the_next_pod_starts_and_goes_when_it_is_ready(scene: Any) -> None:
    run = scene().start()
    run.fail(1, termination_reason="OOMKilled", exit_code=137)
    run.step()
    run.step(after=1)
    del run.pods["pong-1"]
    run.step()
    assert run.condition("PodsReady")["reason"] == "OOMKilled"
    run.pod(1, uid="next", attempt=1, phase="Pending", ready=False)
    run.step()
    assert run.condition("PodsReady")["reason"] == "OOMKilled"
    run.pod(1, phase="Running", ready=True)
    run.step()
    assert run.condition("PodsReady")["status"] == "True"


def test_an_old_failure_does_not_explain_a_new_disruption(scene: Any) -> None:
    run = scene().start()
    fail(run, 1)
    run.step(after=1)
    replace(run, 1)
    run.seconds += 5000
    del run.pods["pong-1"]
    run.step()
    assert run.condition("PodsReady")["reason"] == "Waiting"


@pytest.mark.parametrize(
    ("pod", "reason", "words"),
    [
        ({"waiting_reason": "ErrImagePull", "waiting_message": "not found"}, "ErrImagePull", "pong-1: not found"),
        (
            {"waiting_reason": "CreateContainerConfigError", "waiting_message": 'secret "a" not found'},
            "CreateContainerConfigError",
            'pong-1: secret "a" not found',
        ),
        ({"scheduling_problem": "0/1 nodes are available."}, "Unschedulable", "pong-1: 0/1 nodes are available."),
        (
            {"scheduling_problem": "Scheduling is blocked", "gates": ("kueue.x-k8s.io/admission",)},
            "SchedulingGated",
            "pong-1 has not been admitted yet: it waits at the scheduling gate kueue.x-k8s.io/admission, "
            "which a queueing system such as Kueue removes when there is capacity",
        ),
        ({"waiting_reason": "ContainerCreating"}, "Waiting", "2 of 3 learners are ready."),
    ],
)
def test_the_reason_why_a_pod_does_not_start_is_in_the_status(
    scene: Any, pod: dict[str, Any], reason: str, words: str
) -> None:
    run = scene().start()
    run.pod(1, phase="Pending", ready=False, **pod)
    run.step()
    assert (run.condition("PodsReady")["reason"], run.condition("PodsReady")["message"]) == (reason, words)


@pytest.mark.parametrize("rank", [1, None])
@pytest.mark.parametrize("word", ["ContainerCreating", "PodInitializing"])
def test_a_slow_container_creation_is_reported_once_and_then_cleared(scene: Any, rank: int | None, word: str) -> None:
    run = scene().start()
    if rank is None:
        for learner in range(3):
            run.answer(learner, state="finished")
        run.step()
    since = run.now - timedelta(seconds=20)
    run.pod(
        rank, phase="Pending", ready=False, waiting_reason=word, node="gpu-7", scheduled=since, secrets=("a", "tls")
    )
    actions = run.step()
    assert word not in str(actions.status)
    assert actions.requeue_at is not None
    assert actions.requeue_at <= since + SLOW_START
    actions = run.step(after=SLOW_START.total_seconds() - 20)
    assert "scheduled to gpu-7 at" in run.status["message"]
    assert "lacks a volume, a Secret (it mounts a, tls)" in run.status["message"]
    assert [event.reason for event in actions.events] == [word] * (rank is not None)
    assert run.decide(after=3600).status == run.status, "said once"
    run.pod(rank, phase="Running", ready=True, waiting_reason=None)
    run.step()
    assert "node gpu-7" not in str(run.status)


def test_the_kubelets_back_off_does_not_hide_why_an_image_cannot_be_pulled(scene: Any) -> None:
    run = scene().start()
    run.pod(1, phase="Pending", ready=False, waiting_reason="ErrImagePull", waiting_message="not found")
    run.step()
    run.pod(1, waiting_reason="ImagePullBackOff", waiting_message="Back-off pulling image")
    assert run.decide().status == run.status
