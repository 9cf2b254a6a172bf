"""What the learners of a new run take from its actions and its pretrained model, in whole runs in this process."""

import json

import gymnasium
import numpy as np
import pytest
import safetensors.torch
from gymnasium import spaces

import gala
from gala.errors import SimulatorError
from gala.formats import conventions
from gala_worker import export
from gala_worker.checkpointing.model_file import read_model
from gala_worker.finalize import finalize
from gala_worker.plan_file import PlanFile
from network_cases import BIT, Bit, model_of, play, train

pytestmark = [pytest.mark.learning, pytest.mark.usefixtures("one_compute_thread")]

ZERO = np.zeros(1, np.float32)
RESCALE = {"id": "RescaleAction", "kwargs": {"min_action": -1.0, "max_action": 1.0}}


class Motor(gymnasium.Env):
    """One step. The best action is three quarters of the range, and every unit of error costs 1."""

    observation_space = spaces.Box(-1, 1, (1,))

    def __init__(self, high=1200):
        self.action_space, self.best = spaces.Box(0, high, (1,)), 0.75 * high

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        return ZERO.copy(), {}

    def step(self, action):
        return ZERO.copy(), -abs(float(action[0]) - self.best), True, False, {}


class Crossed(Bit):
    """`shown` has the answer, and `said` must repeat it. The other entries have the opposite."""

    def __init__(self, step=1):
        self.observation_space = spaces.Dict([("shown", BIT), ("wrong", BIT)][::step])
        self.action_space = spaces.Dict([("said", spaces.Discrete(2)), ("other", spaces.Discrete(2))][::step])

    def draw(self):
        bit = super().draw()
        return {"shown": bit, "wrong": 1 - bit}

    def step(self, action):
        return super().step(action["said"] if action["other"] != action["said"] else -1)


def run(folder, name, steps, kwargs, fields=None, **spec):
    environment = {"id": f"{__name__}:{name}", "simulators": 8, "kwargs": kwargs, **(fields or {})}
    return train(folder, "", steps, environment=environment, evaluation={"everySteps": None, "episodes": 4}, **spec)


def score(folder):
    return finalize(folder)["evaluation"]["greedy"]["meanReturn"]


def open_onnx(folder):
    import onnxruntime

    assert export.main([str(folder), str(folder / "model.onnx")]) == 0
    return onnxruntime.InferenceSession(folder / "model.onnx")


def test_a_wide_range_is_explored_also_after_a_resume(tmp_path):
    for steps in (2000, 6000):
        run(tmp_path, "Motor", steps, {})
    assert score(tmp_path) > -120
    action = gala.load(tmp_path / "final", Motor()).predict(ZERO)[0]
    assert action == pytest.approx(900, abs=120)
    assert open_onnx(tmp_path).run(["action"], {"observation": ZERO[None]})[0][0] == pytest.approx(action)


def test_the_unit_of_the_actions_does_not_matter(tmp_path):
    narrow, wide = (
        score(run(tmp_path / str(high), "Motor", 6000, {"high": high}, algorithm="GALA-A2C")) / high
        for high in (5, 500_000)
    )
    assert wide == pytest.approx(narrow, abs=0.01)
    assert wide > -0.25  # the middle of the range


@pytest.mark.parametrize("high", [1200, 1e6])
def test_an_older_run_and_its_model_keep_their_scaling(tmp_path, high):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(PlanFile, "may_widen", lambda self, run_dir: False)
        old = run(tmp_path / "old", "Motor", 128, {"high": high})
    run(old, "Motor", 256, {"high": high})
    new = run(tmp_path / "new", "Motor", 128, {"high": high}, policy={"pretrained": str(model_of(old))})
    assert max(score(old), score(new)) < 10 - 0.75 * high


def test_own_weights_and_a_bypassed_normaliser_go_with_a_wide_range(tmp_path):
    first = run(tmp_path / "first", "Motor", 128, {}, {"wrappers": [{"id": "NormalizeObservation"}]})
    model = read_model(model_of(first))
    assert model.conventions == conventions.LATEST
    safetensors.torch.save_file(model.tensors, weights := tmp_path / "weights.safetensors")
    for steps in (128, 256):
        second = run(tmp_path / "second", "Motor", steps, {}, policy={"pretrained": str(weights)})
        assert read_model(model_of(second)).conventions == conventions.WIDE


@pytest.mark.parametrize("algorithm", ["GALA-PPO", "GALA-SAC"])
def test_a_doubtful_range_is_refused_before_training(tmp_path, algorithm):
    with pytest.raises(SimulatorError, match="0 to 1000000 may be meant"):
        run(tmp_path, "Motor", 128, {"high": 1e6}, algorithm=algorithm)


@pytest.mark.filterwarnings("ignore:.*precision lowered")  # by Gymnasium's wrapper
@pytest.mark.parametrize(("wrapper", "is_explored"), [(RESCALE, True), ({"id": "ClipAction"}, False)])
def test_both_remedies_for_a_doubtful_range_work(tmp_path, wrapper, is_explored):
    run(tmp_path, "Motor", 128, {"high": 1e6}, {"wrappers": [wrapper]})
    assert (score(tmp_path) > -749_990) == is_explored


@pytest.mark.parametrize("fields", [{}, pytest.param({"processes": 1}, marks=pytest.mark.processes)])
def test_a_pretrained_model_keeps_its_order_of_keys(tmp_path, fields):
    trained = model_of(run(tmp_path / "first", "Crossed", 2000, {}))
    for steps in (128, 256):
        second = run(tmp_path / "second", "Crossed", steps, {"step": -1}, fields, policy={"pretrained": str(trained)})
        trained.unlink(missing_ok=True)
    description = read_model(model_of(second)).description
    assert description.key_order == (("shown", "wrong"), ("said", "other"))
    assert json.loads((second / "learner-0/conventions.json").read_text())["format"] == conventions.ORDERED_FORMAT
    assert score(second) == play(gala.load(second), Crossed(-1)) == 10
    if not fields:
        outputs = open_onnx(second).run(["action/said", "action/other"], {"observation": np.float32([[1, 0]])})
        assert [each.item() for each in outputs] == [1, 0]
