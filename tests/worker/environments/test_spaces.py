"""Environments through Gymnasium: converted spaces, unsupported spaces and seeds."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import closing
from types import SimpleNamespace
from typing import Any

import gymnasium
import numpy as np
import pytest
import torch
import yaml
from gymnasium import spaces
from torch import nn

from gala.errors import SimulatorError
from gala.spec import Environment, Policy
from gala_worker.environments import Simulators, make_simulators
from gala_worker.model import make_policy
from toy_environments import Make, Spaces, step


def test_a_simulator_gets_the_seed_plus_its_index(make_with: Callable[..., tuple[Simulators, list[Spaces]]]) -> None:
    simulators, inner = make_with()
    simulators.reset(5)
    first = [environment.noise for environment in inner]
    simulators.reset(5)
    assert [environment.noise for environment in inner] == first
    simulators.reset(6)
    assert inner[0].noise == first[1]
    assert inner[1].noise not in first


def test_box_observations_become_float32_vectors(make: Make) -> None:
    simulators = make("GalaCount-v0")
    assert simulators.observation_space == spaces.Box(-100.0, 100.0, (2,), np.float32)
    assert simulators.reset(0).dtype == np.float32


@pytest.mark.parametrize(
    ("space", "one", "shown"),
    [
        (spaces.Discrete(3, start=1), np.int64(2), [0.0, 1.0, 0.0]),
        (spaces.MultiBinary(2), np.array([1, 0], np.int8), [1.0, 0.0]),
        (spaces.Box(0, 9, (2, 2), np.float64), np.array([[1.0, 2.0], [3.0, 4.0]]), [1.0, 2.0, 3.0, 4.0]),
        (spaces.Box(0, 9, (2,), np.uint8), np.array([7, 8], np.uint8), [7.0, 8.0]),
        (spaces.MultiDiscrete([2, 3], start=[0, 5]), np.array([1, 5]), [0.0, 1.0, 1.0, 0.0, 0.0]),
        (
            spaces.Dict(goal=spaces.Box(0, 9, (1, 2)), at=spaces.Tuple([spaces.Discrete(2), spaces.Box(-1, 1)])),
            {"goal": np.float32([[3, 4]]), "at": (np.int64(1), np.float32([0.5]))},
            [3.0, 4.0, 0.0, 1.0, 0.5],
        ),
    ],
)
def test_other_observations_become_float32_vectors_too(
    make_with: Callable[..., tuple[Simulators, list[Spaces]]], space: Any, one: Any, shown: list[float]
) -> None:
    simulators, _ = make_with(observation_space=space, observation=one)
    observations = simulators.reset(0)
    assert observations.dtype == np.float32
    assert observations.tolist() == [shown, shown]
    assert step(simulators).observations.tolist() == [shown, shown]
    assert observations[0] in simulators.observation_space


@pytest.mark.parametrize("shape", [(8, 6, 3), (9, 8, 6), (3, 8, 6), (8, 6)])
def test_images_are_uint8_with_their_channels_first(
    make_with: Callable[..., tuple[Simulators, list[Spaces]]], shape: tuple[int, ...]
) -> None:
    image = np.arange(np.prod(shape), dtype=np.uint8).reshape(shape)
    simulators, _ = make_with(observation_space=spaces.Box(0, 255, shape, np.uint8), observation=image)
    observations = simulators.reset(0)
    channels = {
        (8, 6, 3): lambda: [image[:, :, channel] for channel in range(3)],
        (9, 8, 6): lambda: [image[:, :, channel] for channel in range(6)],
        (3, 8, 6): lambda: list(image),
        (8, 6): lambda: [image],
    }
    expected = np.stack(channels[shape]())
    assert observations.dtype == np.uint8
    assert np.array_equal(observations[0], expected)
    assert observations[0] in simulators.observation_space


def test_box_actions_are_clipped_and_shaped_for_the_environment(
    make_with: Callable[..., tuple[Simulators, list[Spaces]]],
) -> None:
    space = spaces.Box(np.array([[-1.0, 0.0]]), np.array([[1.0, 5.0]]), dtype=np.float64)
    simulators, inner = make_with(action_space=space)
    assert isinstance(simulators.action_space, spaces.Box)
    assert simulators.action_space.shape == (2,)
    simulators.reset(0)
    simulators.step(np.array([[-3.0, 9.0], [0.5, 2.0]], np.float32))
    assert inner[0].actions[0].tolist() == [[-1.0, 5.0]]
    assert inner[1].actions[0].tolist() == [[0.5, 2.0]]
    assert inner[0].actions[0].dtype == np.float64


def test_multi_binary_actions_are_shaped_for_the_environment(
    make_with: Callable[..., tuple[Simulators, list[Spaces]]],
) -> None:
    simulators, inner = make_with(action_space=spaces.MultiBinary((2, 2)))
    assert simulators.action_space == spaces.MultiBinary(4)
    simulators.reset(0)
    simulators.step(np.array([[1, 0, 0, 1], [0, 1, 1, 1]], np.int8))
    assert inner[1].actions[0].tolist() == [[0, 1], [1, 1]]


def test_multi_discrete_actions_are_offset_by_the_spaces_start(
    make_with: Callable[..., tuple[Simulators, list[Spaces]]],
) -> None:
    simulators, inner = make_with(action_space=spaces.MultiDiscrete([2, 3], start=[0, 5]))
    assert simulators.action_space == spaces.MultiDiscrete([2, 3])
    simulators.reset(0)
    simulators.step(np.array([[1, 2], [0, 0]]))
    assert [environment.actions[0].tolist() for environment in inner] == [[1, 7], [0, 5]]


def test_discrete_actions_are_offset_by_the_spaces_start(
    make_with: Callable[..., tuple[Simulators, list[Spaces]]],
) -> None:
    simulators, inner = make_with(action_space=spaces.Discrete(3, start=-1))
    assert simulators.action_space == spaces.Discrete(3)
    simulators.reset(0)
    simulators.step(np.array([0, 2]))
    assert [environment.actions[0].item() for environment in inner] == [-1, 1]


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"observation_space": spaces.Text(2)}, "observation space Text.*Tokenize"),
        ({"observation_space": spaces.Dict(x=spaces.Sequence(spaces.Discrete(2)))}, "observation space Sequence"),
        ({"observation_space": spaces.Dict({"x": spaces.Dict()})}, "observation space Dict"),
        ({"observation_space": spaces.Graph(spaces.Discrete(2), None)}, "observation space Graph.*ObservationWrapper"),
        (
            {"observation_space": spaces.Box(0, 1, (3, 0))},
            r"observation space Box.* at least 1 long, got \[3, 0\]; return at least one",
        ),
        ({"observation_space": spaces.Box(0, 255, (0, 84, 84), np.uint8)}, "observation space Box.*at least 1 long"),
        ({"action_space": spaces.Dict({"x": spaces.Text(2)})}, "action space .*Text.*ActionWrapper"),
    ],
)
def test_unsupported_spaces_are_refused(
    make_with: Callable[..., tuple[Simulators, list[Spaces]]], options: dict[str, Any], expected: str
) -> None:
    with pytest.raises(SimulatorError, match=f"spec.environment.id: GalaSpaces-v0 has the {expected}"):
        make_with(**options)


def test_the_remedy_for_an_unsupported_entry_works(make_with: Callable[..., tuple[Simulators, list[Spaces]]]) -> None:
    space = spaces.Dict(cell=spaces.Discrete(2), path=spaces.Sequence(spaces.Discrete(2)))
    with pytest.raises(SimulatorError, match=r"Sequence.* at the key 'path'") as refusal:
        make_with(observation_space=space, observation={"cell": 1, "path": (0, 1)})
    wrapper = yaml.safe_load(str(refusal.value).partition("spec.environment.wrappers: ")[2])
    environment = Environment.model_validate({"id": "GalaSpaces-v0", "wrappers": [wrapper]})
    with closing(make_simulators(environment, 1)) as simulators:
        assert simulators.reset(0).tolist() == [[0, 1]]


class SplitAction(gymnasium.ActionWrapper[Any, Any, Any]):
    def __init__(self, env: gymnasium.Env[Any, Any]) -> None:
        super().__init__(env)
        self.action_space = spaces.MultiDiscrete([2, 3])

    def action(self, action: Any) -> Any:
        return tuple(action)


class CountItems(gymnasium.ObservationWrapper[Any, Any, Any]):
    def __init__(self, env: gymnasium.Env[Any, Any]) -> None:
        super().__init__(env)
        self.observation_space = spaces.Box(0, 9, (1,))

    def observation(self, observation: Any) -> Any:
        return np.float32([len(observation)])


def test_wrappers_are_a_remedy_for_unsupported_spaces(
    make_with: Callable[..., tuple[Simulators, list[Spaces]]], monkeypatch: pytest.MonkeyPatch
) -> None:
    actions = spaces.Tuple([spaces.Discrete(2), spaces.Discrete(3)])
    with pytest.raises(SimulatorError, match=r"list it in spec\.environment\.wrappers"):
        make_with(observation_space=spaces.Sequence(spaces.Discrete(2)), observation=(0, 1, 1), action_space=actions)
    monkeypatch.setitem(sys.modules, "mywrappers", SimpleNamespace(__file__="w.py", A=SplitAction, B=CountItems))
    wrappers = [{"id": "mywrappers:A"}, {"id": "mywrappers:B"}]
    environment = Environment.model_validate({"id": "GalaSpaces-v0", "wrappers": wrappers})
    with closing(make_simulators(environment, 1)) as simulators:
        simulators.reset(0)
        assert simulators.step(np.array([[1, 2]])).observations.tolist() == [[3]]


def test_text_entries_are_left_out(make_with: Callable[..., tuple[Simulators, list[Spaces]]]) -> None:
    space = spaces.Dict(cell=spaces.Discrete(2), mission=spaces.Text(9))
    simulators, _ = make_with(observation_space=space, observation={"cell": 1, "mission": "go"})
    assert simulators.reset(0).tolist() == [[0, 1]] * 2


def test_a_reset_with_the_creation_seed_continues_the_first_episodes(make: Make) -> None:
    simulators = make("GalaCount-v0", num=1)
    assert [simulators.reset(0)[0, 0] for _ in range(2)] == [0, 1]  # the episode's number


def test_a_network_sees_images_and_vectors_by_name_and_unchanged(
    make_with: Callable[..., tuple[Simulators, list[Spaces]]], monkeypatch: pytest.MonkeyPatch
) -> None:
    camera = np.arange(40 * 50 * 3).astype(np.uint8).reshape(40, 50, 3)
    space = spaces.Dict(
        camera=spaces.Box(0, 255, camera.shape, np.uint8),
        arm=spaces.Tuple([spaces.Box(-9, 9, (2,)), spaces.Discrete(3), spaces.Box(0, 255, (6, 5), np.uint8)]),
    )
    shown = {"camera": camera, "arm": (np.float32([3, -4]), np.int64(1), camera[:6, :5, 0])}
    simulators, _ = make_with(observation_space=space, observation=shown)
    seen: list[dict[str, torch.Tensor]] = []

    class Net(nn.Module):
        def forward(self, given: dict[str, torch.Tensor]) -> torch.Tensor:
            seen.append(given)
            return torch.cat([part.flatten(1) for part in given.values()], 1)

    expected: list[spaces.Dict] = []
    nets = SimpleNamespace(__file__="mynets.py", net=lambda space: expected.append(space) or Net())
    monkeypatch.setitem(sys.modules, "mynets", nets)  # type: ignore[arg-type]
    settings = Policy(network="mynets:net", normalize_observations=False)
    policy = make_policy(simulators.observation_space, simulators.action_space, settings, seed=1)
    assert {name: part.shape for name, part in expected[0].items()} == {
        "camera": (3, 40, 50),
        "arm/0": (2,),
        "arm/1": (3,),
        "arm/2": (1, 6, 5),
    }
    policy(torch.from_numpy(simulators.reset(0)))
    expected = {
        "camera": camera.transpose(2, 0, 1) / 255.0,
        "arm/0": [3, -4],
        "arm/1": [0, 1, 0],
        "arm/2": camera[None, :6, :5, 0] / 255.0,
    }
    assert seen[-1].keys() == expected.keys()
    for name, part in expected.items():
        for simulator in range(2):
            np.testing.assert_allclose(seen[-1][name][simulator], part, rtol=1e-6)


def test_a_dict_with_a_single_image_becomes_that_image(
    make_with: Callable[..., tuple[Simulators, list[Spaces]]],
) -> None:
    camera = spaces.Box(0, 255, (84, 84, 3), np.uint8)
    simulators, _ = make_with(observation_space=spaces.Dict(camera=camera), observation={"camera": camera.sample()})
    assert simulators.observation_space == spaces.Box(0, 255, (3, 84, 84), np.uint8)
    assert simulators.reset(0).shape == (2, 3, 84, 84)
