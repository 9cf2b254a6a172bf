"""`gala run` of a correction that names no algorithm: it gets GALA-MB, or GALA-SAC if it sees images."""

import os
import signal
from pathlib import Path

import numpy as np
import onnx
import onnxruntime
import pytest

import controlled_plants
import gala
from gala.errors import SimulatorError
from gala.formats import model_card
from gala.report.read import read_run
from gala.report.run_figures import learned_model
from gala_worker import export
from valve_run import VALVE, check_delivery

pytestmark = [pytest.mark.processes, pytest.mark.timeout(900)]


def test_images_get_sac_unless_the_document_names_another_algorithm(tmp_path, capsys, monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "support/environments")
    environment = {"id": "slow_dial:FilmedDial", "simulators": 1, "controller": {"id": "zero", "correction": True}}
    settings = {"name": "filmed", "environment": environment, "evaluation": {"episodes": 1}, "output": tmp_path}
    with pytest.raises(SimulatorError, match=r"GALA-MB needs observations without images.*use GALA-SAC"):
        gala.train(algorithm="GALA-MB", **settings)
    for verb, steps in (("starts", 16), ("resumes", 32)):
        run = gala.train(total_steps=steps, **settings)
        printed = "".join(capsys.readouterr())
        assert f"filmed {verb}: GALA-SAC" in printed
        assert "GALA-MB" not in printed
        assert verb == "resumes" or "the observations have images, so the run gets GALA-SAC" in printed
        assert read_run(run.path).spec["algorithm"] == "GALA-SAC"


def test_a_killed_ring_resumes_with_its_model_and_its_export_has_only_the_policy(live_run, monkeypatch):
    controller = {"id": "controlled_plants:proportional", "kwargs": {"gain": 0.0}, "correction": True}
    spec = {"learners": 2, "totalSteps": 4000, "seed": 1, "worker": {"gpus": 0}}
    spec["environment"] = {"id": "controlled_plants:Oven", "simulators": 2, "controller": controller}
    spec |= {"hyperparameters": {"gradientStepsPerStep": 0.05}, "checkpoint": {"everySteps": 400}}
    spec["evaluation"] = {"everySteps": 0, "episodes": 20}
    document = {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "oven"}, "spec": spec}
    env = {"PYTHONPATH": str(Path(controlled_plants.__file__).parent)}
    run = live_run(document, env=env)
    run.until(lambda: all(len(run.events(rank, "checkpoint")) >= 2 for rank in (0, 1)), "two checkpoints", 600)
    os.kill(run.process.pid, signal.SIGSTOP)  # it would restart them, and without it they would save
    for rank in (0, 1):
        os.kill(run.pid(rank), signal.SIGKILL)
    run.kill()
    assert not run.events(0, "finished")

    resumed = live_run(document, "--output", str(run.directory.parent), env=env)
    assert resumed.process.wait() == 0, resumed.log.read_text()
    assert all(run.events(rank, "resumed", "joined") for rank in (0, 1))
    compared, last = run.card()["controller"], run.records(0, "train")[-1]
    assert (run.card()["spec"]["algorithm"], compared["verdict"]) == ("GALA-MB", "better")
    assert compared["difference"] > 4  # of at most 8
    assert last["skippedUpdates"] == 0
    # At this ratio, some updates have no gradient step, and so no prediction.
    predicted = [each["predictedGain"] for each in run.records(0, "train") if "predictedGain" in each]
    assert predicted[-1] == pytest.approx(compared["difference"], rel=0.5)
    assert learned_model.plot_errors(stored := read_run(run.directory))
    assert [name for _, name in learned_model.plot_gain(stored).legend] == ["predicted", "real"]
    assert "policy entropy" not in (run.directory / "report.html").read_text()  # it has none, so no empty panel
    assert model_card.read_metadata(run.directory / "final/model.safetensors")["format"] == "gala-model/9"

    monkeypatch.chdir(run.directory)
    assert export.main([".", "oven.onnx"]) == 0
    assert sum(np.prod(each.dims) for each in onnx.load("oven.onnx").graph.initializer) < 5000  # the model has 60,000
    demands = np.linspace(-0.9, 0.9, 9, dtype=np.float32)[:, None]
    inputs = {"observation": demands, "controller_action": np.full_like(demands, 1000)}
    (powers,) = onnxruntime.InferenceSession("oven.onnx").run(["action"], inputs)
    assert powers == pytest.approx(gala.load(run.directory, controlled_plants.Oven()).predict(demands)[0], abs=0.05)
    assert np.abs(powers - 1000 - 400 * demands).mean() < 100


def test_a_correction_that_is_worse_delivers_the_controller(live_run, monkeypatch):
    spec = VALVE | {"worker": {"gpus": 0}}
    document = {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "valve"}, "spec": spec}
    run = live_run(document, env={"DEAD_RANK": "0"})
    assert run.process.wait(600) == 1, run.log.read_text()
    assert (run.card()["spec"]["algorithm"], run.card()["controller"]["verdict"]) == ("GALA-MB", "worse")
    check_delivery(run.directory, monkeypatch)
