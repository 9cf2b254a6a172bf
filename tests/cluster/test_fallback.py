"""A run whose correction is worse fails its gate, and delivers the controller."""

import subprocess
import sys

import pytest

from valve_run import VALVE, check_delivery


@pytest.mark.usefixtures("operator")
def test_the_fetched_model_is_the_controller(namespace, slow_pole, tmp_path, monkeypatch):
    namespace.apply(slow_pole("valve", env={"DEAD_RANK": "0", "STEP_SECONDS": "0"}, learners=1, **VALVE))
    compared = (status := namespace.wait_state("valve", "Succeeded", "Failed"))["finalModel"]["controller"]
    assert (status["state"], compared["verdict"], compared["delivered"]) == ("Failed", "worse", True)
    command = [sys.executable, "-P", "-m", "gala", "fetch", "valve", "-n", namespace.name]
    done = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path, env=namespace.cluster.environment)
    assert "the controller itself" in done.stdout, done.stdout + done.stderr
    check_delivery(tmp_path / "runs/valve", monkeypatch)
