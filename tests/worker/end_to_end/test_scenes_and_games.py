"""Whole runs on a batched scene, on a game of several agents, and in self-play."""

import json
from pathlib import Path

import numpy as np
import pytest
import yaml

import gala
from batched_environments import PPO_SETTINGS
from gala.spec import load
from gala_worker import export
from gala_worker.environments.check import check_run
from game_environments import Echo

pytestmark = [pytest.mark.processes, pytest.mark.timeout(400)]

EXAMPLES = Path(__file__).parents[3] / "examples"
SUPPORT = str(Path(__file__).parents[2] / "support/worker")


def finish(live_run, spec, path=SUPPORT):
    document = {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "t"}}
    run = live_run(document | {"spec": {"worker": {"gpus": 0}, **spec}}, env={"PYTHONPATH": path})
    assert run.process.wait(380) == 0, run.log.read_text()
    return run


@pytest.mark.parametrize("template", ["batched", "multi-agent", "self-play"])
def test_the_templates_environment_passes_the_check(template, monkeypatch, caplog):
    monkeypatch.syspath_prepend(EXAMPLES.parent)
    check_run(load(EXAMPLES / f"{template}.yaml").spec)
    assert not caplog.text


@pytest.mark.slow
def test_no_process_of_a_run_creates_a_second_scene(live_run):
    environment = {"id": "batched_environments:Echo", "simulators": 8, "kwargs": {"once": True}}
    spec = {"algorithm": "GALA-PPO", "learners": 1, "totalSteps": 4000, "hyperparameters": PPO_SETTINGS}
    run = finish(live_run, spec | {"environment": environment, "evaluation": {"everySteps": 1000}})
    assert run.card()["evaluation"]["greedy"]["returns"] == [10] * 16  # two for each simulator
    assert "sampled" in run.card()["evaluation"]
    assert "scene already" not in (run.directory / "learner-0/log.txt").read_text()


@pytest.mark.slow
def test_a_game_is_trained_by_impala_loaded_and_exported(live_run, tmp_path):
    import onnxruntime

    settings = {"rolloutLength": 10, "batchRollouts": 8, "learningRate": 0.01, "discount": 0.5, "lossReduction": "mean"}
    environment = {"id": "game_environments:Echo", "simulators": 4}
    spec = {"algorithm": "IMPALA", "learners": 2, "totalSteps": 4000, "hyperparameters": settings}
    run = finish(live_run, spec | {"environment": environment})
    assert run.card()["evaluation"]["greedy"]["returns"] == [10] * 10
    bits = np.array([[0], [1]], np.float32)
    assert gala.load(run.directory, Echo()).predict(bits)[0].tolist() == [0, 1]
    assert export.main([str(run.directory), str(tmp_path / "game.onnx")]) == 0
    session = onnxruntime.InferenceSession(tmp_path / "game.onnx")
    assert session.run(["action"], {"observation": bits})[0].tolist() == [0, 1]


@pytest.mark.slow
def test_self_play_meets_its_earlier_models_and_beats_random_moves(live_run):
    spec = yaml.safe_load((EXAMPLES / "self-play.yaml").read_text())["spec"]
    run = finish(live_run, spec | {"totalSteps": 6000, "evaluation": {"episodes": 200}}, str(EXAMPLES.parent))
    assert run.records(0, "train")[-1]["measures"]["opponents"] >= 1
    assert run.card()["evaluation"]["greedy"]["meanReturn"] > 0.25, json.dumps(run.card()["evaluation"])
