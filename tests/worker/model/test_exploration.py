"""State-dependent exploration, and the choices of initialisation and activation."""

import math
from typing import get_args

import numpy as np
import onnxruntime
import pytest
import torch
from gymnasium import spaces
from torch import nn

import gala
from gala.errors import SpecError
from gala.spec import Policy
from gala_worker.backends.cpu.cache.rollout import ActivationCache
from gala_worker.model import make_policy
from gala_worker.model.onnx_export import make_onnx, to_bytes
from network_cases import Swing, events, last_mean_return, play, train

pytestmark = pytest.mark.usefixtures("one_compute_thread")

VECTOR, ACTIONS = spaces.Box(-1, 1, (3,)), spaces.Box(-2, 2, (2,))
OBSERVATIONS = torch.tensor([[0.1, -0.2, 0.05], [1.0, 0.5, -1.0]])


def build(exploration=None, rollout_length=1, **fields):
    policy = Policy(state_dependent_exploration=exploration, hidden_sizes=(8,), **fields)
    return make_policy(VECTOR, ACTIONS, policy, seed=1, rollout_length=rollout_length)


def test_samples_and_probabilities_follow_the_papers_variance():
    policy = build({})
    policy.log_std.data.uniform_(-2, 0)
    features = policy.trunk(policy.prepare(OBSERVATIONS)).detach()
    mean, std = policy.policy_head(features), (features[:, :, None] * policy.log_std.exp()).norm(dim=1)
    parameters = policy(OBSERVATIONS).parameters
    assert parameters.shape == (2, policy.actions.num_parameters)
    actions = policy.actions.sample(parameters.expand(20_000, 2, -1), torch.Generator().manual_seed(0))
    torch.testing.assert_close(actions.std(0), std, rtol=0.03, atol=0)
    assert ((actions.mean(0) - mean).abs() < 0.03 * std).all()
    normal = torch.distributions.Normal(mean, std)
    found = policy.actions.log_prob(parameters, actions[0]), policy.actions.entropy(parameters)
    torch.testing.assert_close(found, (normal.log_prob(actions[0]).sum(1), normal.entropy().sum(1)), atol=1e-3, rtol=0)
    found[1].sum().backward()
    assert policy.log_std.grad.all()
    assert not policy.trunk.layers[0].weight.grad.any()


@pytest.mark.parametrize(("exploration", "steps"), [({}, 3), ({"sampleEverySteps": 2}, 2)])
def test_each_simulator_keeps_its_noise_for_the_interval(exploration, steps):
    policy, generator = build(exploration, rollout_length=3), torch.Generator().manual_seed(0)
    parameters, actions = policy(OBSERVATIONS[[1, 1]]).parameters, []
    for _ in range(6):
        actions.append(policy.actions.sample(parameters, generator))
        policy.actions.sample_independently(parameters[:1])
    assert [not torch.equal(actions[t], actions[t - 1]) for t in range(1, 6)] == [t % steps == 0 for t in range(1, 6)]
    assert not torch.equal(*actions[0])
    policy.actions.sample(parameters, generator)
    assert torch.equal(policy.actions.sample(parameters, torch.Generator().manual_seed(0)), actions[0])


def test_discrete_actions_are_refused():
    with pytest.raises(SpecError, match=r"spec\.policy\.stateDependentExploration.*Box.*Discrete\(2\).*remove"):
        make_policy(VECTOR, spaces.Discrete(2), Policy(state_dependent_exploration={}), seed=1)


@pytest.mark.slow
def test_the_export_has_the_deviation_of_each_observation():
    policy = build({}, activation="elu").eval()
    session = onnxruntime.InferenceSession(to_bytes(make_onnx(policy, VECTOR, ACTIONS)))
    mean, std = session.run(["mean", "std"], {session.get_inputs()[0].name: OBSERVATIONS.numpy()})
    parameters = policy(OBSERVATIONS).parameters.detach()
    np.testing.assert_allclose(mean, 2 * parameters[:, :2], atol=1e-5)
    np.testing.assert_allclose(std, 2 * parameters[:, 2:4].exp(), rtol=1e-4)


@pytest.mark.parametrize("activation", get_args(Policy.model_fields["activation"].annotation))
def test_acting_uses_the_activation(activation):
    policy = build(activation=activation, initialization="torch", normalize_observations=False)
    layer = {name.lower(): getattr(nn, name) for name in nn.modules.activation.__all__}[activation.replace("_", "")]
    cache = ActivationCache(policy, 1, 2)
    cache.begin()
    acted = cache.act(OBSERVATIONS, torch.ones(2, dtype=torch.bool)).parameters[:, :2]
    torch.testing.assert_close(acted, policy.policy_head(layer()(policy.trunk.layers[0](OBSERVATIONS))))


def test_torchs_initialisation_covers_the_built_in_layers_and_no_custom_one():
    for layer in (each for each in build(initialization="torch").modules() if isinstance(each, nn.Linear)):
        assert 0.5 < layer.weight.abs().max() * math.sqrt(layer.in_features) <= 1
        assert layer.bias.all()
    one, other = (build(network="network_cases:Indexed", initialization=each) for each in ("torch", None))
    torch.testing.assert_close(one.trunk.state_dict(), other.trunk.state_dict(), rtol=0, atol=0)
    assert not other.policy_head.bias.any()


@pytest.mark.learning
@pytest.mark.timeout(600)
@pytest.mark.parametrize("is_smooth", [True, False])
def test_only_smooth_noise_finds_a_reward_that_needs_a_long_push(tmp_path, is_smooth):
    smooth = {"stateDependentExploration": {}, "initialLogStd": -1, "initialization": "torch"}
    train(tmp_path, "Swing", 5000, policy=smooth if is_smooth else {}, seed=1)
    assert not events(tmp_path, "notice")
    model = gala.load(tmp_path, Swing())
    assert play(model, Swing(), 1) == 1 or not is_smooth
    assert (last_mean_return(tmp_path) > 0.5) == is_smooth
    sampled = [model.predict(np.ones(1, np.float32), deterministic=False)[0].tobytes() for _ in range(16)]
    assert len(set(sampled)) == 1 or not is_smooth
