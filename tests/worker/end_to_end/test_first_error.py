"""An error that repeats before the first update ends the run with its remedy."""

import inspect
from pathlib import Path

import pytest

from gala.errors import SimulatorError, describe_exception
from gala.spec import Environment
from gala_worker.environments import make_simulators
from single_plant import Plant

PATH = {"PYTHONPATH": str(Path(inspect.getfile(Plant)).parent)}


def make_run(**environment):
    spec = {
        "algorithm": "GALA-PPO",
        "environment": {"id": "single_plant:Plant", "simulators": 2, **environment},
        "hyperparameters": {"rolloutLength": 16, "minibatches": 1, "epochs": 1},
        "learners": 1,
        "totalSteps": 64,
        "evaluation": {"episodes": 3},
        "worker": {"gpus": 0},
    }
    return {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "plant"}, "spec": spec}


@pytest.mark.processes
def test_a_simulator_that_needs_its_own_process_ends_the_run_after_one_restart(live_run):
    run = live_run(make_run(), env=PATH)
    assert run.process.wait(500) == 2, run.log.read_text()
    log = run.log.read_text()
    assert ("restart 1 of" in log, "restart 2 of" in log, "resumes the run" in log) == (True, False, False)
    assert all(part in log.splitlines()[-1] for part in ("already open", "spec.environment.processes: 2"))

    mended = live_run(make_run(processes=2), env=PATH)
    assert mended.process.wait(500) == 0, mended.log.read_text()
    assert mended.card()["evaluation"]["greedy"]["meanReturn"] == 1


def test_a_constructor_that_needs_its_own_process_gets_the_remedy_too(monkeypatch):
    monkeypatch.setattr(Plant, "owner", None)
    with pytest.raises(SimulatorError, match=r"already open.*spec\.environment\.processes: 3"):
        make_simulators(Environment(id="single_plant:Plant", simulators=3, kwargs={"opens_at_once": True}), 3)


def test_a_server_that_is_late_is_not_blamed_on_the_process(monkeypatch):
    def refuse(self):
        raise ConnectionRefusedError

    monkeypatch.setattr(Plant, "open", refuse)
    with pytest.raises(ConnectionRefusedError) as caught:
        make_simulators(Environment(id="single_plant:Plant"), 2).reset(0)
    assert "processes" not in describe_exception(caught.value)
