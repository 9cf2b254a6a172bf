"""A built-in network whose first layer has died fails its run, and no other network does."""

import numpy as np
import pytest
import safetensors.torch
import torch
from gymnasium import spaces
from torch import nn

import gala
from gala.spec import Policy
from gala_worker.checkpointing.model_file import read_model
from gala_worker.environments.spaces.adapters import SpaceAdapter
from gala_worker.evaluation.checks.blindness import BlindnessCheck
from gala_worker.finalize import finalize
from gala_worker.model import make_policy
from network_cases import Reach, model_of, train

pytestmark = pytest.mark.usefixtures("one_compute_thread")

IMAGE, SMALL, VECTOR = (spaces.Box(0, 255, shape, np.uint8) for shape in ((36, 36, 1), (10, 10, 1), (3,)))
RELU = {"activation": "relu"}


def check(space, observations, *, is_dead, **fields):
    adapter = SpaceAdapter(space, spaces.Discrete(2))
    policy = make_policy(adapter.observation_space, adapter.action_space, Policy(**fields), seed=1).eval()
    if is_dead:
        next(each for each in policy.trunk.modules() if isinstance(each, nn.Conv2d | nn.Linear)).bias.data.fill_(-1e3)
    blindness = BlindnessCheck(policy)
    for observation in observations:
        blindness.observe(torch.from_numpy(adapter.convert_input(observation)[0]))
    return blindness.run()


def sample(space, steps=20):
    space.seed(1)
    return [space.sample() for _ in range(steps)]


@pytest.mark.parametrize("is_dead", [False, True])
@pytest.mark.parametrize(
    ("space", "fields"), [(IMAGE, {}), (SMALL, {}), (spaces.Dict(eye=IMAGE, arm=VECTOR), {}), (VECTOR, RELU)]
)
def test_a_dead_first_layer_is_found_in_every_built_in_network(space, fields, is_dead):
    assert ("first layer has died" in check(space, sample(space), is_dead=is_dead, **fields)) == is_dead


def test_the_remedy_names_the_normalisation_only_where_it_is_missing():
    assert "normalizeImages: true" in check(IMAGE, sample(IMAGE), is_dead=True, normalizeImages=False)
    assert "normalizeImages" not in check(VECTOR, sample(VECTOR), is_dead=True, **RELU)


def test_constant_and_mostly_blank_observations_are_no_alarm():
    blank = np.zeros(IMAGE.shape, np.uint8)
    assert not check(IMAGE, [blank] * 100, is_dead=False)
    assert not check(IMAGE, [blank] * 100 + sample(IMAGE, 1), is_dead=False)
    assert not check(IMAGE, sample(IMAGE, 1) * 100, is_dead=True)


@pytest.mark.parametrize("fields", [{}, {"network": "unruly_networks:BatchCentred"}])
def test_tanh_and_custom_networks_are_not_judged(fields):
    space = spaces.Box(0, 1, (1,))
    assert not check(space, sample(space), is_dead=True, **fields)


@pytest.mark.learning
@pytest.mark.parametrize("is_dead", [False, True])
def test_a_blind_final_model_is_kept_without_a_score(tmp_path, is_dead):
    tensors = read_model(model_of(train(tmp_path / "first", "Reach", 128, policy=RELU))).tensors
    tensors["trunk.layers.0.bias"] -= 1e3 * is_dead
    safetensors.torch.save_file(tensors, weights := tmp_path / "weights.safetensors")
    card = finalize(run := train(tmp_path / "run", "Reach", 128, policy=RELU | {"pretrained": str(weights)}))
    assert ("greedy" not in card["evaluation"]) == is_dead  # by which every launcher fails a run
    assert all(part in card.get("evaluationError", "") for part in ("has died", "learningRate")) == is_dead
    assert gala.load(run).predict(Reach().reset()[0])[0] in Reach.action_space
