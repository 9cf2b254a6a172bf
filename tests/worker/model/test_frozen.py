"""Frozen parts of a custom network: they are stored whole, and neither trained nor sent."""

import json
import sys
from contextlib import ExitStack
from types import SimpleNamespace

import numpy as np
import pytest
import safetensors.torch
import torch
from gymnasium import spaces
from torch import nn

import gala
from gala.errors import SimulatorError
from gala.plan import Address, plan
from gala.spec import Policy, parse
from gala_worker.checkpointing import checkpoint
from gala_worker.checkpointing.state import Counters, capture, restore
from gala_worker.model import make_policy
from gala_worker.model.flat import FlatState
from network_cases import BIT, Bit, events, model_of, play, train
from ports import hold_port
from ranks import Rank

pytestmark = pytest.mark.usefixtures("one_compute_thread")


class Constants(nn.Module):
    def __init__(self, space):
        super().__init__()
        self.half_precision = nn.Linear(1, 4).requires_grad_(False).to(torch.bfloat16)
        self.tuned = nn.BatchNorm1d(4).eval()
        self.projection = nn.Parameter(torch.tensor(np.random.rand(4), dtype=torch.float32), requires_grad=False)
        self.average = nn.Parameter(torch.zeros(4), requires_grad=False)
        self.register_buffer("order", torch.randperm(4).expand(2, 4))
        self.register_buffer("hashes", torch.tensor([2**40 + 1]))
        self.register_buffer("mask", torch.tensor([0, -torch.inf]))

    def forward(self, inputs):
        features = self.tuned(self.half_precision(inputs.bfloat16()).float() * self.projection)[:, self.order[0]]
        self.average.lerp_(features.detach().mean(0), 0.1)
        return features


def partly_frozen(space):
    """A network that earlier versions accepted, and kept wholly in the vector."""
    return nn.Sequential(nn.Linear(1, 3), nn.Linear(3, 5).requires_grad_(False), nn.Linear(5, 2))


@pytest.fixture(autouse=True)
def nets(monkeypatch):
    module = SimpleNamespace(__file__="mynets.py", Constants=Constants, partly_frozen=partly_frozen)
    monkeypatch.setitem(sys.modules, "mynets", module)


def build(network, seed=1):
    policy = make_policy(BIT, spaces.Discrete(2), Policy(network=network), seed=seed)
    return policy, FlatState(policy, policy.gossiped_buffers())


def test_a_frozen_backbone_is_outside_the_vector_and_independent_of_the_batch():
    policy, flat = build("network_cases:frozen")
    assert len(flat.trainable) == 33 * (32 + 2 + 1)
    assert len(flat.vector) == flat.schema.num_elements == len(flat.trainable) + 3  # observation statistics
    assert flat.tensors().keys() == policy.state_dict().keys()
    batch = torch.tensor([[0.0], [1.0], [5.0]])
    torch.testing.assert_close(policy(batch).value[:1], policy(batch[:1]).value)
    assert "128 are frozen and not sent" in policy.summary.text


def test_constants_of_any_type_are_stored_if_float32_holds_them():
    policy, flat = build("mynets:Constants")

    def own(names):
        return {name.removeprefix("trunk.body.") for name in names if name.startswith("trunk.")}

    assert own(set(flat.schema.names) - flat.schema.frozen) == {"tuned.weight", "tuned.bias", "average"}
    assert own(flat.schema.frozen - set(flat.schema.names)) == {"hashes", "mask"}
    assert torch.equal(build("mynets:Constants")[1].gather(), flat.gather())  # also with NumPy's RNG
    other, other_flat = build("mynets:Constants", seed=2)
    assert not torch.equal(other.trunk.body.order, policy.trunk.body.order)
    other_flat.load(flat.tensors())
    torch.testing.assert_close(other.state_dict(), policy.state_dict(), rtol=0, atol=0)


def test_a_checkpoint_from_when_frozen_parameters_were_in_the_vector_is_restored():
    old, _ = build("mynets:partly_frozen")
    old.frozen_tensors = frozenset()
    old_flat = FlatState(old, old.gossiped_buffers())
    saved = capture(old_flat, {"squares": old_flat.trainable.square()}, Counters())
    policy, flat = build("mynets:partly_frozen", seed=2)
    assert len(flat.vector) == len(old_flat.vector) - 20
    assert flat.schema.hash == saved.schema_hash
    state = {"squares": torch.zeros_like(flat.trainable)}
    assert restore([saved], 0, flat, state)
    torch.testing.assert_close(policy.state_dict(), old.state_dict(), rtol=0, atol=0)
    assert torch.equal(state["squares"], flat.trainable.square())


def test_gossip_sends_only_what_changes_and_a_joining_learner_gets_everything(loop_thread):
    policy = {"network": "network_cases:frozen", "critic": {"privileged": ["critic"]}}
    spec = {"environment": {"id": "network_cases:Hidden", "simulators": 2}, "learners": 2, "policy": policy}
    run = parse({"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "a"}, "spec": spec})
    with ExitStack() as stack:
        addresses = [Address(gossip=f"127.0.0.1:{hold_port(stack)}", http="no:1") for _ in range(2)]
        ranks = [Rank(plan(run, address=addresses.__getitem__), rank, loop_thread, seed=rank) for rank in (0, 1)]
        frozen = [{name: rank.flat.tensors()[name] for name in rank.flat.schema.frozen} for rank in ranks]
        for rank in ranks:
            stack.callback(rank.close)
            rank.algorithm.open()
        for rank in ranks:
            rank.begin()

        def received():
            return [edge for edge in ranks[1].algorithm.stats().edges if edge.direction == "in" and edge.messages > 2]

        ranks[1].until(received, ranks[0])
        (edge,) = received()
        assert edge.bytes == edge.messages * ranks[1].flat.vector.nbytes
        after = ranks[1].flat.tensors()
        torch.testing.assert_close({name: after[name] for name in frozen[1]}, frozen[1], rtol=0, atol=0)
        assert restore([checkpoint.loads(ranks[0].state())], 1, ranks[1].flat, ranks[1].algorithm.optimizer_state)
        after = ranks[1].flat.tensors()
        torch.testing.assert_close({name: after[name] for name in frozen[0]}, frozen[0], rtol=0, atol=0)


class Thawing(torch.nn.Module):
    """Unfreezes its layer after its tenth forward pass."""

    def __init__(self, space):
        super().__init__()
        self.layer, self.passes = torch.nn.Linear(1, 4).requires_grad_(False), 0

    def thaw(self):
        for parameter in self.parameters():
            parameter.requires_grad = True

    def forward(self, observations):
        self.passes += 1
        if self.passes > 10:
            self.thaw()
        return self.layer(observations)


def test_a_network_that_unfreezes_itself_is_trained_and_sent_whole(monkeypatch):
    monkeypatch.setattr("network_cases.Thawing", Thawing, raising=False)
    policy, flat = build("network_cases:Thawing")
    assert not flat.schema.frozen
    has_gradient = []
    for _ in range(10):
        flat.differentiate(policy(torch.ones(2, 1)).value.sum())
        has_gradient.append(bool(flat.gradient_of(policy.trunk.body.layer.weight).any()))
    assert (has_gradient[0], has_gradient[-1]) == (False, True)


class Standardised(nn.Module):
    """A running normaliser whose statistics are frozen parameters, before a frozen layer with Dropout."""

    def __init__(self, space):
        super().__init__()
        self.mean = nn.Parameter(torch.zeros(1), requires_grad=False)
        self.backbone = nn.Sequential(nn.Linear(1, 4), nn.Dropout(0.5)).requires_grad_(False)

    def forward(self, inputs):
        if self.training:
            self.mean.data.lerp_(inputs.mean(0), 0.5)
        return self.backbone(inputs - self.mean)


def test_frozen_parts_are_in_evaluation_mode_unless_they_keep_statistics(monkeypatch):
    monkeypatch.setattr("network_cases.Standardised", Standardised, raising=False)
    policy, flat = build("network_cases:Standardised")
    body = policy.trunk.body
    assert (body.training, body.backbone.training, body.backbone[1].training) == (True, False, False)
    assert body.mean.item() == 0
    policy(torch.ones(2, 1))
    assert flat.vector[-1].item() == flat.tensors()["trunk.body.mean"].item() == pytest.approx(0.5)


def test_a_checkpoint_whose_optimiser_leaves_out_frozen_parameters_says_so(tmp_path):
    state = capture(build("network_cases:frozen")[1], {}, Counters())
    record = json.loads((checkpoint.save(tmp_path, state) / "state.json").read_text())
    assert record["features"] == [checkpoint.NUM_FROZEN]


def test_unfreezing_later_is_an_error_instead_of_no_effect():
    policy, flat = build("network_cases:frozen")
    policy.requires_grad_(True)
    with pytest.raises(SimulatorError, match=r"trunk\.body\.0\.0\.weight was frozen.*torch\.no_grad"):
        flat.differentiate(policy(torch.ones(2, 1)).value.sum())


@pytest.mark.learning
@pytest.mark.parametrize("network", ["frozen", "Indexed"])
def test_it_learns_resumes_and_is_loaded_whole(tmp_path, network):
    policy = {"network": f"network_cases:{network}"}
    train(tmp_path, "Bit", 1000, policy=policy, seed=1)
    train(tmp_path, "Bit", 2000, policy=policy, seed=1)
    assert len(events(tmp_path, "resumed")) == 1
    assert [play(gala.load(path, Bit()), Bit()) for path in (tmp_path, model_of(tmp_path))] == [10, 10]
    stored, (_, seeded) = safetensors.torch.load_file(model_of(tmp_path)), build(policy["network"])
    assert stored.keys() == set(seeded.schema.names)
    unchanged = {name for name, tensor in seeded.tensors().items() if torch.equal(tensor, stored[name])}
    assert unchanged == seeded.schema.frozen & stored.keys()


@pytest.mark.slow
def test_synchronous_a2c_trains_a_frozen_network_with_a_privileged_critic(tmp_path):
    policy = {"network": "network_cases:frozen", "critic": {"privileged": ["critic"]}}
    train(tmp_path, "Hidden", 200, algorithm="A2C", hyperparameters={}, policy=policy, seed=1)
    stored, seeded = safetensors.torch.load_file(model_of(tmp_path)), build(policy["network"])[1].tensors()
    assert torch.equal(stored["trunk.body.0.0.weight"], seeded["trunk.body.0.0.weight"])
    assert not torch.equal(stored["trunk.body.1.weight"], seeded["trunk.body.1.weight"])
