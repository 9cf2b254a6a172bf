"""Multi-input observations: packing, unpacking, and learning from both images and vectors."""

from __future__ import annotations

import math
from functools import partial
from typing import Any

import gymnasium
import numpy as np
import pytest
import torch
from gymnasium import spaces
from hypothesis import given
from hypothesis import strategies as st

import signposts
from collectors import build_collector
from gala.spec import Hyperparameters, Policy
from gala_worker.algorithms.ppo.rule import PPO
from gala_worker.backends.cpu.backend import CpuBackend
from gala_worker.environments import Simulators
from gala_worker.environments.spaces.packing import PackedSpace
from gala_worker.model import PolicyNetwork, make_policy
from gala_worker.model.flat import FlatState
from gala_worker.model.networks.multi_input import PackedReader
from gala_worker.rollout import Collector
from toy_environments import Make, Spaces

vectors = st.integers(1, 5).map(lambda size: spaces.Box(-math.inf, math.inf, (size,), np.float32))
images = st.tuples(*[st.integers(1, 6)] * 3).map(lambda shape: spaces.Box(0, 255, shape, np.uint8))


@pytest.mark.slow
@given(st.dictionaries(st.text(max_size=2), vectors | images, min_size=1), st.integers(1, 3), st.integers(1, 7))
def test_packed_observations_survive_a_round_trip(parts: dict[str, Any], batch: int, smallest: int) -> None:
    space = PackedSpace(parts)
    shown = {name: np.stack([part.sample() for _ in range(batch)]) for name, part in parts.items()}
    rows = torch.from_numpy(space.pack(shown))
    assert rows.shape == (batch, *space.shape)
    everything = PackedReader(space, 0)
    found = everything.split_by_name(everything.build_inputs(everything.extract_vector(rows), rows))
    assert found.keys() == shown.keys()
    for name, part in shown.items():
        np.testing.assert_allclose(found[name], part / 255.0 if part.dtype == np.uint8 else part, rtol=1e-6)

    reader = PackedReader(space, smallest)
    numbers = reader.extract_vector(rows)
    inputs = reader.build_inputs(numbers, rows)
    assert torch.equal(reader.input_vector(inputs), numbers)
    read = [part for part in shown.values() if part.ndim == 2 or min(part.shape[2:]) < smallest]
    assert sorted(numbers.flatten().tolist()) == sorted(
        np.concatenate([part.ravel() for part in read] or [[]]).tolist()
    )
    if reader.images:
        seen = reader.input_images(inputs)
        assert sum(image.numel() for image in seen) + numbers.numel() == sum(part.size for part in shown.values())


def collector_of(simulators: Simulators, steps: int) -> tuple[Collector, PolicyNetwork]:
    policy = make_policy(simulators.observation_space, simulators.action_space, Policy(), seed=1)
    collector = build_collector(
        simulators,
        policy,
        rollout_length=steps,
        clip_rewards=False,
        compute_type=torch.float32,
        seed=1,
        record=True,
    )
    return collector, policy


def test_a_tiny_image_that_is_alone_is_normalised_as_a_vector_is(make: Make) -> None:
    image = np.arange(5 * 6 * 3).astype(np.uint8).reshape(5, 6, 3)
    create = partial(Spaces, observation_space=spaces.Box(0, 255, image.shape, np.uint8), observation=image)
    gymnasium.register("GalaSpaces-v0", entry_point=create, disable_env_checker=True)
    collector, policy = collector_of(make("GalaSpaces-v0"), steps=2)
    collector.collect()
    assert policy.normalisation is not None
    assert policy.normalisation.mean.tolist() == image.transpose(2, 0, 1).ravel().tolist()


@pytest.mark.learning
@pytest.mark.usefixtures("one_compute_thread")
@pytest.mark.parametrize(("size", "learning_rate", "steps"), [(36, 1e-3, 16), (7, 3e-3, 32)], ids=["cnn", "mlp"])
def test_a_task_that_needs_both_the_image_and_the_vector_is_learned(
    make: Make, size: int, learning_rate: float, steps: int
) -> None:
    simulators = make("signposts:Signposts-v0", num=16, size=size)
    collector, policy = collector_of(simulators, steps)
    hyperparameters = Hyperparameters(
        learning_rate=learning_rate, discount=0.5, gae_lambda=0.95, clip_range=0.2, entropy_coefficient=0
    )
    learner = PPO(policy, FlatState(policy, policy.gossiped_buffers()), hyperparameters, CpuBackend())
    score = 0.0
    for _ in range(60):  # a third of them is enough
        learner.update(collector.collect(), 0.0)
        score = float(np.mean([episode.return_ for episode in simulators.pop_episodes()]))
        if score > 0.9 * signposts.STEPS:
            break
    assert score > 0.9 * signposts.STEPS, "an image or a vector alone gives half of them"
