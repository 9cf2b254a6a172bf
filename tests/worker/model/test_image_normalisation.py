"""`policy.normalizeImages`: the statistics, the network that uses them, and when they are measured."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch
from gymnasium import spaces
from torch import Tensor

from gala import names
from gala.errors import UsageError
from gala.spec import Policy, RunSpec, parse
from gala_worker.backends.cpu.cache.rollout import ActivationCache
from gala_worker.backends.cpu.cache.sparse_trunk import SparseTrunk
from gala_worker.checkpointing.model_file import StoredModel, load_model, load_pretrained, save_model
from gala_worker.environments.vector import VectorSimulators
from gala_worker.model import make_policy
from gala_worker.model.flat import FlatState
from gala_worker.model.normalisation.images import ImageNormalisation, measure_statistics
from gala_worker.system.hardware import processor
from gala_worker.training import agent
from images_and_vectors import BOTH, observe
from run_documents import with_spec
from worker_harness import WorkerHarness, over_after

STEPS, BATCH = 3, 4
SHAPE = (4, 84, 84)


def noise(*shape: int) -> Tensor:
    return torch.randint(0, 256, shape, dtype=torch.uint8, generator=torch.Generator().manual_seed(1))


def measured(images: Tensor) -> ImageNormalisation:
    normalisation = ImageNormalisation(images.shape[1:])
    measure_statistics([normalisation], ([batch] for batch in images.split(7)))
    return normalisation


def test_images_are_standardised_to_within_one_grey_level() -> None:
    images = noise(30, 2, 5, 6) // 2 + noise(2, 5, 6) // 2
    normalisation, pixels = measured(images), images.numpy().astype(np.float64)
    differences = pixels - pixels.mean(0)
    found = normalisation(images) * normalisation.scale
    assert float(normalisation.deviation) == pytest.approx(differences.std())
    np.testing.assert_allclose(found.numpy() * differences.std(), differences, atol=1.501)


@pytest.mark.parametrize("dtype", [torch.uint8, torch.float32])
def test_differences_do_not_overflow_and_inputs_are_bounded_for_static_images(dtype: torch.dtype) -> None:
    levels = torch.arange(256, dtype=torch.uint8).expand(1, 1, 256, 256)
    normalisation = measured(levels)
    assert not normalisation(levels.to(dtype)).any()
    halves = normalisation(levels.mT.to(dtype))
    assert torch.equal(halves.long(), levels.mT.long() // 2 - levels.long() // 2)
    assert float((halves * normalisation.scale).abs().max()) == 254 / 8


@pytest.mark.parametrize("error", [1e-5, -1e-5])
def test_rounding_on_the_wire_and_in_a_mixing_changes_no_pixel(error: float) -> None:
    images = noise(30, 2, 20, 20)
    normalisation = measured(images)
    before = normalisation(images)
    normalisation.mean.copy_(normalisation.mean.bfloat16()).mul_(1 + error)
    assert torch.equal(normalisation(images), before)


def test_each_image_of_a_multi_input_observation_has_separate_statistics() -> None:
    policy = make_policy(BOTH, spaces.Discrete(2), Policy(normalize_images=True), seed=1)
    observations = observe(9, generator=torch.Generator().manual_seed(1))
    policy.measure_images([observations])
    shown = policy.reader.input_images(policy.prepare(observations))
    for eye, images in zip(policy.trunk.eyes, shown, strict=True):
        torch.testing.assert_close(eye.normalisation.mean, images.float().mean(0), atol=1.5, rtol=0)


@pytest.mark.slow
@pytest.mark.parametrize(("dtype", "error"), [(torch.float32, 1e-3), (torch.bfloat16, 0.1)])
def test_acting_and_learning_equal_a_plain_network_on_normalised_images(
    dtype: torch.dtype, error: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(processor, "has_feature", lambda *_: False)  # AMX would disable sparse convolution in bfloat16
    frames = noise(84, 84).repeat(STEPS + 4, BATCH, 1, 1)
    for t, b in np.ndindex(*frames.shape[:2]):
        frames[t, b, 9 * t : 9 * t + 3, 20 * b : 20 * b + 3] ^= 128
    observations = torch.stack([frames[t : t + 4].transpose(0, 1) for t in range(STEPS + 1)])
    policy = make_policy(spaces.Box(0, 255, SHAPE, np.uint8), spaces.Discrete(3), Policy(normalize_images=True), seed=1)
    plain = make_policy(spaces.Box(-32.0, 32.0, SHAPE), spaces.Discrete(3), Policy(), seed=1)
    flat, plain_flat = FlatState(policy, policy.gossiped_buffers()), FlatState(plain)
    policy.measure_images(observations)
    normalisation, acted_on = policy.trunk.normalisation, observations[:STEPS].flatten(0, 1)
    expected = plain(normalisation(acted_on) * normalisation.scale).value
    plain_flat.differentiate(expected.square().sum())

    def check(values: Tensor) -> None:
        assert (values.flatten() - expected).norm() < error * expected.norm()
        flat.differentiate(values.square().sum())
        assert (flat.gradient - plain_flat.gradient).norm() < error * plain_flat.gradient.norm()

    check(policy(acted_on).value)
    cache, starts = ActivationCache(policy, STEPS, BATCH, dtype), torch.zeros(BATCH, dtype=torch.bool)
    with mock.patch.object(SparseTrunk, "backward", autospec=True, side_effect=SparseTrunk.backward) as sparse:
        for _ in range(3):
            cache.begin()
            for t in range(STEPS):
                cache.act(observations[t], starts)
            check(cache.replay().values)
    assert sparse.call_count == 2, "the first rollout is dense, the others are sparse"


@pytest.fixture
def harness(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> WorkerHarness:
    monkeypatch.setattr(agent, "RANDOM_STEPS", 20)
    return WorkerHarness(tmp_path, monkeypatch)


def write_plan(harness: WorkerHarness, *, pretrained: str | None = None, **spec: Any) -> None:
    environment = {"id": "signposts:Signposts-v0", "simulators": 2}
    harness.write_plan(environment=environment, policy={"normalizeImages": True, "pretrained": pretrained}, **spec)


def final_model(harness: WorkerHarness, rank: int) -> Path:
    return harness.learner(rank) / names.FINAL_DIRECTORY / names.MODEL_FILE


def final_mean(harness: WorkerHarness, *, rank: int = 0, updates: int = 1) -> Tensor:
    assert harness.run(over_after(updates), rank=rank)
    return load_model(final_model(harness, rank)).tensors["trunk.eyes.0.normalisation.mean"]


@pytest.mark.slow
def test_all_learners_measure_the_same_statistics_and_count_no_episodes_for_it(harness: WorkerHarness) -> None:
    write_plan(harness)
    mean = final_mean(harness)
    assert 30 < mean.mean() < 40  # noise up to 60, and a lamp of 200 on a 25th of the image
    assert torch.equal(final_mean(harness, rank=1), mean)
    assert {record["episodes"] for record in harness.records("train")} == {0}


def test_a_parameter_server_measures_although_it_does_not_act(
    harness: WorkerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("worker_harness.ScriptedAlgorithm.acts", False)
    write_plan(harness, algorithm="A3C")
    assert final_mean(harness).all()


@pytest.mark.slow
def test_checkpoints_and_pretrained_models_keep_the_statistics_that_they_were_trained_with(
    harness: WorkerHarness,
) -> None:
    write_plan(harness)
    mean = final_mean(harness)
    write_plan(harness, seed=77, pretrained=str(final_model(harness, 0)))
    assert torch.equal(final_mean(harness, updates=2), mean)
    assert torch.equal(final_mean(harness, rank=1), mean)


@pytest.mark.parametrize("was_normalised", [False, True])
def test_a_pretrained_model_with_the_other_setting_is_told_its_own(tmp_path: Path, was_normalised: bool) -> None:
    def build(normalises: bool) -> tuple[FlatState, RunSpec]:
        run = parse(with_spec(policy={"normalizeImages": normalises})).spec
        screen = spaces.Box(0, 255, (1, 36, 36), np.uint8)
        policy = make_policy(screen, spaces.Discrete(2), run.policy, seed=1)
        return FlatState(policy, policy.gossiped_buffers()), run

    (trained, old), (flat, new) = build(was_normalised), build(not was_normalised)
    path = save_model(
        tmp_path / names.MODEL_FILE,
        StoredModel(tensors=trained.tensors(), schema_hash=trained.schema.hash, spec={}, record={}),
        old,
    )
    with pytest.raises(UsageError, match=f"set spec.policy.normalizeImages: {str(was_normalised).lower()}"):
        load_pretrained(str(path), flat, spec=new)
    load_pretrained(str(path), trained, spec=old)


def test_a_stop_ends_the_random_play_and_leaves_no_checkpoint(
    harness: WorkerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    step, steps = VectorSimulators.step, []

    def stop_and_step(simulators: VectorSimulators, actions: Any) -> Any:
        steps.append(actions)
        harness.worker.stop()
        return step(simulators, actions)

    monkeypatch.setattr(VectorSimulators, "step", stop_and_step)
    write_plan(harness)
    assert not harness.run(over_after(1))
    assert len(steps) == 1
    assert not (harness.learner() / names.CHECKPOINTS_DIRECTORY).exists()
