"""The status gives the present cause: stalls, the loss of every learner, and successors with problems of their own."""

import pytest

from gala_operator.observed import Silence

NO_CODE = (
    'FailedMount: MountVolume.SetUp failed for volume "gala-code" : [configmap "a" not found, configmap "b" not found]'
)
PREPARING = {"phase": "Pending", "ready": False, "waiting_reason": "ContainerCreating"}


def progressing(run):
    return run.condition("Progressing")["status"], run.condition("Progressing")["reason"]


def silence(run, rank, seconds):
    run.silences[rank] = Silence(pod_uid=run.pod_of(rank).uid, began=0.0, seconds=seconds)


@pytest.mark.parametrize("per_pod", [1, 3])
def test_a_run_stands_still_once_all_its_learners_do_and_names_the_one_that_the_others_wait_for(scene, per_pod):
    run = scene(worker={"learnersPerPod": per_pod}).start()
    run.answer(2, stalled_seconds=40.0)
    [event] = run.step(after=100).events
    assert (event.type, event.reason, event.message) == ("Warning", "LearnerStalled", run.status["message"])
    assert run.entry(2)["stall"] == {"reason": "NoSteps", "time": f"{run.at(80):%Y-%m-%dT%H:%M:%SZ}"}
    assert (progressing(run), run.status["stepsPerSecond"]) == (("True", "Training"), 20.0)

    for rank in (0, 1):
        run.answer(rank, state="waiting", stalled_seconds=35.0)
    assert run.step(after=20).events == ()
    assert (run.status["state"], progressing(run), run.status["stepsPerSecond"]) == (
        "Running",
        ("False", "NoProgress"),
        0,
    )
    culprit = "pong-2" if per_pod == 1 else "learner 2"
    for message in (run.status["message"], run.condition("Progressing")["message"].lower()):
        assert culprit in message
        assert "3 of 3" in message
        assert "are training" not in message

    stalled = run.status
    run.answer(2, stalled_seconds=61.7)
    assert run.step(after=20).status == stalled, "a lasting stall causes no writes"
    run.progress.clear()
    assert run.step(after=20).status == stalled, "it outlasts a restart of the operator"

    for rank in range(3):
        run.answer(rank)
    run.step(after=20)
    assert (run.status["message"], progressing(run)) == ("All learners are training.", ("True", "Training"))
    assert "stall" not in run.entry(2)


def test_learners_that_stop_answering_are_reported_before_kubernetes_notices_their_node(scene):
    run = scene(learners=2).start().place("a", "a")
    silence(run, 0, 3.0)
    run.silences[1] = Silence(pod_uid="an earlier pod", began=0.0, seconds=99.0)
    assert run.step(after=20).status["message"] == "All learners are training."
    silence(run, 0, 13.0)
    silence(run, 1, 13.0)
    run.step(after=10)
    assert (progressing(run), run.entry(0)["stall"]["reason"]) == (("False", "NoProgress"), "NoAnswer")
    assert "pong-0 on node a" in run.status["message"]


@pytest.mark.parametrize("learners", [1, 3])
def test_a_run_that_has_lost_every_learner_is_degraded_until_it_is_resumed(scene, learners):
    run = scene(learners=learners).start()
    for rank in range(learners):
        run.evict(rank, removed=True)
    assert "RingDegraded" in [event.reason for event in run.step(after=5).events]
    for rank in range(learners):
        run.pod(rank, uid=f"successor-{rank}", ready=False)
    run.step(after=5)
    assert (run.status["state"], progressing(run)) == ("Degraded", ("False", "NoLearners"))
    assert "EvictionByEvictionAPI" in run.status["message"]

    run.edit(runPolicy={"suspend": True})
    run.pods.clear()
    run.step()
    run.edit(runPolicy={})
    run.step()
    run.pod(0, uid="resumed", ready=False)
    assert run.step().status["state"] == "Starting"


@pytest.fixture(params=["Disrupted", "Error"])
def replaced(scene, request):
    """A run whose pod pong-1 has just been replaced, after a disruption or a failure."""
    run = scene().start()
    if request.param == "Disrupted":
        run.evict(1, removed=True)
    else:
        run.fail(1)
    run.step()
    run.pods.pop("pong-1", None)
    run.step(after=2)
    run.pod(1, uid="successor", attempt=run.entry(1)["failures"], **PREPARING)
    run.step()
    assert run.condition("PodsReady")["reason"] == request.param
    return run


def test_the_kubelets_warning_about_a_successor_replaces_the_cause_of_its_predecessors_end(replaced):
    replaced.pod(1, warning=NO_CODE)
    [event] = replaced.step(after=10).events
    assert (event.type, event.reason) == ("Warning", "ContainerCreating")
    assert all(part in replaced.status["message"] for part in ("pong-1", NO_CODE, "submit"))
    assert not any(part in replaced.status["message"] for part in ("Eviction", "ValueError"))
    replaced.pod(1, warning="FailedAttachVolume: Multi-Attach error")
    assert replaced.step(after=10).status["message"].endswith("Multi-Attach error")


def test_a_predecessors_end_explains_only_the_first_minute_of_its_successor(replaced):
    replaced.pod(1, phase="Running", waiting_reason=None)
    replaced.step(after=30)
    assert replaced.decide().requeue_at == replaced.at(replaced.seconds + 30)
    replaced.step(after=30)
    assert replaced.condition("PodsReady")["reason"] == "Waiting"
