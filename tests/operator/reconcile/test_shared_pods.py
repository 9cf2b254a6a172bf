"""The operator's guarantees for learners that share pods."""

import dataclasses

import pytest

from action_names import deleted, made
from api_objects import EPHEMERAL
from gala.formats import pod_status
from gala.formats.pod_status import LearnerState
from gala_operator.observed import ResultsProgress
from gala_operator.reconcile.status.status import with_problem
from simulated_cluster import STATUS, check, idle


@pytest.fixture
def shared(scene):
    """A function that creates a run of eight learners in two pods."""
    return lambda **spec: scene(**{"learners": 8, "worker": {"learnersPerPod": 4, "gpus": 0}, **spec})


def column(run, key):
    check(dict(run.status), STATUS)
    return [entry.get(key) for entry in run.status["learnerStatuses"]]


def posts(actions):
    return [f"{request.ip}:{request.port}{request.path}" for request in actions.requests]


def learner_events(actions):
    return [(event.reason, event.message) for event in actions.events if event.reason.startswith("Learner")]


def inherited(manifest):
    variables = manifest["spec"]["containers"][0]["env"]
    return pod_status.read_failures({each["name"]: each.get("value", "") for each in variables})


def crash(run, rank, state, failures, **fields):
    cause = {"restarts": failures, "exit_code": 137, "message": "killed"}
    run.supervise(rank, state, failures=failures, **cause | fields)


def test_pods_are_counted_in_learners_and_the_steady_state_is_quiet(shared):
    run = shared(learners=6)
    assert made(run.step()) == ["pong-0", "pong-4"]
    run.start()
    assert (run.status["state"], run.status["ready"], run.status["learners"]) == ("Running", "6/6", 6)
    assert column(run, "pod") == ["pong-0"] * 4 + ["pong-4"] * 2
    assert run.condition("RingFormed")["status"] == "True"
    before = run.status
    run.supervisors.clear()  # the operator has restarted
    run.progress.clear()
    actions = run.step(after=60)
    assert (idle(actions), actions.events, run.status) == (True, (), before)


def test_a_run_without_the_field_has_no_new_status_fields(scene):
    assert column(scene().start(), "pod") == [None] * 3


def test_a_crash_counts_against_one_learner_and_touches_no_pod(shared):
    run = shared().start()
    crash(run, 5, "backoff", 1)
    actions = run.step()
    ((reason, message),) = learner_events(actions)
    assert (reason, idle(actions)) == ("LearnerRestarted", True)
    assert all(words in message for words in ("learner 5 in pong-4", "killed", "SIGKILL"))
    assert (run.status["state"], run.status["ready"], run.entry(5)["state"]) == ("Degraded", "7/8", "backing off")
    assert column(run, "failures") == [0, 0, 0, 0, 0, 1, 0, 0]
    for state in ("backoff", "starting", "running"):
        run.supervise(5, state)
        assert learner_events(run.step(after=1)) == []
    assert (run.status["state"], run.entry(5)["failures"]) == ("Running", 1)


def test_a_restart_between_two_polls_is_reported_even_if_the_count_was_reset(shared):
    run = shared().start()
    for restarts in (1, 2):
        crash(run, 2, "running", 1, restarts=restarts)
        assert [reason for reason, _ in learner_events(run.step(after=700))] == ["LearnerRestarted"]
        assert (run.status["state"], run.entry(2)["lastFailure"]["process"]) == ("Running", restarts)


@pytest.mark.parametrize(
    ("spec", "ranks", "state", "reason"),
    [
        ({}, [1], "Degraded", None),
        ({"runPolicy": {"backoffLimit": 0, "minLearners": 7}}, [1, 6], "Failed", "TooFewLearners"),
        ({"algorithm": "IMPALA"}, [1], "Degraded", None),
        ({"algorithm": "IMPALA"}, [0], "Failed", "EssentialLearnerFailed"),
        ({"algorithm": "A2C"}, [6], "Failed", "EssentialLearnerFailed"),
    ],
)
def test_a_learner_that_fails_for_good_is_left_out(shared, spec, ranks, state, reason):
    run = shared(**{"runPolicy": {"backoffLimit": 0}, **spec}).start()
    for rank in ranks:
        crash(run, rank, "failed", 1)
    actions = run.step()
    assert [reason for reason, _ in learner_events(actions)] == ["LearnerFailed"] * len(ranks)
    assert (run.status["state"], run.condition("Failed").get("reason"), deleted(actions)) == (state, reason, [])


def test_a_lowered_limit_does_not_fail_a_learner_that_runs(shared):
    run = shared(algorithm="A2C").start()
    crash(run, 1, "running", 2)
    run.step()
    run.edit(runPolicy={"backoffLimit": 0})
    run.step()
    run.supervisors.clear()
    run.step()
    assert run.status["state"] == "Running"


def test_a_lost_pod_costs_only_its_learners_and_its_successor_inherits_their_counts(shared):
    run = shared(runPolicy={"backoffLimit": 2}).start()
    crash(run, 4, "running", 2)
    crash(run, 5, "failed", 3)
    crash(run, 6, "failed", 1, exit_code=2)
    run.step()
    run.evict(4, removed=True)
    actions = run.step(after=60)
    assert (made(actions), deleted(actions), run.status["ready"]) == (["pong-4"], [], "4/8")
    assert inherited(actions.create[0]) == ({4: 2, 5: 3}, {6})
    assert [reason for reason, _ in learner_events(actions)] == ["LearnerDisrupted"]
    run.pod(4, uid="second", phase="Pending", ready=False)
    run.step()
    assert column(run, "state")[4:] == ["starting", "failed", "failed", "starting"]
    run.pod(4, phase="Running", ready=True)
    for rank, state, failures in ((4, "running", 2), (5, "failed", 3), (6, "failed", 0), (7, "running", 0)):
        run.supervise(rank, state, failures=failures)
    assert learner_events(run.step()) == []
    assert (column(run, "failures")[4:], run.status["ready"]) == ([2, 3, 1, 0], "6/8")


def test_the_failure_of_a_whole_pod_counts_once_for_each_learner_before_the_pod_is_deleted(shared):
    run = shared(runPolicy={"backoffLimit": 1}).start()
    crash(run, 4, "running", 1)
    crash(run, 5, "failed", 2)
    run.step()
    run.fail(4, exit_code=137, termination_reason="OOMKilled")
    assert deleted(run.decide(after=60)) == []
    run.step()
    assert deleted(run.step(after=1)) == ["pong-4"]
    assert column(run, "failures") == [0, 0, 0, 0, 2, 2, 1, 1]
    assert column(run, "state")[4:] == ["failed", "failed", "backing off", "backing off"]
    del run.pods["pong-4"]
    assert inherited(run.step().create[0]) == ({4: 2, 5: 2, 6: 1, 7: 1}, set())


def test_a_pod_whose_learners_have_all_failed_is_kept_until_a_new_rank_needs_it(shared):
    run = shared(learners=6, runPolicy={"backoffLimit": 1}).start()
    last = tuple(LearnerState(rank=rank, state="failed", restarts=2, failures=2, exit_code=1) for rank in (4, 5))
    run.fail(4, last_learners=last)  # before any poll has shown a failure
    actions = run.step()
    assert column(run, "failures") == [0, 0, 0, 0, 2, 2]
    assert [each["kind"] for each in actions.apply] == ["PodDisruptionBudget"]
    assert idle(run.step(after=600))
    run.edit(learners=7)
    assert deleted(run.step()) == ["pong-4"]
    del run.pods["pong-4"]
    assert inherited(run.step().create[0]) == ({4: 2, 5: 2}, set())


def test_scaling_from_8_to_6_to_10_to_3_touches_only_pods_that_are_new_or_empty(shared):
    run = shared().start()
    run.edit(learners=6)
    actions = run.step()
    assert (made(actions), deleted(actions), run.status["ready"]) == ([], [], "6/6")
    assert [each.name for each in actions.annotate] == ["pong-0", "pong-4"]
    del run.supervisors["pong-4"].learners[6], run.supervisors["pong-4"].learners[7]
    run.edit(learners=10)
    actions = run.step()
    assert (made(actions), deleted(actions), run.status["ready"]) == (["pong-8"], [], "6/10")
    run.pod(8)
    run.edit(learners=3)
    assert deleted(run.step()) == ["pong-4", "pong-8"]


def test_a_rank_that_joins_a_pod_was_not_hit_by_its_earlier_eviction(shared):
    run = shared(learners=1).start()
    run.evict(0, removed=True)
    run.step()
    run.pod(0, uid="second")
    run.start().edit(learners=2)
    assert (learner_events(run.step()), run.condition("PodsReady")["reason"]) == ([], "Waiting")


def test_learners_on_a_silent_node_are_not_ready_whatever_their_supervisor_last_said(shared):
    run = shared().start()
    run.pod(4, ready=False)
    run.step()
    assert run.status["ready"] == "4/8"


def test_a_supervisor_that_cannot_be_reached_is_named(shared):
    run = shared(learners=4)
    run.step()
    run.pod(0)
    run.step()
    assert run.condition("PodsReady")["reason"] == "SupervisorUnreachable"
    assert "7069" in run.status["message"]


def test_an_invalid_spec_keeps_counting_learners(shared):
    run = shared().start()
    run.edit(totalSteps=-1)
    run.step()
    assert (run.status["state"], run.status["ready"]) == ("Running", "8/8")


def test_every_learner_is_released_at_its_own_port(shared):
    run = shared(learners=6).start().end()
    actions = run.step(after=1)
    ports = [("0", 7071), ("0", 7073), ("0", 7075), ("0", 7077), ("4", 7071), ("4", 7073)]
    assert posts(actions) == [f"10.0.0.{pod}:{port}/release" for pod, port in ports]
    run.pod(0, phase="Succeeded", ready=False)
    assert deleted(run.step(after=30)) == ["pong-4"]


@pytest.mark.parametrize("state", ["starting", "backoff"])
def test_a_learner_that_has_not_joined_by_the_end_is_stopped_and_its_pod_stays(shared, state):
    run = shared().start()
    crash(run, 5, state, 1)
    del run.progress[5]
    run.step()
    for rank in list(run.progress):
        run.answer(rank, state="finished")
    assert made(run.step()) == [], "it may come back from its checkpoint"
    actions = run.step(after=60)
    assert (made(actions), deleted(actions)) == (["pong-results"], [])
    assert posts(actions) == ["10.0.0.4:7069/learners/5/stop"]
    run.supervise(5, "stopped")
    assert posts(run.step()) == []


def test_an_extended_run_restarts_its_finished_learners_in_their_pods(shared):
    run = shared(learners=2, totalSteps=300).start().finish()
    run.pod(0, temporary_output=True)
    run.edit(totalSteps=10_000)
    assert deleted(run.step()) == ["pong-results"]
    del run.pods["pong-results"]
    actions = run.step()
    assert (deleted(actions), posts(actions)) == ([], [f"10.0.0.0:7069/learners/{rank}/stop" for rank in (0, 1)])
    for rank in (0, 1):
        run.supervise(rank, "stopped")
    report = run.supervisors["pong-0"]
    run.supervisors["pong-0"] = dataclasses.replace(report, epoch=0)
    assert posts(run.step()) == [], "they would finish again under the old plan"
    run.supervisors["pong-0"] = report
    assert posts(run.step()) == [f"10.0.0.0:7069/learners/{rank}/start" for rank in (0, 1)]
    assert column(run, "failures") == [0, 0]


def test_under_a_full_quota_a_learner_in_a_shared_pod_makes_and_serves_the_model(shared):
    run = shared(learners=3, checkpoint=EPHEMERAL, runPolicy={"backoffLimit": 0}).start()
    crash(run, 0, "failed", 1)

    def answer(rank, state):
        run.answer(rank, state="finished", results=ResultsProgress(pod_uid=run.pod_of(rank).uid, state=state))

    answer(1, "idle")
    answer(2, "idle")
    assert made(run.step()) == ["pong-results"]
    refused = with_problem(run.status, "Refused", "exceeded quota", generation=1, now=run.now)
    run.run = dataclasses.replace(run.run, status=refused)
    assert posts(run.step()) == [], "the choice is written first"
    assert run.status["results"] == {"host": "pong-0", "hostRank": 1}
    assert posts(run.step(after=1)) == ["10.0.0.0:7073/finalize"]
    answer(1, "ready")
    run.step()
    assert (run.status["finalModel"]["location"], run.status["finalModel"]["port"]) == ("pod/pong-0", 7073)

    actions = run.step(after=1)
    assert posts(actions) == ["10.0.0.0:7071/release", "10.0.0.0:7075/release"]
    assert actions.create[0]["spec"]["containers"][0]["command"][-1] == "pong-0.pong.default.svc:7073"
    assert column(run, "ready") == [False, True, False]
    assert deleted(run.step(after=600)) == []
    run.pod(None)
    run.step()
    assert "port" not in run.status["finalModel"]
    assert "10.0.0.0:7073/release" in posts(run.step(after=1))
