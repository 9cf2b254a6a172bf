"""The choice of the NumPy form of a policy, and its views. `test_numpy_gradient.py` compares training."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from gymnasium import spaces

from gala.spec import Policy
from gala_worker.backends.cpu.actors import NumpyForward, make_forward
from gala_worker.backends.cpu.numpy_mlp import is_supported, multiply
from gala_worker.environments.spaces.adapters import SpaceAdapter
from gala_worker.environments.spaces.packing import MaskedSpace
from gala_worker.model import PolicyNetwork, make_policy
from gala_worker.model.flat import FlatState

VECTOR = spaces.Box(-1, 1, (4,), np.float32)


def make(space: spaces.Box = VECTOR, **settings: Any) -> PolicyNetwork:
    return make_policy(space, spaces.Discrete(3), Policy(**settings), seed=1)


def test_only_the_feed_forward_built_in_mlp_in_float32_is_supported() -> None:
    assert is_supported(make(), torch.float32)
    assert not is_supported(make(), torch.bfloat16)
    assert not is_supported(make(recurrent=True), torch.float32)
    assert not is_supported(make(spaces.Box(0, 255, (1, 10, 10), np.uint8)), torch.float32)
    frozen = make()
    frozen.policy_head.requires_grad_(False)
    assert not is_supported(frozen, torch.float32)
    derived = make()
    derived.actions = type("Tempered", (type(derived.actions),), {})(spaces.Discrete(3))
    assert not is_supported(derived, torch.float32)


@pytest.mark.parametrize("masked", [False, True])
def test_a_dict_with_small_images_runs_in_numpy(masked: bool) -> None:
    images = {"grid": spaces.Box(0, 255, (7, 7, 3), np.uint8), "depth": spaces.Box(0, 9, (10, 10, 1), np.float32)}
    space = spaces.Dict(direction=spaces.Discrete(4), **images, seed=1)
    adapter = SpaceAdapter(space, spaces.Discrete(3), masked=masked)
    policy = make(adapter.observation_space, network="mlp")
    rows = torch.from_numpy(adapter.convert_input([space.sample() for _ in range(5)], [1, 0, 1] if masked else None)[0])
    policy.observe(rows)
    forward = make_forward(policy, 5)
    assert isinstance(forward, NumpyForward)
    torch.testing.assert_close(forward.act(rows, torch.ones(5, dtype=torch.bool)).parameters, policy(rows).parameters)


def test_acting_follows_parameters_and_statistics_that_are_moved_or_changed() -> None:
    space = MaskedSpace(VECTOR, 3)
    policy = make(space)
    forward = make_forward(policy, 2)
    assert isinstance(forward, NumpyForward)
    vectors = np.array([[0.5, -1, 0, 1], [-40, 0, 0.2, 40]], np.float32)  # the second is clipped
    observations = torch.from_numpy(space.join(vectors, np.array([[True, False, True], [True, True, True]])))
    flat = FlatState(policy, policy.gossiped_buffers())
    for _ in range(2):
        flat.vector.add_(0.03)
        acted = forward.act(observations, torch.ones(2, dtype=torch.bool)).parameters
        torch.testing.assert_close(acted, policy(observations).parameters)


@pytest.mark.parametrize(
    ("shape", "uses_torch"),
    [((64, 64, 8), False), ((64, 64, 64), False), ((64, 64, 65), True), ((1, 64, 128), False), ((96, 96, 1), True)],
)
def test_products_for_which_blas_would_start_threads_go_to_torch(
    shape: tuple[int, int, int], uses_torch: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls, original = [], torch.mm
    monkeypatch.setattr(torch, "mm", lambda *given, out: calls.append(original(*given, out=out)))
    random = np.random.default_rng(0)
    left, right = random.random(shape[:2], np.float32), random.random(shape[:0:-1], np.float32).T
    np.testing.assert_allclose(multiply(left, right), left.astype(np.float64) @ right, rtol=1e-5)
    assert bool(calls) == uses_torch
