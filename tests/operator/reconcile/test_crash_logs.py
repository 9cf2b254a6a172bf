"""`status.crashLogs` keeps the end of each rank's last failure after its pod is gone."""

from gala.crd.status_schema import MAX_CRASH_LOGS
from gala.formats.pod_status import LearnerState


def logs(run):
    return [(entry.get("rank"), entry["log"]) for entry in run.status.get("crashLogs", ())]


def test_a_log_is_recorded_before_its_pod_is_deleted_and_outlasts_a_suspension_and_the_end(scene):
    run = scene().start()
    run.fail(1, termination_message="first")
    run.evict(2)
    assert not run.step(after=0.5).delete
    assert logs(run) == [(1, "first")]
    del run.pods["pong-1"]
    run.step(after=5)
    run.fail(1, uid="second", attempt=1, termination_message="2nd", exit_code=137, termination_reason="OOMKilled")
    run.step()
    [entry] = run.status["crashLogs"]
    assert (entry["log"], entry["reason"], entry["exitCode"]) == ("2nd", "OOMKilled", 137)

    run.edit(runPolicy={"suspend": True})
    run.pods.clear()
    run.step()
    run.edit(runPolicy={})
    run.start().finish()
    run.fail(None, termination_message="no model")
    run.step()
    run.pod(None, phase="Running", ready=True, uid="again", attempt=1)
    run.answer_results()
    run.step()
    run.step()
    assert (run.status["state"], logs(run)) == ("Succeeded", [(None, "no model"), (1, "2nd")])


def test_only_the_newest_are_kept_and_the_choice_is_stable(scene):
    run = scene(learners=MAX_CRASH_LOGS + 4, runPolicy={"backoffLimit": 0}).start()
    for rank in range(MAX_CRASH_LOGS + 2):
        run.seconds += 1.5
        run.fail(rank, termination_message="x" * 5000 + str(rank))
    recorded = run.step().status
    assert [rank for rank, _ in logs(run)] == list(range(MAX_CRASH_LOGS + 1, 1, -1))
    assert all(len(log) == 2000 and log.endswith(str(rank)) for rank, log in logs(run))
    assert run.step(after=1).status == recorded


def test_a_shared_pods_supervisor_supplies_the_log_of_each_learner(scene):
    run = scene(learners=4, worker={"learnersPerPod": 2}, runPolicy={"backoffLimit": 1}).start()
    run.supervise(1, restarts=1, failures=1, exit_code=1, log="a long traceback")
    run.step(after=0.5)
    assert logs(run) == [(1, "a long traceback")]
    cut = {"state": "failed", "exit_code": 1, "log": "traceback"}
    last = (LearnerState(rank=0, restarts=2, failures=2, **cut), LearnerState(rank=1, restarts=1, failures=2, **cut))
    run.fail(0, last_learners=last)
    run.step(after=5)
    assert logs(run) == [(0, "traceback"), (1, "a long traceback")]
