"""Real learners whose correction is worse deliver the controller, and keep what their training has seen."""

import pytest

from valve_run import VALVE, check_delivery

pytestmark = [pytest.mark.processes, pytest.mark.timeout(900)]


def test_an_actors_readings_outlast_a_resume_and_reach_a_warm_start(live_run, monkeypatch):
    def finish(name, steps, *options, env=None, **fields):
        spec = VALVE | {"algorithm": "A3C", "learners": 2, "totalSteps": steps, "worker": {"gpus": 0}} | fields
        document = {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": name}, "spec": spec}
        run = live_run(document, *options, env=env)
        assert run.process.wait(280) == 1, run.log.read_text()
        assert "the controller itself" in run.log.read_text()
        return run

    first = finish("valve", 200, env={"DEAD_RANK": "1"})
    assert sum("missingReadings" in each for each in first.events(1, "correction")) == 2
    finish("valve", 400, "--output", str(first.directory.parent))
    assert first.events(0, "resumed")
    check_delivery(first.directory, monkeypatch)
    policy = {"pretrained": str(first.directory / "final/model.safetensors")}
    check_delivery(finish("warm", 200, algorithm="GALA-A2C", learners=1, policy=policy).directory, monkeypatch)
