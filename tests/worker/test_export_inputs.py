"""The inputs of an exported model: their description, and `--per-key`."""

import json

import numpy as np
import onnxruntime
import pytest
import torch
from gymnasium import spaces
from gymnasium.vector.utils import batch_space

from gala.spec import Policy
from gala_worker import export
from gala_worker.environments.spaces.adapters import SpaceAdapter
from gala_worker.model import make_policy
from gala_worker.model.onnx_export import make_onnx, to_bytes
from network_cases import Items, train

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_compute_thread")]


@pytest.mark.learning
def test_the_file_and_the_output_state_the_order_of_the_keys(tmp_path, capsys):
    assert export.main([str(train(tmp_path, "Steer", 1500)), str(tmp_path / "t.onnx")]) == 0
    output = capsys.readouterr().out
    assert "  takes observation [batch,2] float32\n    columns 0:1 are goal, flattened: Box(" in output
    assert "\n    columns 1:2 are position" in output
    assert "--per-key" in output
    model = onnxruntime.InferenceSession(tmp_path / "t.onnx")
    shown, row = {"position": [[1], [0]], "goal": [[0], [1]]}, np.empty((2, 2), np.float32)
    for entry in json.loads(model.get_modelmeta().custom_metadata_map["inputs"])["observation"]["entries"]:
        row[:, slice(*entry["columns"])] = shown[entry["key"]]
    assert model.run(["action"], {"observation": row})[0].tolist() == [0, 1]


@pytest.mark.parametrize(
    ("space", "options", "per_key"),
    [
        (
            spaces.Dict(
                way=spaces.Discrete(4, start=-1),
                cells=spaces.MultiDiscrete([[2, 70_000]]),
                eye=spaces.Box(0, 255, (2, 11, 12, 3), np.uint8),
                table=spaces.Box(-1, 1, (2, 3), np.float64),
                action_mask=spaces.MultiBinary(3),
            ),
            {"network": "mlp", "hiddenSizes": [4], "normalizeObservations": False},
            True,
        ),
        (
            spaces.Dict({**Items.observation_space, "action_mask": spaces.MultiBinary(3)}),
            {"network": "network_cases:ByKey", "rawObservations": True, "recurrent": True},
            False,
        ),
    ],
    ids=["converted", "raw"],
)
def test_each_key_is_an_input_as_the_environment_gives_it(space, options, per_key):
    actions = spaces.Discrete(3)
    adapter = SpaceAdapter(space, actions, raw=not per_key)
    policy = make_policy(adapter.observation_space, actions, Policy.model_validate(options), seed=1).eval()
    if per_key:  # pixels would saturate the units
        policy.trunk.layers[0].weight.data[:, -792:] /= 255
    policy.policy_head.weight.data *= 1000
    batches = batch_space(space, 5)
    batches.seed(0)
    batch = batches.sample() | {"action_mask": np.tile([True, False, True], (5, 1))}
    if not per_key:
        batch["present"][:, 0] = 1
    expected = policy(torch.from_numpy(adapter.convert_input(batch)[0])).parameters.detach()
    if policy.memory is not None:
        batch |= {"state": np.ones((5, 64), np.float32), "episode_start": np.ones(5, bool)}
    model = onnxruntime.InferenceSession(
        to_bytes(make_onnx(policy, adapter.observation_space, actions, per_key=per_key))
    )
    np.testing.assert_allclose(model.run(["logits"], batch)[0], expected, rtol=1e-3, atol=1e-4)
    described = json.loads(model.get_modelmeta().custom_metadata_map["inputs"])
    assert list(described) == [each.name for each in model.get_inputs()]
    assert all(each["description"] for each in described.values())
