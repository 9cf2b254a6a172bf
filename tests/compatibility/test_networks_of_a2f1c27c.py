"""Networks with frozen parts that a2f1c27c trained, because its messages held all parameters."""

import sys
from pathlib import Path
from types import ModuleType

import pytest
import safetensors.torch
import torch
from gymnasium import spaces

import gala
import staged_training
from gala import names
from gala.spec import Policy
from gala_worker.checkpointing.state import Counters, capture, restore
from gala_worker.model import make_policy
from gala_worker.model.flat import FlatState
from gala_worker.model.networks.unfreezing import unfreezes_elsewhere
from network_cases import BIT, Bit, events, model_of, play, train

pytestmark = pytest.mark.timeout(900)

PROJECTION = "trunk.body.projection"


def build(network, **options):
    policy = make_policy(BIT, spaces.Discrete(2), Policy(network=network), seed=1, **options)
    return policy, FlatState(policy, policy.gossiped_buffers())


def test_a_generator_without_a_seed_gives_every_learner_the_same_features():
    one, other = (build("unruly_networks:RandomFeatures")[1].tensors()[PROJECTION] for _ in range(2))
    assert torch.equal(one, other)


@pytest.mark.processes
@pytest.mark.parametrize("algorithm", ["GALA-A2C", "A2C", "A3C", "IMPALA"])
def test_learners_that_build_different_frozen_tensors_end_with_the_same(tmp_path, monkeypatch, algorithm):
    monkeypatch.setenv("PYTHONPATH", str(Path(staged_training.__file__).parent))
    gala.train(
        name="run",
        environment={"id": "network_cases:Bit", "simulators": 4},
        progress=False,
        algorithm=algorithm,
        learners=2,
        total_steps=2000,
        output=tmp_path,
        policy={"network": "unruly_networks:RandomFeatures", "kwargs": {"at_import": True}},
        callbacks=[{"id": "unruly_networks:SaveAtEnd"}],
        evaluation={"episodes": 1, "everySteps": 0},
        **({"gossip": {"maxStaleness": 0}} if algorithm == "GALA-A2C" else {}),
    )
    one, other = (torch.load(tmp_path / "run" / names.learner_directory(rank) / "projection.pt") for rank in (0, 1))
    torch.testing.assert_close(one, other)
    assert "differs each time the network is built" in (tmp_path / "run/learner-1" / names.LOG_FILE).read_text()


@pytest.mark.learning
def test_an_environment_may_unfreeze_the_network(tmp_path):
    environment, network = {"id": "staged_training:Staged", "simulators": 8}, "staged_training:network"
    train(tmp_path, "", 1500, environment=environment, policy={"network": network}, seed=1)
    assert "frozen" not in events(tmp_path, "network")[0]["description"]
    stored, seeded = safetensors.torch.load_file(model_of(tmp_path)), build(network)[1].tensors()
    assert not torch.equal(stored["trunk.body.0.weight"], seeded["trunk.body.0.weight"])
    assert play(gala.load(tmp_path, Bit()), Bit()) == 10


@pytest.mark.parametrize(
    ("source", "unfreezes"),
    [
        ("def hook(module): module.requires_grad_()", True),
        ("def hook(p, late): p.requires_grad = late", True),
        ("def hook(p, late): p.requires_grad = True if late else False", True),
        ("def hook(p): setattr(p, 'requires_grad', True)", True),
        ("class Schedule:\n @staticmethod\n def step(net): [p.requires_grad_(True) for p in net]", True),
        ("class Net:\n def __init__(self): self.hook = lambda *_: self.requires_grad_(True)", True),
        ("class Net:\n def __init__(self, on): [p.requires_grad_(on) for p in self.all]", False),
        ("def freeze(net): net.layers[0].weight.requires_grad = False; net.requires_grad_(False)", False),
        ("def tune(net, on): net.requires_grad_(on)\nclass Net:\n def __init__(self): tune(self, False)", False),
        ("def tune(net): net.requires_grad_()\nclass Net:\n def __init__(self): self.register(tune)", True),
        ("def tune(on): NET.requires_grad_(on)\nclass A:\n def __init__(a): tune(0)\n def step(a): tune(1)", True),
        ("def count(net): return sum(p.requires_grad for p in net)", False),
        ("from torch.nn import Module\nfrom torch.autograd import gradcheck", False),
    ],
)
def test_code_that_unfreezes_is_told_from_code_that_freezes(monkeypatch, source, unfreezes):
    module = ModuleType("mine")
    monkeypatch.setitem(sys.modules, "mine", module)
    exec(f"{source}\ndef make(net): net.requires_grad_(True)", vars(module))
    assert unfreezes_elsewhere([module], [module.make]) == unfreezes


def test_a_checkpoint_of_387e7f80_whose_optimiser_lacks_the_thawed_parameters_is_restored():
    def thaw(policy):
        policy.thawed_tensors, policy.frozen_tensors = policy.frozen_tensors, frozenset()

    old, new = build("staged_training:network")[1], build("staged_training:network", adjust=thaw)[1]
    state = {"squares": torch.ones_like(new.trainable)}
    assert restore([capture(old, {"squares": old.trainable.square()}, Counters())], 0, new, state)
    assert torch.equal(state["squares"], torch.cat((torch.zeros(64), old.trainable.square())))
