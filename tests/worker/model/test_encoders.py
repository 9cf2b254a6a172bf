"""`policy.encoders`: a policy learns as if the environment had returned the features, which are computed once."""

import copy
import os
import time
from types import SimpleNamespace

import numpy as np
import onnxruntime
import pytest
import safetensors.torch
import torch

import gala
from encoder_cases import Noisy
from gala.errors import GalaError, SimulatorError
from gala.spec import Policy
from gala_worker import evaluate, export, players
from gala_worker.environments.spaces.adapters import SpaceAdapter
from gala_worker.model import make_policy
from gala_worker.model.flat import FlatState
from gala_worker.model.networks import encoders
from gala_worker.training.policy import frozen_tensors
from gala_worker.training.policy.fresh_policy import FreshPolicy
from network_cases import Bit, model_of, play, train

pytestmark = pytest.mark.usefixtures("one_compute_thread")

DOUBLER = {"id": "encoder_cases:Doubler", "key": "bit"}
NOISY = {"id": "encoder_cases:Noisy", "simulators": 8}


@pytest.fixture
def without_second_build(monkeypatch):
    monkeypatch.setattr(FreshPolicy, "start", lambda self: None)
    monkeypatch.setattr(FreshPolicy, "ask", lambda self, question: None)


def build(*listed, **fields):
    """Return a policy, and a function that encodes observations with the given bits."""
    adapter = SpaceAdapter(Noisy.observation_space, Noisy.action_space, raw=True)
    policy = make_policy(adapter.observation_space, adapter.action_space, Policy(encoders=listed, **fields), seed=1)

    def encode(*bits):
        batch = [{"bit": [bit], "day": 2, "action_mask": [1, 1, 0]} for bit in bits]
        return policy.encode(adapter.convert_input(batch)[0]).tolist()

    return policy, encode


def test_features_replace_their_entry_and_are_computed_once_until_weights_are_loaded():
    policy, encode = build(DOUBLER)
    flat, body = FlatState(policy.train(), policy.gossiped_buffers()), policy.encoders.of_bit.body
    assert encode(1, 2) == [[2, -2, 0, 0, 1, 1, 1, 0], [4, -4, 0, 0, 1, 1, 1, 0]]
    before = body.inputs
    assert [row[0] for row in encode(2, 0.5, 1, 0.5)] == [4, 1, 2, 1]
    assert (body.inputs - before, body.training) == (1, False)
    assert flat.schema.frozen == {"encoders.of_bit.body.factor"}
    flat.load(flat.tensors() | {"encoders.of_bit.body.factor": torch.tensor([3.0, 0.0])})
    assert encode(1)[0][:2] == [3, 0]


def test_a_learner_waits_until_the_first_has_checked_the_encoders(tmp_path, monkeypatch):
    """Otherwise the others could finish a short run alone."""
    checked = []

    def ask(question):
        checked.append(question(build(DOUBLER)[0]))
        return checked[-1]

    def classify(is_first):
        fresh, policy = SimpleNamespace(ask=ask), build(DOUBLER)[0]
        frozen_tensors.classify_frozen_tensors(fresh, policy, is_first=is_first, folder=tmp_path)
        return len(checked)

    waits = []
    clock = SimpleNamespace(monotonic=time.monotonic, sleep=lambda _: waits.append(classify(is_first=True)))
    monkeypatch.setattr(frozen_tensors, "time", clock)
    assert (classify(is_first=False), waits) == (1, [1])
    assert classify(is_first=True) == 1, "after a resume nobody waits, so the first must not check again"


def test_a_full_cache_keeps_the_last_batch(monkeypatch):
    monkeypatch.setattr(encoders, "MAX_CACHED", 3)
    policy, encode = build(DOUBLER)
    encode(0, 1)
    encode(2, 3)
    before = policy.encoders.of_bit.body.inputs
    assert [row[0] for row in encode(3, 2, 1)] == [6, 4, 2]
    assert policy.encoders.of_bit.body.inputs == before + 1


@pytest.mark.parametrize(
    ("listed", "message"),
    [
        ([DOUBLER | {"key": "byte"}], r"encoders\[0\].key.*its keys are bit, day"),
        ([DOUBLER, DOUBLER], r"encoders\[1\].key.*overlap"),
        ([DOUBLER | {"kwargs": {"size": 1}}], r"encoders\[0\].*cannot be made.*size"),
        ([DOUBLER | {"kwargs": {"fault": "flat"}}], r"features \[2, H\].*got \[4\]"),
        ([DOUBLER | {"kwargs": {"fault": "dict"}}], "one tensor of features, got dict"),
        ([DOUBLER | {"kwargs": {"fault": "centred"}}], "alone than in a batch"),
    ],
)
def test_mistakes_are_named(listed, message):
    with pytest.raises(GalaError, match=message):
        build(*listed)[1](0, 1)


def test_unstored_state_and_features_that_are_not_finite_are_reported(caplog):
    _, encode = build(DOUBLER)
    encode(1)
    assert not caplog.text
    encode(3e38)
    build(DOUBLER | {"id": "encoder_cases:Packed"})
    assert "Doubler has returned NaN or infinite" in caplog.text
    assert "Packed has state that is no parameter" in caplog.text


def test_weights_that_the_critics_encoder_shares_are_stored_under_the_actors_name():
    listed = ({"id": "encoder_cases:shared", "key": key} for key in ("day", "bit"))
    assert build(*listed, critic={"privileged": ["day"]})[0].frozen_tensors == {"encoders.of_bit.body.2.factor"}


@pytest.mark.learning
@pytest.mark.parametrize(("fault", "name"), [("unseeded", r"\.body\.factor"), ("", r" \(its output\)")])
def test_an_encoder_that_differs_between_processes_is_refused(tmp_path, monkeypatch, fault, name):
    monkeypatch.setenv("LEARNER_PID", str(os.getpid()))
    with pytest.raises(SimulatorError, match=f"of_bit{name} differs each time"):
        train(tmp_path, "", environment=NOISY, policy={"encoders": [DOUBLER | {"kwargs": {"fault": fault}}]})


@pytest.mark.learning
@pytest.mark.usefixtures("without_second_build")
@pytest.mark.parametrize(
    ("algorithm", "policy"),
    [("GALA-PPO", {}), ("PPO", {"recurrent": True}), ("GALA-A2C", {"critic": {"privileged": ["day"]}})],
)
def test_training_equals_that_on_an_environment_that_returns_the_features(tmp_path, algorithm, policy):
    settings = {"algorithm": algorithm, "seed": 1, "hyperparameters": {"rolloutLength": 16}}
    train(tmp_path / "a", "", 500, environment=NOISY, policy=policy | {"encoders": [DOUBLER]}, **settings)
    train(tmp_path / "b", "", 500, environment=NOISY | {"id": "encoder_cases:doubled"}, policy=policy, **settings)
    encoded, plain = (safetensors.torch.load_file(model_of(tmp_path / name)) for name in "ab")
    assert encoded.pop("encoders.of_bit.body.factor").tolist() == [2, -2]
    torch.testing.assert_close(encoded, plain, rtol=0, atol=0)


@pytest.mark.learning
@pytest.mark.usefixtures("without_second_build")
def test_predict_onnx_and_videos_take_the_raw_observation(tmp_path):
    environment = NOISY | {"independent": True, "processes": 2}
    train(tmp_path, "", 2000, environment=environment, policy={"encoders": [DOUBLER]}, seed=1)
    assert play(gala.load(model_of(tmp_path), Noisy()), Noisy()) == 10
    assert evaluate.main([str(tmp_path), "--episodes=1", f"--video={tmp_path}/a.gif"]) == 0
    assert export.main([str(tmp_path), f"{tmp_path}/a.onnx"]) == 0
    inputs = {
        "bit": np.float32([[0], [1], [0]]),
        "day": np.arange(3),
        "action_mask": np.tile([True, True, False], (3, 1)),
    }
    assert onnxruntime.InferenceSession(f"{tmp_path}/a.onnx").run(["action"], inputs)[0].tolist() == [0, 1, 0]


@pytest.mark.slow
@pytest.mark.usefixtures("without_second_build")
@pytest.mark.parametrize("critic", [None, {}])
def test_a_model_is_loaded_copied_and_played_in_inference_mode(tmp_path, critic):
    policy = {"encoders": [{"id": "encoder_cases:Doubler"}], "network": "encoder_cases:Backbone", "critic": critic}
    train(tmp_path, "Bit", 128, policy=policy | {"kwargs": {"inputs": 2}})
    bits, plan = np.float32([[0], [1]]), players.open_plan(tmp_path)

    def encode(model):
        return model.policy.encoders.of_observation.encode(bits.view(np.uint8), torch.device("cpu")).tolist()

    outside = gala.load(tmp_path, Bit())
    with torch.inference_mode(), players.Player(plan.spec, 1) as player:
        players.load_newest(player, tmp_path, plan)
        assert len(player.evaluate(mode="greedy", seed=0).returns) == 1
        inside, copied = gala.load(model_of(tmp_path), Bit()), copy.deepcopy(outside)
        assert inside.predict(bits)[0].tolist() == copied.predict(bits)[0].tolist() == outside.predict(bits)[0].tolist()
        for model in (inside, copied, player):
            assert encode(model) == [[0, 0], [2, -2]]
            model.policy.encoders.of_observation.body.factor.mul_(2)
            assert encode(model) == [[0, 0], [4, -4]]
    assert not any(tensor.is_inference() for tensor in inside.policy.state_dict().values())
