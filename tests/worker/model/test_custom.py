"""Custom networks: their inputs, their training, and the errors for those that cannot be used."""

from __future__ import annotations

import sys
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from gymnasium import spaces
from torch import nn

from gala.errors import SimulatorError, SpecError
from gala.spec import Policy
from gala_worker.backends.cpu.cache.rollout import ActivationCache
from gala_worker.model import PolicyNetwork, make_policy
from gala_worker.model.batch import forward_batch
from gala_worker.model.flat import FlatState

IMAGES = spaces.Box(0, 255, (3, 10, 12), np.uint8)
VECTOR = spaces.Box(-1, 1, (5,), np.float32)


def convolutions(space: spaces.Box, width: int = 7) -> nn.Module:
    layers = nn.Conv2d(space.shape[0], 4, 3, stride=2), nn.ReLU(), nn.Flatten(), nn.LazyLinear(width), nn.Tanh()
    return nn.Sequential(*layers)


class InPlace(nn.Linear):
    """Modifies its input in place, as `x /= 10` does."""

    def __init__(self, space: spaces.Box) -> None:
        super().__init__(space.shape[0], 3)

    def forward(self, given: torch.Tensor) -> torch.Tensor:
        return super().forward(given.mul_(0.1))


class Doubles(nn.Flatten):
    def forward(self, given: torch.Tensor) -> torch.Tensor:
        return super().forward(given).double()


class Replaces(nn.Flatten):
    """Replaces a buffer with a new tensor on every call."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, given: torch.Tensor) -> torch.Tensor:
        self.calls = self.calls + 1
        return super().forward(given)


class StoresFeatures(nn.Linear):
    """Writes its last features into a buffer without detaching them."""

    def __init__(self, space: spaces.Box) -> None:
        super().__init__(int(np.prod(space.shape)), 3)
        self.register_buffer("last", torch.zeros(3))

    def forward(self, given: torch.Tensor) -> torch.Tensor:
        features = super().forward(given.flatten(1))
        self.last.copy_(features.mean(0))
        return features


class Infers(nn.Flatten):
    @torch.inference_mode()
    def forward(self, given: torch.Tensor) -> torch.Tensor:
        return super().forward(given).mul(2)


class Pair(nn.Module):
    def forward(self, given: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        return given, given


def normalised_over_the_batch(space: spaces.Box) -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.BatchNorm1d(int(np.prod(space.shape))))


@pytest.fixture(autouse=True)
def nets(monkeypatch: pytest.MonkeyPatch) -> None:
    functions = {
        "convolutions": convolutions,
        "in_place": InPlace,
        "itself": lambda space: nn.Identity(),
        "doubles": lambda space: Doubles(),
        "pair": lambda space: Pair(),
        "batchnorm": normalised_over_the_batch,
        "spoils": lambda space: nn.Sequential(nn.Flatten(), nn.LazyLinear(3), nn.Tanh(), nn.ReLU(inplace=True)),
        "nothing": lambda space: None,
        "leaves": lambda space: sys.exit(3),
        "replaces": lambda space: Replaces(),
        "stores_features": StoresFeatures,
        "infers": lambda space: Infers(),
    }
    monkeypatch.setitem(sys.modules, "mynets", SimpleNamespace(__file__="mynets.py", **functions))  # type: ignore[arg-type]


def build(space: spaces.Box, network: str, **policy: Any) -> PolicyNetwork:
    return make_policy(space, spaces.Discrete(2), Policy(network=f"mynets:{network}", **policy), seed=1)


def test_a_custom_network_gets_its_kwargs_and_feeds_both_heads() -> None:
    policy = build(IMAGES, "convolutions", kwargs={"width": 9})
    assert policy.policy_head.in_features == policy.value_head.in_features == 9
    assert policy.critic_trunk is None
    again = build(IMAGES, "convolutions", kwargs={"width": 9})
    assert all(map(torch.equal, policy.parameters(), again.parameters(), strict=False))  # learners begin alike


def test_bytes_are_scaled_to_0_to_1_and_vectors_are_normalised_by_default() -> None:
    seen: list[torch.Tensor] = []
    policy = build(IMAGES, "convolutions")
    policy.trunk.body.register_forward_pre_hook(lambda module, given: seen.append(given[0]))  # type: ignore[union-attr]
    policy(torch.full((2, *IMAGES.shape), 51, dtype=torch.uint8))
    torch.testing.assert_close(seen[0], torch.full((2, *IMAGES.shape), 0.2))
    vectors = torch.tensor([[100.0, 0, 0, 0, 0]])
    assert build(VECTOR, "itself").prepare(vectors).max() < 100
    assert torch.equal(build(VECTOR, "itself", normalize_observations=False).prepare(vectors), vectors)


@pytest.mark.parametrize("recurrent", [False, True])
def test_replay_equals_acting_and_every_parameter_gets_a_gradient(recurrent: bool) -> None:
    policy = build(IMAGES, "convolutions", recurrent=recurrent)
    flat = FlatState(policy, policy.gossiped_buffers())
    observations = torch.randint(0, 255, (4, 2, *IMAGES.shape), dtype=torch.uint8)
    starts = torch.zeros(2, dtype=torch.bool)
    cache = ActivationCache(policy, 3, 2)
    cache.begin()
    acted = torch.stack([cache.act(step.clone(), starts).parameters for step in observations[:3]])
    values = cache.compute_values(observations[3], starts)
    replay = cache.replay()
    torch.testing.assert_close(replay.parameters, acted)
    torch.testing.assert_close(replay.values, values[:3])
    recorded = forward_batch(policy, observations, starts.expand(4, 2), policy.initial_state(2))
    torch.testing.assert_close(recorded.values, values)
    flat.differentiate(replay.parameters[..., 0].sum() + replay.values.square().sum())
    offset = 0
    for name, parameter in policy.named_parameters():
        assert flat.gradient[offset : offset + parameter.numel()].abs().sum() > 0, name
        offset += parameter.numel()


@pytest.mark.parametrize("normalises", [False, True])
def test_modifying_the_input_in_place_changes_no_observation(normalises: bool) -> None:
    policy = build(VECTOR, "in_place", normalize_observations=normalises)
    observations = torch.ones(2, *VECTOR.shape)
    cache = ActivationCache(policy, 1, 2)
    cache.begin()
    acted = cache.act(observations, torch.zeros(2, dtype=torch.bool))
    torch.testing.assert_close(cache.replay().parameters[0], acted.parameters)
    assert torch.equal(observations, torch.ones_like(observations))


@pytest.mark.parametrize(
    ("network", "kwargs", "words"),
    [
        ("missing", {}, "there is no missing in mynets.py"),
        ("convolutions", {"depth": 3}, "cannot be made with kwargs {'depth': 3}: TypeError"),
        (
            "itself",
            {},
            "torch.float32 [2, H] for 2 observations [2, 3, 10, 12], got torch.float32 [2, 3, 10, 12]",
        ),
        ("doubles", {}, "got torch.float64 [2, 360]"),
        ("pair", {}, "one tensor of features, got tuple"),
        ("batchnorm", {}, "1 is a BatchNorm1d in training mode"),
        ("spoils", {}, "modified by an inplace operation"),
        ("nothing", {}, "torch.nn.Module, got NoneType"),
        ("leaves", {}, "SystemExit: 3"),
        ("replaces", {}, "replaces the buffer calls"),
        ("stores_features", {}, "requires grad into the buffer last"),
        ("infers", {}, "runs under torch.inference_mode()"),
    ],
)
def test_an_untrainable_network_is_reported_as_a_user_error(network: str, kwargs: dict[str, Any], words: str) -> None:
    with pytest.raises(SimulatorError, match=r"^spec\.policy\.network: ") as caught:
        build(IMAGES, network, kwargs=kwargs)
    assert words in str(caught.value)


def test_images_are_not_normalised_by_their_statistics() -> None:
    with pytest.raises(SpecError, match="normalizeObservations"):
        build(IMAGES, "convolutions", normalize_observations=True)
