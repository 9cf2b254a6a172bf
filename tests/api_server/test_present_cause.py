"""One run's troubles in turn, as the operator and the commands tell them. The test plays kubelet and learners."""

import dataclasses
import sys
from datetime import UTC, datetime, timedelta

import pytest

from bare_api_server import wait_until
from fake_shared_pod import FakeSharedPod
from gala import cli
from gala.remote import code
from user_project import write_document, write_files

TRACEBACK = 'Traceback (most recent call last):\n  File "maze.py", line 7, in step\nValueError: no wall\n'


@pytest.fixture
def namespace(api_namespace, monkeypatch, tmp_path):
    monkeypatch.setenv("KUBECONFIG", str(api_namespace.kubeconfig))
    with api_namespace.run_operator(tmp_path / "operator.log"):
        yield api_namespace
    assert "Traceback" not in (tmp_path / "operator.log").read_text()


@pytest.fixture
def gala(monkeypatch, tmp_path, capfd):
    """Return a function that runs `gala` in a project's folder and returns (exit code, stdout, stderr)."""
    folder = write_files(tmp_path / "project", {"maze.py": ""})
    write_document(folder, learners=2, worker={"gpus": 0, "learnersPerPod": 2})
    monkeypatch.chdir(folder)

    def run(*arguments):
        monkeypatch.setattr(sys, "argv", ["gala", *arguments])
        with pytest.raises(SystemExit) as end:
            cli.main()
        return int(end.value.code or 0), *capfd.readouterr()

    return run


def wait_reason(namespace, type_, reason):
    def has_it(run):
        conditions = run.get("status", {}).get("conditions", [])
        return any((each["type"], each["reason"]) == (type_, reason) for each in conditions) and run["status"]

    return namespace.wait("galaruns", "maze", has_it)


def fail_to_mount(namespace, pod, secret):
    """Report that a pod was scheduled a while ago, and lacks the Secret of its code."""
    name, uid = pod["metadata"]["name"], pod["metadata"]["uid"]
    [volume] = [each["name"] for each in pod["spec"]["volumes"] if secret in str(each)]
    message = f'MountVolume.SetUp failed for volume "{volume}" : secret "{secret}" not found'
    event = {"apiVersion": "v1", "kind": "Event", "metadata": {"name": "mount"}, "type": "Warning"}
    about = {"kind": "Pod", "namespace": namespace.name, "name": name, "uid": uid}
    namespace.create(event | {"involvedObject": about, "reason": "FailedMount", "message": message}).checked()
    since = f"{datetime.now(UTC) - timedelta(seconds=20):%Y-%m-%dT%H:%M:%SZ}"
    container = {"name": "learner", "image": "gala", "imageID": "", "restartCount": 0, "ready": False}
    status = {
        "conditions": [{"type": "PodScheduled", "status": "True", "lastTransitionTime": since}],
        "containerStatuses": [container | {"state": {"waiting": {"reason": "ContainerCreating"}}}],
    }
    namespace.server.request("PATCH", namespace.path("pods", name, "status"), {"status": status}).checked()


def test_a_stall_crashes_the_loss_of_all_learners_and_missing_code_are_told_as_they_happen(namespace, gala):
    assert gala("submit", "galarun.yaml")[0] == 0
    code_, _, err = gala("logs", "maze", "--previous")
    assert (code_, "no log of a failure" in err) == (2, True)
    with FakeSharedPod("maze", namespace.get("galaruns", "maze")["metadata"]["uid"], range(2)).serving() as pod:
        first = namespace.start_pod("maze-0", ip=pod.ip)
        wait_reason(namespace, "RingFormed", "Formed")
        pod.answers[0] |= {"state": "waiting", "stalledSeconds": 67, "stepsPerSecond": 50}
        pod.answers[1] |= {"stalledSeconds": 68, "stepsPerSecond": 50}
        assert wait_reason(namespace, "Progressing", "NoProgress")["stepsPerSecond"] == 0
        headline = gala("status", "maze")[1].splitlines()[0]
        assert ("learner 1 in maze-0 has made no step" in headline, "are training" in headline) == (True, False)
        wait_until("an Event", lambda: "LearnerStalled" in [each["reason"] for each in namespace.items("events")])

        pod.states[1] = dataclasses.replace(pod.states[1], restarts=1, failures=1, exit_code=1, log=TRACEBACK)
        namespace.wait("galaruns", "maze", lambda run: run["status"].get("crashLogs"))
        assert gala("logs", "maze", "-p", "--tail=1")[:2] == (0, "[1] ValueError: no wall\n")

    [secret] = [each["metadata"]["name"] for each in namespace.items("secrets", code.LABEL_CODE)]
    namespace.delete("secrets", secret).checked()
    namespace.finish_pod("maze-0", 137, reason="OOMKilled", message="the last words\n")
    successor = namespace.wait("pods", "maze-0", lambda pod: pod["metadata"]["uid"] != first["metadata"]["uid"] and pod)
    assert wait_reason(namespace, "Progressing", "NoLearners")["state"] == "Degraded"
    code_, out, err = gala("logs", "maze", "0", "--previous")
    assert (code_, out, "OOMKilled, exit code 137" in err) == (0, "the last words\n", True)

    fail_to_mount(namespace, successor, secret)
    message = wait_reason(namespace, "PodsReady", "ContainerCreating")["message"]
    assert (secret in message, "submit" in message, "OOMKilled" in message) == (True, True, False)
    assert "gala logs maze --previous" in gala("status", "maze")[1]
    assert gala("submit", "galarun.yaml")[1].startswith("maze updated")
    assert namespace.get("secrets", secret)
