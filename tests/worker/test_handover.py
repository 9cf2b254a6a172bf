"""Outside the readings of its training a correction hands over, says so, and tells its controller what was applied."""

import json
from contextlib import closing

import numpy as np
import onnxruntime
import pytest

import gala
from corrected_run import make_run, record_training
from gala_worker import export, finalize
from gala_worker.environments import make_simulators
from plants_at_risk import Basin, Room

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_compute_thread")]


def load(folder, plant, controller, *readings, action=0.5):
    run = make_run(folder, f"plants_at_risk:{controller}", f"plants_at_risk:{plant.__name__}")
    record_training(run, *({"observation": each, "controller_action": [action * i]} for i, each in enumerate(readings)))
    return gala.load(folder, plant(), trained=True)


@pytest.mark.parametrize(
    ("plant", "seen", "known", "unknown"),
    [
        (Basin, [[0, 0.8], [1, 1.0]], [[0, 1.39], [2.9, 0.41]], [[0, 1.41], [-2.1, 0.9], [0, -9999], [0, np.nan]]),
        (Basin, [[0, 5], [1, 5]], [[0, 5]], [[0, 5.1]]),
        (Room, [[19, -5], [21, 15]], [[20, -30], [24, 45]], [[20, -31], [20, 46], [20, -127], [20, -(2**31)], [0, 0]]),
        (Room, [[19, -40], [21, 15]], [[20, -127]], [[20, 46]]),  # the training itself has left the declared space
    ],
)
def test_predict_and_onnx_hand_over_on_the_same_readings(tmp_path, monkeypatch, plant, seen, known, unknown):
    monkeypatch.chdir(tmp_path)
    model, readings = load(tmp_path, plant, "half", *seen), np.float32(known + unknown)
    expected = [False] * len(known) + [True] * len(unknown)
    model.predict(readings[0])
    assert model.handed_over is False
    with pytest.warns(UserWarning, match="far outside those of the training, so the action is the controller's"):
        actions, _ = model.predict(readings)
    assert model.handed_over.tolist() == (actions[:, 0] == 0.5).tolist() == expected
    assert export.main([".", "model.onnx", "--trained"]) == 0
    inputs = {"observation": readings, "controller_action": np.full_like(actions, 0.5)}
    exported, handed_over = onnxruntime.InferenceSession("model.onnx").run(["action", "handed_over"], inputs)
    assert (handed_over.tolist(), exported) == (expected, pytest.approx(actions, abs=1e-5))


def test_an_onnx_file_records_the_verdict_the_limits_and_the_controller(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    evaluation = {"episodes": 6, "limits": [{"key": "level", "atMost": 0.01}]}
    record_training(make_run(tmp_path, "plants_at_risk:half", "plants_at_risk:Basin", evaluation=evaluation))
    card = finalize.finalize(tmp_path)
    assert export.main([".", "model.onnx"]) == 0
    found = onnxruntime.InferenceSession("model.onnx").get_modelmeta().custom_metadata_map
    assert json.loads(found["verdict"]).items() <= card["controller"].items()
    assert json.loads(found["verdict"])["verdict"] == card["controller"]["verdict"]
    assert json.loads(found["limits"]) == card["limits"]
    assert {"its id", "plants_at_risk.half"} <= json.loads(found["controller"]).keys()
    assert ("is the controller itself" in found["delivered"]) == card["controller"]["delivered"]


def test_predict_tells_the_controller_each_applied_action_of_the_episode(tmp_path):
    model, seen = load(tmp_path, Basin, "Observer", [0, 0], [1, 1]), np.float32([0, 0])
    first, state = model.predict(seen)
    assert first[0] != pytest.approx(0.1)
    with pytest.warns(UserWarning, match="the action is the controller's"):
        second, _ = model.predict(seen + np.nan, state)
    assert second == pytest.approx(first + 0.1)
    assert model.predict(seen)[0] == first


@pytest.mark.parametrize("correction", [True, False])
def test_a_simulator_tells_it_too(tmp_path, correction):
    environment = make_run(tmp_path, "plants_at_risk:Observer", "plants_at_risk:Basin", reach=0.5).plan.spec.environment
    controller = environment.controller.model_copy(update={"correction": correction})
    with closing(make_simulators(environment.model_copy(update={"controller": controller}), 1)) as simulators:
        seepage = simulators.reset(0)[0, 1]
        arguments = (np.float32([[0.25]]),) if correction else (None, np.ones(1, bool))
        levels = [0, *(simulators.step(*arguments).observations[0, 0] for _ in range(3))]
    assert np.diff(levels) - seepage == pytest.approx([0.375, 0.75, 1] if correction else [0.1, 0.2, 0.3], abs=1e-6)
