"""Sidecars that fail: the learner keeps its own state, the status names them, and the run ends."""

import pytest

from action_names import finalized
from api_objects import CREATED
from gala_operator.kube.pod_events import find_warning
from gala_operator.observed import ResultsProgress
from sidecar_states import BACK_OFF, KILLED, SIDECAR, STATES, WORKER, observe

DENIED = {"state": {"terminated": {"exitCode": 2, "message": "can't open file: [Errno 13] Permission denied\n"}}}
IDLE = ResultsProgress(pod_uid="uid-pong-0", state="idle")


@pytest.mark.parametrize("per_pod", [1, 2])
@pytest.mark.parametrize(
    ("state", "words"),
    [
        (STATES["backing off"], ("OOMKilled", "7 restarts", "CrashLoopBackOff for 5m0s", "limits.memory")),
        (STATES["restarted"], ("OOMKilled", "3 restarts", "limits.memory", "--previous")),
        ({"state": KILLED, "restartCount": 5}, ("OOMKilled", "5 restarts", "back-off")),
        (STATES["exited"], ("exit code 0", "loop")),
        (STATES["unready"], ("not ready", "probes")),
        (DENIED, ("Permission denied", "securityContext.runAsUser")),
    ],
)
def test_the_status_and_one_event_name_it_and_the_learners_train_on(scene, per_pod, state, words):
    run = scene(learners=2, worker=WORKER | {"learnersPerPod": per_pod}).start()
    run.pod(0, **observe(state))
    [event] = run.step(after=60).events
    assert (event.reason, event.message in run.status["message"]) == ("SidecarFailed", True)
    assert [word for word in (*words, "kubectl logs pong-0 -c world") if word not in event.message] == []
    assert (run.status["ready"], run.entry(0)["state"]) == ("2/2", "training")
    assert run.status["complaints"][0]["ranks"] == list(range(per_pod))
    assert run.step(after=600).delete == run.step().events == ()
    assert ("complaints" in run.status) != state.get("ready", False)


@pytest.mark.parametrize(
    ("ended", "cause", "words"),
    [
        ({"exitCode": 137}, "FailedPostStartHook", "its postStart hook has failed"),
        ({"exitCode": 0, "reason": "Completed"}, "FailedPostStartHook", "its postStart hook has failed"),
        ({"exitCode": 137}, "Unhealthy", "correct its postStart hook, or else check its probes"),
        ({"exitCode": 1}, "FailedPostStartHook", "); correct the cause in its log"),
        (KILLED["terminated"], "FailedPostStartHook", "); raise its resources.limits.memory"),
    ],
)
def test_a_hook_is_named_if_the_kubelet_has_stopped_its_sidecar(scene, ended, cause, words):
    reasons = {"Started": "Normal", cause: "Warning", "Killing": "Normal", "BackOff": "Warning"}
    events = [
        {"metadata": {"resourceVersion": str(version)}, "reason": reason, "type": type_}
        for version, (reason, type_) in enumerate(reasons.items())
    ]
    run, hooked = scene(worker=WORKER).create(), SIDECAR | {"lifecycle": {"postStart": {"exec": {"command": ["no"]}}}}
    state = {"state": BACK_OFF, "lastState": {"terminated": ended}, "restartCount": 2}
    run.pod(0, **observe(state, phase="Pending", spec=hooked), warning=find_warning(events))
    run.step()
    assert words in run.status["complaints"][0]["message"]


@pytest.mark.parametrize(
    ("end", "is_cause"),
    [({}, True), ({"reason": "Error"}, False), ({"finishedAt": "2030-01-01T00:00:00Z"}, False)],
)
def test_a_learners_failure_names_a_sidecar_that_exited_first(scene, end, is_cause):
    run, failure = scene(worker=WORKER).start(), {"terminated": {"exitCode": 1, "finishedAt": CREATED}}
    run.fail(0, **observe({"state": {"terminated": KILLED["terminated"] | end}}, phase="Failed", state=failure))
    run.step()
    assert ("sidecar world" in run.entry(0)["lastFailure"]["message"]) == ("complaints" in run.status) == is_cause


def test_a_finished_learner_whose_sidecar_is_down_makes_the_model(scene):
    run = scene(learners=1, worker=WORKER).start()
    run.pod(0, **observe(STATES["backing off"]))
    run.answer(0, state="finished")
    assert run.step().create == ()
    run.answer(0, state="finished", results=IDLE)
    run.step()
    assert finalized(run.step()) == ("10.0.0.0",)
    made = ResultsProgress(pod_uid="uid-pong-0", state="ready", card={"evaluationError": "Connection refused"})
    run.answer(0, state="finished", results=made)
    run.step()
    assert (run.status["state"], run.condition("ModelAvailable")["status"]) == ("Failed", "True")
    assert "OOMKilled" in run.condition("LearnersHealthy")["message"]


@pytest.mark.parametrize("can_host", [True, False])
def test_a_results_pod_whose_sidecar_never_starts_is_given_up(scene, can_host):
    run = scene(learners=1, worker=WORKER, storage={"uri": "s3://runs"}).start().finish()
    run.answer(0, state="finished", results=IDLE if can_host else None)
    run.pod(None, **observe(STATES["backing off"], phase="Pending"))
    assert run.step(after=299).requeue_at == run.at(run.seconds + 1)
    run.step(after=1)
    actions = run.step(after=2)
    assert ([each.name for each in actions.delete], bool(finalized(actions))) == (["pong-results"], can_host)
    del run.pods["pong-results"]
    assert ["initContainers" in pod["spec"] for pod in run.step().create] == [False] * (not can_host)


def test_so_is_one_whose_sidecar_neither_starts_nor_exits(scene):
    run = scene(learners=1, worker=WORKER, storage={"uri": "s3://runs"}).start().finish()
    run.pod(None, **observe({"state": {"waiting": {"reason": "ImagePullBackOff"}}}, phase="Pending"))
    waiting = run.step(after=1799)
    assert (waiting.delete, bool(waiting.requeue_at)) == ((), True)
    run.step(after=1)
    assert [each.name for each in run.step(after=2).delete] == ["pong-results"]
