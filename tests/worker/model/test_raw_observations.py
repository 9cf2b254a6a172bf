"""A custom network's inputs, their description at the start of a run, and `policy.rawObservations`."""

import sys
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from gymnasium import spaces
from gymnasium.vector.utils import batch_space
from torch import nn

import gala
from gala.errors import SimulatorError, SpecError
from gala.spec import Policy
from gala_worker.environments.spaces.adapters import SpaceAdapter
from gala_worker.model import make_policy
from network_cases import Items, events, play, train

pytestmark = pytest.mark.usefixtures("one_compute_thread")

IMAGE = spaces.Box(0, 255, (12, 10, 3), np.uint8)
ACTIONS = spaces.Discrete(2)


class Recorder(nn.Module):
    def __init__(self, space):
        super().__init__()
        self.space = space

    def forward(self, inputs):
        self.seen = inputs
        return torch.zeros(len(torch.utils._pytree.tree_leaves(inputs)[0]), 3)


@pytest.fixture(autouse=True)
def nets(monkeypatch):
    monkeypatch.setitem(sys.modules, "mynets", SimpleNamespace(__file__="mynets.py", Recorder=Recorder))


def build(space, network="mynets:Recorder", **options):
    adapter = SpaceAdapter(space, ACTIONS, raw=options.get("raw_observations", False))
    return adapter, make_policy(adapter.observation_space, ACTIONS, Policy(network=network, **options), seed=0)


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize(
    "space",
    [
        IMAGE,
        spaces.Discrete(10**12, start=-5),
        spaces.Dict(
            flags=spaces.Box(0, 1, (3,), np.bool_),
            ids=spaces.Box(2**60, 2**61, (2, 2), np.int64),
            arm=spaces.Tuple([spaces.Box(0, 1, (), np.float64), spaces.Dict({0: IMAGE, 1: spaces.MultiBinary(3)})]),
            tokens=spaces.MultiDiscrete([50_000] * 5),
            half=spaces.Box(0, 1, (1,), np.float16),
        ),
    ],
    ids=["image", "discrete", "nested"],
)
def test_a_raw_observation_arrives_exactly_as_the_environment_gives_it(space, size):
    adapter, policy = build(space, raw_observations=True)
    batch = batch_space(space, size).sample()
    policy(torch.from_numpy(adapter.convert_observations(batch)))
    assert policy.trunk.body.space == space
    assert policy.normalisation is None
    expected = torch.utils._pytree.tree_map(torch.as_tensor, batch)
    assert type(policy.trunk.body.seen) is type(expected)
    torch.testing.assert_close(policy.trunk.body.seen, expected, rtol=0, atol=0)


def test_an_action_mask_still_applies_and_is_no_input():
    adapter, policy = build(spaces.Dict(board=IMAGE, action_mask=spaces.MultiBinary(2)), raw_observations=True)
    rows, _ = adapter.convert_input({"board": IMAGE.sample(), "action_mask": [0, 1]})
    assert policy(torch.from_numpy(rows)).parameters.softmax(1).tolist() == [[0, 1]]
    assert list(policy.trunk.body.seen) == ["board"]


def test_atari_frames_are_raw_already():
    frames = spaces.Box(0, 255, (4, 6, 6), np.uint8)
    policy = make_policy(frames, ACTIONS, Policy(network="mynets:Recorder", raw_observations=True), seed=0)
    batch = torch.from_numpy(batch_space(frames, 2).sample())
    policy(batch)
    torch.testing.assert_close(policy.trunk.body.seen, batch)


@pytest.mark.parametrize(
    ("space", "options", "words"),
    [
        (Items.observation_space, {}, ["one normalised float32 vector [B, 8]", "kinds flattened at 0:4", "rawObs"]),
        (spaces.Discrete(3), {"normalize_observations": False}, ["one unnormalised float32 vector", "one-hot"]),
        (IMAGE, {}, ["one float32 image", "[B, 3, 12, 10] channels first and scaled to 0 to 1"]),
        (spaces.Dict(eye=IMAGE, way=spaces.Discrete(3)), {}, ["a dictionary", "way [B, 3] one-hot and normalised"]),
        (Items.observation_space, {"raw_observations": True}, ["them: kinds int64 [B, 4], present int8 [B, 4]"]),
    ],
)
def test_the_description_says_what_a_custom_network_receives(space, options, words):
    text = build(space, **options)[1].summary.text
    assert [word for word in ["the network receives", *words] if word not in text] == []


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"network": "mlp"}, "policy.network: must be a custom network"),
        ({"critic": {"network": "auto"}}, "policy.critic.network: must be a custom network"),
        ({"normalize_observations": True}, "normalizeObservations: does not apply to raw"),
    ],
)
def test_raw_observations_are_for_custom_networks_only(options, words):
    with pytest.raises(SpecError, match=words):
        build(IMAGE, raw_observations=True, **options)


@pytest.mark.parametrize(("network", "error"), [("ByKey", "not subscriptable"), ("ByPosition", "IndexError")])
def test_a_network_that_fails_on_converted_inputs_is_told_what_it_receives(tmp_path, network, error):
    with pytest.raises(SimulatorError, match=r"receives one normalised float32 vector.*rawObservations") as caught:
        train(tmp_path, "Items", policy={"network": f"network_cases:{network}"})
    assert error in str(caught.value)


@pytest.mark.learning
def test_a_padded_set_is_learned_although_its_last_observation_is_empty(tmp_path):
    train(tmp_path, "Items", policy={"network": "network_cases:ByKey", "rawObservations": True})
    assert "kinds int64 [B, 4]" in events(tmp_path, "network")[0]["description"]
    assert play(gala.load(tmp_path, Items()), Items()) == 10
