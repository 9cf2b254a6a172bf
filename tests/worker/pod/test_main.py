"""`python -m gala_worker.pod` as a process, with the launcher tests' fake worker for its learners."""

import io
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from gala import names
from gala.formats import access, pod_status
from gala.plan import plan
from gala.processes import gpus
from gala_worker.pod.process import PodLog
from gala_worker.pod.runner import PodRunner
from gala_worker.system.config import WorkerConfig
from local_pods import LocalPods
from local_run import a_run
from waiting import eventually

pytestmark = pytest.mark.processes

FAKE_WORKER = Path(__file__).parents[2] / "support/common/fake_worker.py"
WITH_SIMULATOR = ("sh", "-c", 'sleep 600 & echo "simulator $!"; exec "$@"', "sh", sys.executable, str(FAKE_WORKER))
"""A learner with a child process, which is orphaned when the learner is killed."""


def shared(learners, backoff_limit=2):
    return a_run(learners=learners, worker={"learnersPerPod": 3}, runPolicy={"backoffLimit": backoff_limit})


@pytest.fixture
def pods(tmp_path):
    with LocalPods(tmp_path / "runs/pole", command=WITH_SIMULATOR, env={names.ENV_THREADS: "7"}) as made:
        for rank in range(6):
            (made.directory / names.learner_directory(rank)).mkdir()
        yield made


def notes(pods, rank, event):
    lines = (pods.directory / f"learner-{rank}/notes.jsonl").read_text().splitlines()
    return [note for note in map(json.loads, lines) if note["event"] == event]


def test_a_pod_restarts_and_scales_its_learners_and_stops_them_on_sigterm(pods):
    pods.apply(shared(5))
    pods.start(3, **pod_status.failures_environment({4: 1}))
    eventually(lambda: pods.ready(3) == [3, 4], 120)
    assert (pods.request(3, "GET", "/healthz"), pods.request(3, "GET", "/readyz")) == (200, 200)
    assert "[learner 4] fake worker 4 started\n" in pods.log(3)
    [started] = notes(pods, 4, "started")
    assert (started["env"]["GALA_THREADS"], started["env"]["OMP_NUM_THREADS"]) == ("2", "2")
    assert "torch" not in Path(f"/proc/{pods.processes[3].pid}/maps").read_text()

    simulator = Path("/proc", pods.log(3).partition("[learner 4] simulator ")[2].split()[0])
    assert simulator.exists()
    os.kill(pods.pid(3, 4), signal.SIGKILL)
    eventually(lambda: (learner := pods.learners(3).get(4)) and learner.restarts == 1 and learner.ready)
    assert (pods.learners(3)[4].failures, pods.learners(3)[4].exit_code) == (2, 137)
    assert not simulator.exists(), "the orphan is killed and reaped"
    first, second = (int(note["env"]["GALA_INCARNATION"]) for note in notes(pods, 4, "started"))
    assert first < second

    pods.apply(shared(6))
    eventually(lambda: pods.ready(3) == [3, 4, 5])
    pods.apply(shared(5))
    eventually(lambda: "learner 5 has left the ring" in pods.log(3))
    assert pods.status(3).items() >= {"run": "pole", "uid": "uid-1", "epoch": 2}.items()
    assert pods.request(3, "POST", pod_status.command_path(5, pod_status.STOP)) == 404

    assert pods.request(3, "POST", pod_status.command_path(4, pod_status.STOP)) == 204
    eventually(lambda: (learner := pods.learners(3).get(4)) and learner.state == "stopped")
    assert pods.request(3, "POST", pod_status.command_path(4, pod_status.START)) == 204
    eventually(lambda: pods.ready(3) == [3, 4])

    pods.processes[3].terminate()
    assert pods.processes[3].wait(120) == 143
    assert (len(notes(pods, 3, "started")), len(notes(pods, 3, "stopped"))) == (1, 1)
    last = pod_status.parse_termination(pods.termination_log(3).read_text())
    assert [(each.state, each.failures) for each in last] == [("stopped", 0), ("stopped", 2)]


def test_a_supervisor_obeys_only_the_operator_whose_digest_is_mounted(pods, tmp_path):
    (token := tmp_path / "token").write_text("of-the-run")
    (digest := tmp_path / "digest").write_text("none")
    pods.apply(shared(1))
    pods.start(0, **{names.ENV_TOKEN_FILE: str(token), names.ENV_OPERATOR_FILE: str(digest)})
    eventually(lambda: pods.ready(0) == [0], 120)
    assert (pods.request(0, "GET", "/healthz"), pods.request(0, "GET", "/readyz")) == (200, 200)

    def stop(token):  # from localhost, like a port-forward
        return pods.request(0, "POST", pod_status.command_path(0, pod_status.STOP), token)

    assert {stop(each) for each in ("", "none", "of-the-run", "first")} == {401}
    digest.write_text(access.digest("second"))
    assert {stop(each) for each in ("", "of-the-run", "first", digest.read_text())} == {401}
    assert pods.ready(0) == [0]
    assert stop("second") == 204
    eventually(lambda: (learner := pods.learners(0).get(0)) and learner.state == "stopped")


def test_a_pod_ends_with_the_message_of_its_misconfigured_learners(pods, tmp_path):
    (tmp_path / "fake-all").write_text("mistake spec.environment.id: there is no such environment")
    pods.apply(shared(2))
    pods.start(0)
    assert pods.processes[0].wait(120) == 2
    message = "spec.environment.id: there is no such environment"
    assert pods.log(0).splitlines()[-1] == message
    last = pod_status.parse_termination(pods.termination_log(0).read_text())
    assert [(each.state, each.exit_code, each.message) for each in last] == [("failed", 2, message)] * 2


def test_a_limit_raised_without_a_new_epoch_starts_a_failed_learner_and_finished_ones_end_the_pod(pods, tmp_path):
    pods.apply(shared(2))
    pods.start(0, **pod_status.failures_environment({1: 3}))
    eventually(lambda: pods.ready(0) == [0], 120)
    assert pods.learners(0)[1].state == "failed"
    pods.apply(shared(2, backoff_limit=3), new_epoch=False)
    eventually(lambda: pods.ready(0) == [0, 1])
    (tmp_path / "fake-all").write_text("finish")
    assert pods.processes[0].wait(120) == 0


def test_a_missing_plan_is_a_usage_error(tmp_path):
    env = {names.ENV_RANK: "0", names.ENV_PLAN_FILE: str(tmp_path / "plan.json"), names.ENV_OUTPUT_DIR: str(tmp_path)}
    command = [sys.executable, "-m", "gala_worker.pod", f"--termination-log={tmp_path / 'termination'}"]
    done = subprocess.run(command, env=os.environ | env, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (
        2,
        f"cannot read the plan {tmp_path}/plan.json: No such file or directory\n",
    )


def test_each_learner_has_its_gpu_first(tmp_path, monkeypatch):
    monkeypatch.setattr(gpus, "_count_gpus", lambda environment: 2)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "GPU-a,GPU-b")
    (file := tmp_path / "plan.json").write_text((planned := plan(shared(3))).to_json())
    config = WorkerConfig.from_environment({"GALA_RANK": "0", "GALA_PLAN_FILE": str(file), "GALA_OUTPUT_DIR": "."})
    runner = PodRunner(config, PodLog(log := io.BytesIO()), command=("printenv", "CUDA_VISIBLE_DEVICES"))
    assert [runner._spawn(learner).wait() for learner in planned.learners] == [0, 0, 0]
    eventually(lambda: log.getvalue().count(b"\n") == 3)
    assert sorted(log.getvalue().split(b"\n")[:-1]) == [
        b"[learner 0] GPU-a,GPU-b",
        b"[learner 1] GPU-b,GPU-a",
        b"[learner 2] GPU-a,GPU-b",
    ]
