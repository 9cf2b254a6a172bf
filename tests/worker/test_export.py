"""`gala export`: the ONNX model matches the policy, and runs without GALA and torch."""

from __future__ import annotations

import math
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import onnx
import onnxruntime
import pytest
import torch
from gymnasium import spaces
from torch import Tensor, nn

from ended_run import Run
from gala.errors import SimulatorError, describe_installation
from gala.spec import Policy
from gala_worker import export
from gala_worker.environments import Simulators
from gala_worker.environments.spaces.packing import MaskedSpace, PackedSpace
from gala_worker.model import make_policy
from gala_worker.model.onnx_export import make_onnx, to_bytes
from toy_environments import Spaces

pytestmark = pytest.mark.usefixtures("one_compute_thread", "nets")

VECTOR = spaces.Box(-1.0, 1.0, (5,), np.float32)
DEPTH = spaces.Box(0.0, 50.0, (36, 38), np.float32)
BOUNDS = np.array([[-2.0, 0.0, -math.inf]]), np.array([[2.0, 1.0, math.inf]])


def image_space(*shape: int) -> spaces.Box:
    return spaces.Box(0, 255, shape, np.uint8)


class Driver(nn.Module):
    """Reads the parts of a Tuple observation by name."""

    def __init__(self, space: spaces.Dict) -> None:
        super().__init__()
        self.see = nn.Conv2d(space["0"].shape[0], 4, 3, stride=2)

    def forward(self, shown: dict[str, Tensor]) -> Tensor:
        return torch.cat([self.see(shown["0"]).flatten(1), shown["1/speed"]], 1)


class Undecided(nn.Flatten):
    """Has data-dependent control flow."""

    def forward(self, given: Tensor) -> Tensor:
        features = super().forward(given)
        return features if features.sum() > 0 else -features


class OfTwo(nn.Flatten):
    """Loops over the batch, which fixes its size in a trace."""

    def forward(self, given: Tensor) -> Tensor:
        return torch.cat([super(OfTwo, self).forward(one[None]) for one in given])


@pytest.fixture
def nets(monkeypatch: pytest.MonkeyPatch) -> None:
    functions = {
        "convolutions": lambda space: nn.Sequential(nn.Conv2d(3, 4, 3, stride=2), nn.Flatten(), nn.LazyLinear(7)),
        "driver": Driver,
        "undecided": lambda space: Undecided(),
        "of_two": lambda space: OfTwo(),
    }
    monkeypatch.setitem(sys.modules, "mynets", SimpleNamespace(__file__="mynets.py", **functions))  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("observed", "inputs", "actions", "options"),
    [
        (image_space(84, 45), ["observation"], spaces.Discrete(3, start=1), {"normalizeImages": True}),
        (VECTOR, ["observation"], spaces.Box(*BOUNDS, dtype=np.float64), {"activation": "relu"}),
        (
            spaces.Dict(state=VECTOR, map=image_space(5, 7)),
            ["observation_state", "map"],
            spaces.MultiDiscrete([3, 2], start=[0, 5]),
            {"recurrent": True},
        ),
        (image_space(10, 12, 3), ["observation"], spaces.MultiBinary((2, 2)), {"network": "mynets:convolutions"}),
        (
            spaces.Dict(
                relu=image_space(41, 38, 3), map=image_space(5, 7), eye=image_space(37, 50), way=spaces.Discrete(4)
            ),
            ["way", "map", "eye", "relu"],  # torch calls a step of the model relu too
            spaces.Discrete(3),
            {},
        ),
        (
            spaces.Tuple([image_space(10, 12, 3), spaces.Dict(speed=VECTOR)]),
            ["observation_1/speed", "observation_0"],
            spaces.Discrete(3),
            {"network": "mynets:driver"},
        ),
        (spaces.MultiDiscrete([2, 2000]), ["observation"], spaces.Box(0, 3, (2, 2), np.int32), {}),
        (image_space(4, 40, 40, 3), ["observation"], spaces.Box(-1e6, 1e6, (2,), np.float64), {}),
        (
            spaces.Dict(depth=DEPTH, map=image_space(5, 7), action_mask=spaces.MultiBinary(5)),
            ["map", "depth"],
            spaces.MultiDiscrete([3, 2]),
            {},
        ),
        (
            spaces.Dict(board=image_space(12, 14, 3), action_mask=spaces.MultiBinary(5)),
            ["observation"],
            spaces.Discrete(5, start=1),
            {"recurrent": True},
        ),
    ],
    ids=[
        "image-discrete",
        "vector-box",
        "memory-choices",
        "own-switches",
        "images-and-vector",
        "own-tuple",
        "one-hot-integers",
        "stack-wide-bounds",
        "masked-float-image",
        "masked-small-image",
    ],
)
@pytest.mark.slow
def test_the_onnx_model_gives_the_same_actions_as_the_policy(
    make_with: Callable[..., tuple[Simulators, list[Spaces]]],
    observed: spaces.Space,
    inputs: list[str],
    actions: spaces.Space,
    options: dict[str, Any],
) -> None:
    size = 5
    first = observed.sample()
    if isinstance(first, dict) and "action_mask" in first:
        first["action_mask"][:] = 1
    simulators, inner = make_with(size, observation_space=observed, action_space=actions, observation=first)
    row_space = simulators.observation_space
    space = row_space.inner if isinstance(row_space, MaskedSpace) else row_space
    policy = make_policy(row_space, simulators.action_space, Policy.model_validate(options), seed=1).eval()
    policy.policy_head.weight.data *= 100.0  # so that actions are unambiguous, and some are out of bounds
    parts = space.parts if isinstance(space, PackedSpace) else {"observation": space}
    shown = {name: np.stack([part.sample() for _ in range(size)]) for name, part in parts.items()}
    observations = torch.as_tensor(space.pack(shown) if isinstance(space, PackedSpace) else shown["observation"])
    given = dict(zip(inputs, shown.values(), strict=True))
    if isinstance(row_space, MaskedSpace):
        given["action_mask"] = np.array(
            [[1, 0, 0, 1, 0], [0, 1, 0, 0, 1], [0, 0, 1, 1, 0], [1, 1, 0, 0, 1], [1] * 5], bool
        )
        observations = torch.as_tensor(row_space.join(observations.numpy(), given["action_mask"]))
    policy.observe(observations)
    if policy.needs_calibration:
        policy.measure_images([observations])
    content = to_bytes(make_onnx(policy, row_space, simulators.environment_action_space))
    model, written = onnxruntime.InferenceSession(content), onnx.load_from_string(content)
    assert written.ir_version == onnx.helper.find_min_ir_version_for(written.opset_import)  # old runtimes check both

    memory = ()
    if policy.memory is not None:
        given["state"] = np.random.default_rng(1).normal(size=(size, policy.memory.hidden_size)).astype(np.float32)
        given["episode_start"] = np.arange(size) % 2 == 0
        memory = (torch.as_tensor(given["state"]), torch.as_tensor(given["episode_start"]))
    with torch.no_grad():
        expected = policy(observations, *memory)
    simulators.reset(0)
    simulators.step(policy.actions.to_environment(policy.actions.mode(expected.parameters)))

    names = [output.name for output in model.get_outputs()]
    together = dict(zip(names, model.run(None, given), strict=True))
    alone = dict(zip(names, model.run(None, {name: value[:1] for name, value in given.items()}), strict=True))
    for number, environment in enumerate(inner):
        (taken,) = environment.actions
        np.testing.assert_allclose(together["action"][number], taken, rtol=1e-5, atol=1e-5)
        assert together["action"][number] in actions
    np.testing.assert_allclose(together["value"], expected.value, rtol=1e-4, atol=1e-5)
    if expected.state is not None:
        np.testing.assert_allclose(together["next_state"], expected.state, rtol=1e-4, atol=1e-5)
    for name in names:
        np.testing.assert_allclose(alone[name][0], together[name][0], rtol=1e-4, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("network", ["undecided", "of_two"])
def test_a_network_that_cannot_be_exported_is_reported_in_one_line(
    network: str, capfd: pytest.CaptureFixture[str]
) -> None:
    """A model that accepted only batches of two would be worse than an error."""
    actions = spaces.Discrete(2)
    policy = make_policy(VECTOR, actions, Policy(network=f"mynets:{network}"), seed=1).eval()
    with pytest.raises(SimulatorError, match=r"^spec\.policy\.network: cannot be exported to ONNX; .*$"):
        make_onnx(policy, VECTOR, actions)
    assert capfd.readouterr() == ("", "")


@pytest.mark.slow
def test_the_documented_program_runs_without_gala_and_torch(
    run: Run, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    run.save_checkpoint(0, 0.5, 80)
    monkeypatch.chdir(run.directory)
    Path("cartpole.onnx").write_text("an older one")
    assert export.main([".", "cartpole.onnx"]) == 0
    message = capsys.readouterr().out.splitlines()
    assert message[0] == "cartpole.onnx: CartPole-v1, average of 1 of 3 learners' checkpoints at 80 steps"
    assert "  takes observation [batch,4] float32" in message
    about = {entry.key: entry.value for entry in onnx.load("cartpole.onnx").metadata_props}
    assert (about["run"], about["environment"], about["steps"]) == ("test", "CartPole-v1", "80")
    assert about["actions"] == "Discrete(2)"

    document = (Path(__file__).parents[2] / "docs/reference/models.md").read_text()
    program = document[document.index("## A trained policy without GALA") :].split("```python\n")[1].split("```")[0]
    absent = "import sys\nfor name in ('gala', 'gala_worker', 'torch', 'onnx'): sys.modules[name] = None\n"
    played = subprocess.run([sys.executable, "-P", "-c", absent + program], capture_output=True, text=True, check=False)
    assert played.returncode == 0, played.stderr
    assert float(played.stdout) >= 1.0


def test_without_the_extra_it_says_what_to_install(
    run: Run, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(sys.modules, "onnxscript", None)
    file = run.directory / "test.onnx"
    assert export.main([str(run.directory), str(file)]) == 2
    message = capsys.readouterr().err
    assert message.startswith("error: gala export needs the [export] extra")
    assert describe_installation("export") in message
    assert len(message.splitlines()) == 1
    assert not file.exists()


def test_a_file_that_is_no_onnx_file_is_refused(run: Run, capsys: pytest.CaptureFixture[str]) -> None:
    assert export.main([str(run.directory), "test.pt"]) == 2
    assert capsys.readouterr().err == "error: test.pt: must end in .onnx\n"
