"""The kinds of memory: their sequences, their checks, and a model with each from training to `predict` and ONNX."""

import io
from pathlib import Path

import gymnasium
import numpy as np
import onnxruntime
import pytest
import torch
from gymnasium import spaces
from torch import nn

import gala
from gala.errors import SimulatorError
from gala.formats.model_card import read_metadata
from gala.spec import Policy
from gala_worker.model import make_policy
from gala_worker.model.batch import forward_batch
from gala_worker.model.flat import FlatState
from gala_worker.model.onnx_export import make_onnx, to_bytes
from gala_worker.model.sequences import MAX_PADDING, cut_at_starts, run_sequences
from network_cases import events, model_of, train

ROOT = Path(__file__).parents[3]
VECTOR, ACTIONS = spaces.Box(-1, 1, (3,)), spaces.Discrete(3)
MEMORIES = {
    "gru": {"id": "gru", "size": 5},
    "lstm": {"id": "lstm", "size": 6},
    "attention": {"id": "examples.attention:Attention", "kwargs": {"span": 3, "heads": 2}},
    "steps only": {"id": "remembered:Leaky"},
}
each_memory = pytest.mark.parametrize("memory", MEMORIES.values(), ids=MEMORIES)


@pytest.fixture(autouse=True)
def find_modules(monkeypatch):
    monkeypatch.syspath_prepend(ROOT)
    monkeypatch.syspath_prepend(ROOT / "tests/support/environments")
    torch.manual_seed(0)


def make(**fields):
    return make_policy(VECTOR, ACTIONS, Policy(hidden_sizes=(4,), initialization="torch", **fields), seed=1)


@each_memory
def test_a_rollout_has_the_outputs_and_gradients_of_its_single_steps(memory):
    policy = make(memory=memory)
    flat = FlatState(policy, policy.gossiped_buffers())
    observations, starts = torch.randn(12, 3, 3), torch.rand(12, 3) < torch.tensor([0.0, 0.3, 1.0])
    first = state = policy(torch.randn(3, 3)).state.detach()
    steps = []
    for each, start in zip(observations, starts, strict=True):
        parameters, _, state = policy(each, state, start)
        steps.append(parameters)
    flat.differentiate(torch.stack(steps).square().sum())
    expected, replayed = flat.gradient.clone(), forward_batch(policy, observations, starts, first).parameters
    flat.differentiate(replayed.square().sum())
    torch.testing.assert_close(replayed, torch.stack(steps))
    torch.testing.assert_close(flat.gradient, expected, atol=1e-4, rtol=1e-4)
    assert all(flat.gradient_of(each).any() for each in policy.memory.parameters())


def test_short_episodes_are_not_padded_to_the_length_of_a_long_one():
    memory, sizes = make(memory=MEMORIES["gru"]).memory, []
    run, starts = memory.sequence, np.tile([False, True, True], (40, 1))
    memory.sequence = lambda features, state: sizes.append(features.shape[:2].numel()) or run(features, state)
    sequences = cut_at_starts(starts)
    run_sequences(memory, torch.randn(120, 4), torch.zeros(81, 5), torch.ones(81, dtype=torch.bool), sequences)
    assert 120 <= sum(sizes) <= MAX_PADDING * 120


@pytest.mark.parametrize("name", ["Timed", "TimedSequence"])
def test_a_memory_that_counts_steps_is_not_padded_beyond_its_episodes(name):
    policy = make(memory={"id": f"remembered:{name}", "kwargs": {"positions": 12}})
    observations, starts = torch.randn(12, 3, 3), torch.zeros(12, 3, dtype=torch.bool)
    starts[0, 0] = starts[2, 1] = starts[7, 2] = True
    first = state = torch.cat((torch.randn(3, 16), torch.tensor([[0.0], [10.0], [5.0]])), 1)  # each reaches 12 steps
    steps = []
    for each, start in zip(observations, starts, strict=True):
        parameters, _, state = policy(each, state, start)
        steps.append(parameters)
    torch.testing.assert_close(forward_batch(policy, observations, starts, first).parameters, torch.stack(steps))
    with pytest.raises(SimulatorError, match=r"^spec.policy.memory: IndexError.*remembered.py.*longest episode"):
        policy(observations[0], state)


def test_a_memory_that_passes_the_trial_and_runs_out_of_positions_later_is_told_the_rule():
    policy = make(memory={"id": "remembered:Timed", "kwargs": {"positions": 100}})
    with pytest.raises(SimulatorError, match=r"^spec.policy.memory: IndexError.*counts steps.*longest episode and one"):
        policy(torch.randn(1, 3), torch.full((1, 17), 100.0))


def test_recurrent_is_a_gru_with_the_tensors_of_earlier_releases():
    tensors = make(recurrent=True).state_dict()
    torch.testing.assert_close(make(memory={"id": "gru"}).state_dict(), tensors, rtol=0, atol=0)
    names = {name.removeprefix("memory.") for name in tensors if name.startswith("memory.")}
    assert names == nn.GRUCell(4, 4).state_dict().keys()


def test_a_policy_that_was_pickled_with_a_plain_gru_cell_still_acts():
    policy, observations, file = make(recurrent=True), torch.randn(2, 3), io.BytesIO()
    expected = policy(observations)
    policy.memory.__class__ = nn.GRUCell
    torch.save(policy, file)
    torch.testing.assert_close(torch.load(io.BytesIO(file.getvalue()), weights_only=False)(observations), expected)


@pytest.mark.parametrize(
    ("name", "problem"),
    [
        ("remembered:SeesAhead", "other outputs than step.*from step 0 on"),
        ("remembered:MixesSimulators", "other outputs than step"),
        ("remembered:Noisy", "other outputs than step.*noise"),
        ("remembered:HasTwoStates", r"initial_state\(\) must be one tensor, got tuple.*torch.stack"),
        ("remembered:Grows", r"state of step\(\) must be torch.float32 \[2, 5\], got torch.float32 \[2, 9\]"),
        ("remembered:ReturnsOnlyState", "must return the outputs and the next state"),
        ("torch.nn:LayerNorm", "lacks initial_state"),
        ("remembered:Missing", "Missing"),
    ],
)
def test_a_module_that_breaks_the_interface_is_refused(name, problem):
    with pytest.raises(SimulatorError, match=f"^spec.policy.memory.*{problem}"):
        make(memory={"id": name})


@pytest.mark.slow
@pytest.mark.parametrize("name", ["lstm", "attention"])
def test_onnx_carries_the_state_as_the_policy_does(name):
    policy = make(memory=MEMORIES[name]).eval()
    session = onnxruntime.InferenceSession(to_bytes(make_onnx(policy, VECTOR, ACTIONS)))
    for batch in (1, 3):
        state, carried = None, np.full(policy.initial_state(batch).shape, np.nan, np.float32)
        for step in range(6):
            observations, starts = torch.randn(batch, 3), (torch.arange(batch) == step - 4) | (step == 0)
            with torch.no_grad():
                _, value, state = policy(observations, state, starts)
            given = {"observation": observations.numpy(), "state": carried, "episode_start": starts.numpy()}
            found, carried = session.run(["value", "next_state"], given)
            np.testing.assert_allclose(found, value, atol=1e-5)


@pytest.mark.slow
def test_a_memory_that_cannot_be_exported_is_named():
    with pytest.raises(SimulatorError, match=r"^spec\.policy\.memory: cannot be exported to ONNX"):
        make_onnx(make(memory={"id": "remembered:Branches"}).eval(), VECTOR, ACTIONS)


@pytest.mark.slow
@pytest.mark.usefixtures("one_compute_thread")
@pytest.mark.parametrize(("algorithm", "alone"), [("GALA-PPO", True), ("GALA-A2C", False)], ids=["window", "a2c"])
def test_an_lstm_trains_behind_an_encoder_and_its_model_predicts_with_a_state(tmp_path, algorithm, alone):
    fields = {
        "algorithm": algorithm,
        "environment": {"id": "CartPole-v1", "simulators": 2} | ({"independent": True} if alone else {}),
        "policy": {"memory": MEMORIES["lstm"], "encoders": [{"id": "remembered:doubler"}], "critic": {}},
        "hyperparameters": {"rolloutLength": 8} | ({"epochs": 1} if alone else {}),
        "precision": "bfloat16",
    }
    folder = train(tmp_path, "", 64, **fields)
    assert "with an LSTM" in events(folder, "network")[0]["description"]
    assert read_metadata(model_of(folder))["format"] == "gala-model/8"
    model, observation = gala.load(model_of(folder), gymnasium.make("CartPole-v1")), np.ones(4, np.float32)
    _, first = model.predict(observation)
    _, second = model.predict(observation, first)
    assert first.shape == (1, 12)
    assert not np.allclose(first, second)
    np.testing.assert_array_equal(model.predict(observation, second, episode_start=True)[1], first)
