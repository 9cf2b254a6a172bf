"""GALA-SAC takes the spaces, networks and callbacks of GALA-PPO, and its model is used like any other."""

import json

import numpy as np
import onnxruntime
import pytest
import safetensors.torch
import torch

import gala
from gala.errors import GalaError, SimulatorError
from gala.formats.model_card import read_metadata
from gala.report.read import read_run
from gala_worker import export
from gala_worker.algorithms.replay.storage import store
from gala_worker.algorithms.replay.storage.parts import read_part
from gala_worker.evaluation.checks.differences import compare_outputs
from gala_worker.finalize import finalize
from gala_worker.model.distributions import make_distribution
from gala_worker.players import Player, open_plan
from network_cases import events, model_of
from sac_cases import STEPS, VECTOR, Task, calls, train

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("one_compute_thread"),
    pytest.mark.filterwarnings("ignore:.*Casting input x"),  # an action of the shape () is a NumPy scalar
]

CASES = {
    "large images": ("large", "box", {}),
    "small images": ("small", "scalar", {}),
    "float images": ("depth", "box", {}),
    "images and vectors": ("packed", "box", {"normalizeImages": True}),
    "Dict": ("dict", "parts", {}),
    "raw": ("dict", "integer", {"network": "sac_cases:Raw", "rawObservations": True}),
    "frozen parts": ("vector", "box", {"network": "network_cases:frozen"}),
    "BatchNorm": ("vector", "box", {"network": "sac_cases:normalised", "critic": {"network": "mlp"}}),
    "encoder": ("packed", "box", {"encoders": [{"id": "encoder_cases:Doubler", "key": "camera"}]}),
    "privileged": ("dict", "box", {"critic": {"privileged": ["gear"]}}),
    "camera for the actor": ("packed", "box", {"critic": {"ignored": ["camera"]}}),
    "heads": ("vector", "box", {"headSizes": [8], "activation": "elu", "initialization": "torch"}),
}


def read_records(folder):
    return read_run(folder).learners[0].train


def assert_all_is_trained(folder):
    """Assert that the last update was sound, and that the steps have reached every trainable tensor."""
    last = read_records(folder)[-1]
    assert (last["gradientSteps"], last["bufferSteps"], last["skippedUpdates"]) == (4, STEPS, 0)
    assert np.isfinite([last[key] for key in ("policyLoss", "valueLoss", "entropy", "temperature")]).all()
    assert [event for event in events(folder, "notice") if "noticeKind" in event] == []
    trained = safetensors.torch.load_file(model_of(folder))
    with Player(open_plan(folder).spec, 1) as player:
        for name, initial in player.policy.named_parameters():
            assert torch.equal(initial, trained.get(name, initial)) != initial.requires_grad, name


@pytest.mark.parametrize("name", CASES)
def test_a_policy_trains_and_its_model_acts(tmp_path, name):
    observations, actions, policy = CASES[name]
    assert_all_is_trained(train(tmp_path, observations, actions, policy=policy))
    task = Task(observations, actions)
    model, (observation, _) = gala.load(model_of(tmp_path), task), task.reset(seed=1)
    if name == "privileged":
        del observation["gear"]
    chosen = [model.predict(observation, deterministic=each)[0] for each in (True, True, *[False] * 20)]
    assert all(each in task.action_space for each in chosen)
    assert repr(chosen[0]) == repr(chosen[1])
    assert len(set(map(repr, chosen))) > 2


@pytest.mark.parametrize("observations", ["vector", "small"])
def test_the_trunks_train_in_bfloat16(tmp_path, observations):
    assert_all_is_trained(train(tmp_path, observations, precision="bfloat16"))
    assert events(tmp_path, "started")[0]["precision"] == "bfloat16"


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    finalize(folder := train(tmp_path_factory.mktemp("sac"), "dict", "parts", policy={"initialLogStd": -1}))
    return folder


def test_the_records_and_the_final_model_have_their_formats(run):
    first, *_, last = read_records(run)
    assert (first["gradientSteps"], "valueLoss" in first, "latestReturn" in last) == (0, False, True)
    assert read_metadata(run / "final/model.safetensors")["format"] == "gala-model/8"
    assert json.loads((run / "final/card.json").read_text())["evaluation"]["sampled"]["meanReturn"] > 0


def test_the_onnx_model_acts_as_the_policy_and_has_no_critics(run, tmp_path):
    export._export(run, file := tmp_path / "policy.onnx", best=False, per_key=True)
    session, task = onnxruntime.InferenceSession(file), Task("dict", "parts")
    observation, _ = task.reset(seed=1)
    names = [each.name for each in session.get_outputs()]
    outputs = dict(zip(names, session.run(None, {key: np.array([it]) for key, it in observation.items()}), strict=True))
    assert {name.partition("/")[0] for name in names} == {"action", "unsquashed_mean", "unsquashed_std"}
    model = gala.load(run, task)
    action, _ = model.predict(observation)
    for name, expected in {"arm/0": action["arm"][0], "arm/1": action["arm"][1], "grip": action["grip"]}.items():
        np.testing.assert_allclose(outputs[f"action/{name}"][0], expected, atol=1e-5, strict=True)
    np.testing.assert_allclose(5.5 + 0.5 * np.tanh(outputs["unsquashed_mean/arm/1"][0]), action["arm"][1], atol=1e-5)
    sampled = np.array([model.predict(observation, deterministic=False)[0]["arm"][1] for _ in range(300)])
    np.testing.assert_allclose(outputs["unsquashed_std/arm/1"], np.arctanh(2 * (sampled - 5.5)).std(), rtol=0.35)
    assert file.stat().st_size < model_of(run).stat().st_size / 3


def test_a_run_starts_from_a_model_of_sac_with_its_critics(run, tmp_path):
    train(tmp_path, "dict", "parts", policy={"pretrained": str(model_of(run))}, totalSteps=16, seed=2)
    before, after = (safetensors.torch.load_file(model_of(each)) for each in (run, tmp_path))
    assert all(torch.equal(before[name], after[name]) for name in before if not name.startswith("normalisation."))


@pytest.mark.parametrize(
    ("first", "second", "actions", "problem"),
    [
        ("GALA-SAC", "GALA-SAC", "wider", "trained with the action bounds"),
        ("GALA-SAC", "GALA-PPO", "box", "trained by GALA-SAC, .* GALA-PPO"),
        ("GALA-PPO", "GALA-SAC", "box", "trained by GALA-PPO, .* GALA-SAC"),
    ],
)
def test_a_model_that_would_act_differently_is_refused(tmp_path, first, second, actions, problem):
    short = {"totalSteps": 16, "hyperparameters": {"rolloutLength": 1, "epochs": 1}}
    model = model_of(train(tmp_path / "first", algorithm=first, **short))
    with pytest.raises(GalaError, match=f"spec.policy.pretrained: .*({problem})"):
        train(tmp_path / "second", "vector", actions, algorithm=second, policy={"pretrained": str(model)}, **short)


def test_callbacks_are_called_and_their_rewards_are_stored(tmp_path):
    calls.clear()
    train(tmp_path, callbacks=[{"id": "sac_cases:Bonus"}])
    assert (calls[::2], calls[-1]) == (["rollout"] * read_records(tmp_path)[-1]["updates"], STEPS)
    (steps,) = (read_part(each).steps for each in store.list_parts(tmp_path / "learner-0/replay"))
    bonus, goes_on = steps.rewards - steps.environment_rewards, ~steps.terminated
    np.testing.assert_allclose(bonus[goes_on], steps.next_observations[goes_on, 0], atol=1e-6)


def test_dropout_is_off(tmp_path):
    train(tmp_path, policy={"network": "sac_cases:noisy", "initialization": "torch"})
    assert events(tmp_path, "finished")  # the stored model would be refused


@pytest.mark.parametrize("mean", [0.0, 1.0, 30.0])
def test_rounding_is_no_difference_even_where_actions_saturate(mean):
    actions, outputs = make_distribution(VECTOR, squashed=True), torch.tensor([[mean + 0.5] * 3 + [-0.5] * 3])
    assert not compare_outputs(actions, outputs, outputs * 1.005).is_significant
    assert compare_outputs(actions, outputs, outputs * torch.tensor([-1, 1, 1, 1, 1, 1])).is_significant


@pytest.mark.parametrize(
    ("actions", "need"), [("discrete", "continuous"), ("mixed", "continuous"), ("unbounded", "bounded")]
)
def test_other_actions_are_refused_before_the_first_step(tmp_path, actions, need):
    with pytest.raises(SimulatorError, match=f"spec.algorithm: GALA-SAC needs {need} .*use GALA-PPO") as caught:
        train(tmp_path, "vector", actions)
    assert caught.value.exit_code == 2
    assert not list(tmp_path.glob("learner-0/checkpoints/*"))
