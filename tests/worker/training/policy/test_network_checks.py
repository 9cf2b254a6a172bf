"""A run checks that its network learns with the probabilities that it acted with, and that its model is complete."""

import math
from contextlib import nullcontext

import pytest
import torch
from gymnasium import spaces

import gala
from gala.errors import SimulatorError
from gala.processes.restarts import REFUSAL
from gala.spec import Policy
from gala_worker.evaluation.checks.differences import compare_outputs
from gala_worker.model import make_policy
from gala_worker.model.distributions import MASKED_LOGIT, make_distribution
from gala_worker.model.flat import FlatState
from gala_worker.training.policy import fresh_policy
from network_cases import BIT, events, last_mean_return, play, train
from unruly_networks import Offset

pytestmark = [pytest.mark.usefixtures("one_compute_thread"), pytest.mark.timeout(600)]


def run(folder, network, game="network_cases:Bit", steps=2000, kwargs=None, **spec):
    policy = {"network": f"unruly_networks:{network}", "rawObservations": True, "kwargs": kwargs or {}}
    train(folder, "", steps, environment={"id": game, "simulators": 8}, policy=policy, seed=1, **spec)
    return {event["noticeKind"]: event["text"] for event in events(folder, "notice") if "noticeKind" in event}


@pytest.mark.learning
def test_a_buffer_that_is_assigned_through_data_is_stored(tmp_path, caplog):
    assert run(tmp_path, "Assigned", "unruly_networks:Offset", 4000) == {}
    assert "skipped" not in caplog.text
    assert play(gala.load(tmp_path, Offset()), Offset()) == 10


def test_assigning_data_of_another_shape_is_refused():
    policy = make_policy(BIT, spaces.Discrete(2), Policy(network="unruly_networks:Assigned"), seed=1)
    FlatState(policy, policy.gossiped_buffers())
    policy.trunk.body.centre.data = torch.zeros(1, 1)
    with pytest.raises(SimulatorError, match=r"trunk\.body\.centre .*\[1, 1\].*\[1\]"):
        policy(torch.ones(2, 1))


@pytest.mark.learning
@pytest.mark.parametrize(("is_frozen", "precision"), [(False, "float32"), (True, "bfloat16")])
def test_dropout_is_off(tmp_path, is_frozen, precision):
    assert run(tmp_path, "dropout", kwargs={"frozen": is_frozen}, precision=precision) == {}
    assert last_mean_return(tmp_path) > 8


def test_every_form_of_dropout_is_off_and_the_rest_stays_in_training_mode():
    trunk = make_policy(BIT, spaces.Discrete(2), Policy(network="unruly_networks:Attending"), seed=1).trunk
    calls, state, inputs = float(trunk.body.calls), torch.get_rng_state(), torch.ones(3, 1)
    learning = trunk(inputs)
    with torch.no_grad():
        torch.testing.assert_close(trunk(inputs), learning)
    assert torch.equal(state, torch.get_rng_state())
    assert trunk.body.calls == calls + 2
    gru, batch_norm = trunk.body.frozen  # cuDNN refuses the backward pass of a GRU in evaluation mode
    assert (gru.training, gru.dropout, batch_norm.training, learning.requires_grad) == (True, 0, False, True)


@pytest.mark.learning
@pytest.mark.parametrize("network", ["Shaken", "BatchCentred"])
def test_other_probabilities_when_learning_are_refused(tmp_path, network):
    with pytest.raises(SimulatorError, match=f"spec.policy.network: .*KL divergence of.*noise.*{REFUSAL}"):
        run(tmp_path, network, steps=1100)


@pytest.mark.learning
@pytest.mark.parametrize(
    ("network", "game"), [("Unregistered", "unruly_networks:Offset"), ("Global", "network_cases:Bit")]
)
def test_state_that_the_model_lacks_is_refused_and_the_checkpoint_stays(tmp_path, network, game):
    with pytest.raises(SimulatorError, match=f"the stored model.*KL divergence of.*register_buffer.*{REFUSAL}"):
        run(tmp_path, network, game, 3000)
    assert [*tmp_path.glob("learner-0/checkpoints/step-*3???")]


@pytest.mark.learning
@pytest.mark.parametrize("is_complete", [True, False])
def test_the_model_of_a_built_in_network_is_checked_too(tmp_path, monkeypatch, is_complete):
    if not is_complete:
        monkeypatch.setattr(fresh_policy.FlatState, "load", lambda flat, tensors: None)
    with nullcontext() if is_complete else pytest.raises(SimulatorError, match="the stored model"):
        train(tmp_path, "Reach", 1000, policy={"initialLogStd": -3}, seed=1)
    assert (tmp_path / "learner-0/final").exists() == is_complete


@pytest.mark.processes
def test_a_ring_whose_learners_would_build_different_integers_is_refused(tmp_path):
    with pytest.raises(SimulatorError, match=r"trunk\.body\.order differs each time.*fixed seed"):
        run(tmp_path, "Shuffled", learners=2)


def test_rounding_is_no_difference_even_for_a_narrow_gaussian():
    actions = make_distribution(spaces.Box(-1, 1, (1,)))
    exact = torch.tensor([[0.3, -12.0], [-0.7, -12.0]])
    rounded = compare_outputs(actions, exact, exact.bfloat16().float())
    assert rounded.kl > 1
    assert not rounded.is_significant
    assert compare_outputs(actions, exact, exact * torch.tensor([1.1, 1.0])).is_significant


def test_masked_actions_and_rows_without_numbers_hide_no_difference():
    one = torch.tensor([[1.0, 0.0, MASKED_LOGIT]] * 64 + [[math.nan] * 3])
    difference = compare_outputs(make_distribution(spaces.Discrete(3)), one, one[:, [1, 0, 2]])
    assert difference.is_significant
    assert difference.kl == pytest.approx(math.tanh(0.5), rel=0.2)
