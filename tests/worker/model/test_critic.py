"""`policy.critic`: separate networks, and entries that only one of them sees."""

import shutil
import sys
from types import SimpleNamespace

import numpy as np
import onnxruntime
import pytest
import torch
from gymnasium import spaces
from gymnasium.vector.utils import batch_space
from torch import nn

import gala
from ended_run import make_plan
from gala.errors import SpecError, UsageError
from gala.spec import Policy
from gala_worker import export
from gala_worker.backends.cpu.cache.rollout import ActivationCache
from gala_worker.environments.spaces.adapters import SpaceAdapter
from gala_worker.environments.spaces.observations import remove_keys
from gala_worker.model import make_policy
from gala_worker.model.actor import extract_actor
from gala_worker.model.batch import forward_batch
from network_cases import BIT, Hidden, model_of, play, train

pytestmark = pytest.mark.usefixtures("one_compute_thread")

VECTOR = spaces.Box(-5, 5, (3,))
CAMERA = spaces.Box(0, 255, (36, 37, 3), np.uint8)
DEPTH = spaces.Box(0, 9, (36, 36), np.float32)
SMALL = spaces.Box(0, 255, (11, 11), np.uint8)
ACTIONS = spaces.Discrete(3)


class Everything(nn.Module):
    def __init__(self, space, width=5):
        super().__init__()
        self.layer = nn.LazyLinear(width)

    def forward(self, inputs):
        leaves = torch.utils._pytree.tree_leaves(inputs)
        return self.layer(torch.cat([leaf.reshape(len(leaf), -1).float() for leaf in leaves], 1))


@pytest.fixture(autouse=True)
def nets(monkeypatch):
    monkeypatch.setitem(sys.modules, "mynets", SimpleNamespace(__file__="mynets.py", Everything=Everything))


CASES = {
    "mlp": (spaces.Dict(secret=VECTOR, seen=VECTOR), {}, {"hiddenSizes": [7]}),
    "recurrent": (spaces.Dict(a=VECTOR, secret=spaces.Dict(b=VECTOR, c=ACTIONS), seen=VECTOR), {"recurrent": True}, {}),
    "camera and state": (spaces.Dict(seen=CAMERA, secret=VECTOR), {"normalizeImages": True}, {"ignored": ["seen"]}),
    "both convolve": (spaces.Dict(seen=CAMERA, a=VECTOR, secret=DEPTH, b=SMALL), {}, {}),
    "small and large": (spaces.Dict(seen=SMALL, secret=DEPTH, action_mask=spaces.MultiBinary(3)), {}, {}),
    "custom and mlp": (
        spaces.Dict(seen=SMALL, a=VECTOR, secret=VECTOR),
        {"network": "mynets:Everything", "kwargs": {"width": 4}},
        {"network": "mlp"},
    ),
    "raw": (
        spaces.Dict(secret=ACTIONS, seen=spaces.Tuple([VECTOR, SMALL])),
        {"network": "mynets:Everything", "rawObservations": True},
        {"kwargs": {"width": 9}},
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_each_network_depends_on_its_entries_alone_in_acting_learning_and_alone(case):
    space, options, critic = CASES[case]
    spec = make_plan(policy={**options, "critic": {"privileged": ["secret"], **critic}}).spec
    raw = bool(spec.policy.raw_observations)
    adapter = SpaceAdapter(space, ACTIONS, raw=raw)
    policy = make_policy(adapter.observation_space, ACTIONS, spec.policy, seed=1)
    policy.policy_head.weight.data *= 100
    batches = batch_space(space, 8)
    batches.seed(0)
    batch, other = batches.sample(), batches.sample()
    batch["action_mask"] = np.tile([1, 0, 1], (8, 1))

    def convert(batch, adapter=adapter):
        return torch.from_numpy(adapter.convert_input(batch)[0])

    rows = convert(batch)
    policy.observe(rows)
    if policy.needs_calibration:
        policy.measure_images([rows])
    output = policy(rows)
    unseen, seen = (policy(convert(batch | {key: other[key]})) for key in ("secret", "seen"))
    assert torch.equal(unseen.parameters, output.parameters)
    assert not torch.equal(unseen.value, output.value)
    assert not torch.equal(seen.parameters, output.parameters)
    assert torch.equal(seen.value, output.value) == ("ignored" in critic)

    steps, starts = rows.unflatten(0, (4, 2)), torch.zeros(4, 2, dtype=torch.bool)
    cache = ActivationCache(policy, 3, 2)
    cache.begin()
    acted = torch.stack([cache.act(step.clone(), starts[0]).parameters for step in steps[:3]])
    values = cache.compute_values(steps[3], starts[0])
    for replay in (cache.replay(), forward_batch(policy, steps[:3], starts[:3], policy.initial_state(2))):
        torch.testing.assert_close(tuple(replay), (acted, values[:3]), rtol=1e-3, atol=1e-3)
        gradients = torch.autograd.grad(replay.values.sum(), [*policy.trunk.parameters()], allow_unused=True)
        assert set(gradients) == {None}

    actor, actor_space = extract_actor(policy, spec, adapter.observation_space, ACTIONS)
    reduced = SpaceAdapter(remove_keys(space, ["secret"]), ACTIONS, raw=raw)
    assert reduced.observation_space == actor_space
    torch.testing.assert_close(actor(convert(batch, reduced)).parameters, output.parameters)


def test_a_separate_custom_critic_has_its_own_parameters_and_the_same_statistics():
    options = Policy.model_validate({"network": "mynets:Everything", "kwargs": {"width": 4}, "critic": {}})
    policy = make_policy(VECTOR, ACTIONS, options, seed=1)
    actor, critic = policy.trunk.body.layer.weight, policy.critic_trunk.body.layer.weight
    assert actor.shape == critic.shape == (4, 3)
    assert not torch.equal(actor, critic)
    assert policy.normalisation.mean.shape == (3,)
    assert "the critic is mynets:Everything on a vector of 3; the actor receives" in policy.summary.text


@pytest.mark.parametrize(
    ("space", "critic", "words"),
    [
        (Hidden.observation_space, {"privileged": ["critc"]}, r"privileged: must name keys.*are critic, policy"),
        (Hidden.observation_space, {"ignored": ["critic", "policy"]}, "ignored: must not name the whole"),
        (spaces.Tuple([BIT, BIT]), {"privileged": ["0"]}, "observation space a Dict"),
        (VECTOR, {"network": "nature-32"}, "critic.network: needs images"),
    ],
)
def test_settings_that_do_not_suit_the_observation_are_refused(space, critic, words):
    with pytest.raises(SpecError, match=words):
        make_policy(SpaceAdapter(space, ACTIONS).observation_space, ACTIONS, Policy(critic=critic), seed=1)


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    return train(tmp_path_factory.mktemp("run"), "Hidden", policy={"critic": {"privileged": ["critic"]}})


@pytest.mark.learning
def test_the_loaded_actor_follows_its_sensor_and_needs_no_privileged_entry(trained):
    robot = SimpleNamespace(observation_space=spaces.Dict(policy=BIT), action_space=Hidden.action_space)
    with pytest.raises(UsageError, match="env must have the critic's entries"):
        gala.load(trained, robot)
    models = [gala.load(trained, Hidden()), gala.load(model_of(trained), Hidden())]
    shutil.copytree(model_of(trained).parent, trained / "final")
    for model in (*models, gala.load(trained, robot)):
        assert model.observation_space == robot.observation_space
        assert model.predict({"policy": [[0.0], [1.0]]})[0].tolist() == [0, 1]
    assert play(models[0], Hidden(), 50) == pytest.approx(7, abs=0.7)


@pytest.mark.slow
def test_the_exported_actor_has_no_privileged_input_and_no_value(trained, tmp_path):
    assert export.main([str(trained), str(tmp_path / "t.onnx"), "--per-key"]) == 0
    model = onnxruntime.InferenceSession(tmp_path / "t.onnx")
    assert [each.name for each in model.get_outputs()] == ["action", "logits"]
    assert model.run(["action"], {"policy": np.array([[0], [1]], np.float32)})[0].tolist() == [0, 1]
