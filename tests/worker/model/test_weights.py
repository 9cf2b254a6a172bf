"""A user's own weights as `policy.pretrained`."""

from collections import OrderedDict

import pytest
import safetensors.torch
import torch
from gymnasium import spaces
from torch import nn

import gala
from ended_run import make_plan
from gala.errors import UsageError
from gala_worker.checkpointing.model_file import load_pretrained
from gala_worker.model import make_policy
from gala_worker.model.flat import FlatState
from network_cases import BIT, Bit, events, frozen, play, train

pytestmark = pytest.mark.usefixtures("one_compute_thread")

INPUTS = torch.tensor([[0.0], [1.0], [30.0]])
PLAIN = {"normalizeObservations": False}


def mlp(*widths):
    layers = [each for pair in zip((1, *widths), widths, strict=False) for each in (nn.Linear(*pair), nn.Tanh())]
    return nn.Sequential(*layers, nn.Linear(widths[-1], 2))


def named(*names):
    return nn.Sequential(OrderedDict(zip(names, mlp(*[64] * (len(names) // 2)), strict=True)))


@pytest.fixture
def start(tmp_path):
    def start(tensors, space=BIT, **options):
        spec = make_plan(policy=options).spec
        policy = make_policy(space, spaces.Discrete(2), spec.policy, seed=1)
        safetensors.torch.save_file(tensors, tmp_path / "own.safetensors")
        flat = FlatState(policy, policy.gossiped_buffers())
        load_pretrained(str(tmp_path / "own.safetensors"), flat, spec)
        return policy

    return start


@pytest.mark.parametrize(
    ("make", "options"),
    [
        (lambda: mlp(64, 64).double(), {}),
        (lambda: mlp(*[8] * 7), {"hiddenSizes": [8] * 7}),  # layer 10 comes after layer 2
        (lambda: named("fc1", "a", "fc2", "b", "fc3", "c", "action"), {"hiddenSizes": [64] * 3}),
        (lambda: nn.Sequential(*frozen(BIT), nn.Linear(32, 2, bias=False)).eval(), {"network": "network_cases:frozen"}),
    ],
    ids=["float64", "deep", "named", "custom"],
)
def test_the_policy_computes_what_the_users_network_does(start, make, options):
    network = make()
    policy = start(network.state_dict(), **PLAIN, **options)
    torch.testing.assert_close(policy(INPUTS).parameters, network.float()(INPUTS))


def test_given_statistics_are_used_and_move_slowly(start):
    network = mlp(64, 64)
    statistics = {"normalisation.mean": torch.tensor([3.0]), "normalisation.variance": torch.tensor([16.0])}
    policy = start(network.state_dict() | statistics)
    policy.observe(INPUTS)
    torch.testing.assert_close(policy(INPUTS).parameters, network((INPUTS - 3) / 4), rtol=1e-3, atol=1e-3)


def test_a_part_of_a_network_is_loaded_with_a_notice(start, caplog):
    part = {"1.weight": torch.ones(32, 32)}
    policy = start(part, network="network_cases:frozen", normalizeObservations=True)
    assert torch.equal(policy.trunk.body[1].weight, part["1.weight"])
    assert "loaded 1 of the network's 16 tensors" in caplog.text


@pytest.mark.parametrize(
    ("tensors", "options", "words"),
    [
        (mlp(64, 64).state_dict(), {}, r"without observation statistics.*normalizeObservations: false.*mean \[1\]"),
        (mlp(64).state_dict(), PLAIN, r"a policy head, but not trunk.layers.1.weight \[64, 64\].*hiddenSizes"),
        (mlp(64, 64).state_dict(), {**PLAIN, "recurrent": True}, "a policy head, but not memory"),
        (mlp(64, 64, 64).state_dict(), PLAIN, r"holds 4.bias \[64\], 4.weight \[64, 64\], for which .* no place"),
        (named("x", "a", "y", "b", "z", "c", "out").state_dict(), PLAIN, "any of which could be trunk.layers.1"),
        ({"policy_head.bias": torch.zeros(3)}, PLAIN, r"bias \[3\], but the network has policy_head.bias \[2\]"),
        ({"policy_head.bias": torch.full((2,), torch.nan)}, PLAIN, "not finite"),
        ({}, PLAIN, "holds nothing"),
        ({"trunk.conv1.bias": torch.zeros(32)}, {"space": spaces.Box(0, 1, (1, 36, 36))}, "lacks the image statistics"),
    ],
)
def test_weights_that_would_act_differently_are_refused(start, tensors, options, words):
    with pytest.raises(UsageError, match=rf"^spec\.policy\.pretrained: .*own\.safetensors .*{words}"):
        start(tensors, **options)


def test_a_pickled_file_is_refused_with_its_conversion(tmp_path):
    torch.save(mlp(4).state_dict(), tmp_path / "own.pt")
    with pytest.raises(UsageError, match=r"safetensors\.torch\.save_file"):
        load_pretrained(str(tmp_path / "own.pt"), FlatState(mlp(4)), make_plan().spec)


@pytest.mark.slow
def test_a_run_starts_from_a_cloned_policy(tmp_path):
    torch.manual_seed(0)
    network = mlp(64, 64)
    optimizer = torch.optim.Adam(network.parameters(), 0.01)
    for _ in range(20):  # the inverse of the best policy, which training does not produce
        optimizer.zero_grad()
        nn.functional.cross_entropy(network(INPUTS[:2]), torch.tensor([1, 0])).backward()
        optimizer.step()
    safetensors.torch.save_file(network.state_dict(), tmp_path / "cloned.safetensors")
    policy = {"pretrained": str(tmp_path / "cloned.safetensors"), **PLAIN}
    run = train(
        tmp_path / "run", "Bit", 100, policy=policy, hyperparameters={"learningRate": 1e-6, "rolloutLength": 16}
    )
    assert len(events(run, "pretrained")) == 1
    assert any(
        "tanh" in each["text"] and "4.weight as policy_head.weight" in each["text"] for each in events(run, "notice")
    )
    assert play(gala.load(run, Bit()), Bit()) == 0


@pytest.mark.parametrize("head", ["4", "policy_head"])
def test_a_head_of_one_output_for_each_action_becomes_the_mean_of_gala_sac(head, tmp_path, caplog):
    spec, network = make_plan(algorithm="GALA-SAC", policy=PLAIN).spec, mlp(64, 64)
    policy = make_policy(BIT, spaces.Box(-1, 1, (2,)), spec.policy, seed=1, algorithm="GALA-SAC")
    deviations = policy.policy_head.bias[2:].clone()
    tensors = {name.replace("4", head): tensor for name, tensor in network.state_dict().items()}
    safetensors.torch.save_file(tensors, path := tmp_path / "own.safetensors")
    load_pretrained(str(path), FlatState(policy, policy.gossiped_buffers()), spec)
    torch.testing.assert_close(policy.actions.mode(policy(INPUTS).parameters), network(INPUTS).tanh())
    assert torch.equal(policy.policy_head.bias[2:], deviations)
    assert "the head is the mean, which passes a tanh" in caplog.text
