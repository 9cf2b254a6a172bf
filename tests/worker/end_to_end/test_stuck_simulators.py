"""A stop saves whatever the simulator is doing, and a failure in `close` does not fail a finished run."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from gala.processes.closing import NOTICE
from gala.run_folder.rundir import RunDirectory
from pod_access import POD_VARIABLES
from replay_parts import count_steps, read_parts
from waiting import PATIENCE_SECONDS, eventually
from worker_harness import WorkerHarness

pytestmark = [pytest.mark.processes, pytest.mark.timeout(600)]

SAC = {"algorithm": "GALA-SAC", "hyperparameters": {"gradientStepsPerStep": 0.05, "minibatchSteps": 16}}
PPO = {"algorithm": "GALA-PPO", "hyperparameters": {"rolloutLength": 20, "epochs": 1, "minibatches": 1}}


def describe_dial(folder, fault, call, after):
    kwargs = {"folder": str(folder), "fault": fault, "call": call, "after": after}
    return {"id": "stuck_dial:Dial", "simulators": 1, "kwargs": kwargs}


@pytest.fixture
def harness(tmp_path, monkeypatch):
    return WorkerHarness(tmp_path, monkeypatch)


@pytest.fixture
def start(harness, request):
    """A function that starts a lone learner, whose grace period is 4 s."""

    def start(fault, call, after, spec, *prefix, **variables):
        worker = {"gpus": 0, "podTemplate": {"spec": {"terminationGracePeriodSeconds": 4}}}
        harness.write_plan(
            learners=1, environment=describe_dial(harness.folder, fault, call, after), worker=worker, **spec
        )
        variables |= {"GALA_RANK": "0", "GALA_INCARNATION": "1", "GALA_PLAN_FILE": str(harness.folder / "plan.json")}
        variables |= {"GALA_OUTPUT_DIR": str(harness.folder / "led")}
        variables |= {"PYTHONPATH": str(Path(__file__).parents[2] / "support/environments")}
        process = subprocess.Popen([*prefix, sys.executable, "-P", "-m", "gala_worker"], env=os.environ | variables)
        request.addfinalizer(process.wait)
        request.addfinalizer(process.kill)
        eventually((harness.folder / "fired").exists)
        return process

    return start


@pytest.mark.parametrize(
    ("fault", "call", "spec", "number", "saved"),
    [
        pytest.param("python", "step", SAC, signal.SIGTERM, 50, id="a pod is suspended"),
        pytest.param("native", "step", SAC, signal.SIGUSR1, 50, id="the time limit's warning"),
        pytest.param("native", "reset", PPO, signal.SIGUSR2, 40, id="submitit's warning"),
    ],
)
def test_a_stop_during_a_call_that_never_returns_saves(harness, start, fault, call, spec, number, saved):
    process = start(fault, call, 50, spec)
    process.send_signal(number)
    assert process.wait(PATIENCE_SECONDS) == 143
    assert RunDirectory(harness.folder / "led").saved_steps() == saved
    assert count_steps(read_parts(harness.learner())) == (saved if spec is SAC else 0)
    assert [each["globalSteps"] for each in harness.events() if each["event"] == "stopped"] == [saved]
    assert (harness.folder / "closed").exists() == (fault == "python")


def test_a_stop_during_the_first_reset_ends_the_learner(harness, start):
    process = start("native", "reset", 0, PPO)
    process.terminate()
    assert process.wait(PATIENCE_SECONDS) == 143
    assert not RunDirectory(harness.folder / "led").has_results()


@pytest.mark.parametrize("fault", ["crash", "gil"])
def test_a_run_whose_simulator_fails_in_close_has_a_model_a_score_and_a_notice(live_run, tmp_path, fault):
    spec = PPO | {"environment": describe_dial(tmp_path, fault, "close", 64), "learners": 1, "totalSteps": 64}
    spec |= {"runPolicy": {"backoffLimit": 0}, "evaluation": {"everySteps": 0, "episodes": 1}, "worker": {"gpus": 0}}
    run = live_run({"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "plant"}, "spec": spec})
    assert run.process.wait(500) == 0, run.log.read_text()
    assert (tmp_path / "fired").read_text() == "close\n"
    assert len(run.events(0, "started")) == len(run.events(0, "finished")) == 1
    assert "meanReturn" in run.card()["evaluation"]["greedy"]
    assert NOTICE in run.card()["notices"]
    assert "in close()" in (run.directory / "learner-0/crashes.log").read_text()


def test_a_pod_whose_simulator_crashes_in_close_still_serves_its_results(harness, start, capfd):
    in_namespace = ["unshare", "--user", "--map-root-user", "--pid", "--fork", "--kill-child", "--mount-proc"]
    if subprocess.run([*in_namespace, "true"], capture_output=True, check=False).returncode:
        pytest.skip("needs a PID namespace")
    process = start(
        "crash", "close", 64, PPO | {"totalSteps": 64}, *in_namespace, GALA_HOLD_SECONDS="1", **POD_VARIABLES
    )
    assert process.wait(500) == 0
    assert capfd.readouterr().err.count("holding the result") == 1
    assert [each["incarnation"] for each in harness.events() if each["event"] == "finished"] == [1, 2]
    assert NOTICE in json.dumps(harness.events())
    assert not list(harness.learner().glob(".closing-*"))
