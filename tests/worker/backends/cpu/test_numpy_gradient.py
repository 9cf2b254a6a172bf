"""Acting and learning in NumPy against torch and autograd, on seeded random policies, settings and transitions."""

from __future__ import annotations

import copy
import dataclasses
import math
from typing import Any

import numpy as np
import pytest
import torch

from gala_worker.algorithms.updates import returns
from gala_worker.backends.cpu import numpy_gradient
from random_learner import ACTIONS, VECTOR, Learner


def make_twins(*arguments: Any, **changes: Any) -> tuple[Learner, Learner]:
    return Learner(*arguments, plain=False, **changes), Learner(*arguments, plain=True, **changes)


def note_gradients(learner: Learner) -> list[torch.Tensor]:
    """Return a list that gets each gradient before its step, which may clip it in place."""
    gradients, step = [], learner.rule.optimizer.step
    learner.rule.optimizer.step = lambda found, **options: gradients.append(found.clone()) or step(found, **options)
    return gradients


def assert_close(actual: Any, expected: Any) -> None:
    torch.testing.assert_close(actual, expected, rtol=2e-4, atol=2e-5)


def assert_same_vector(actual: torch.Tensor, expected: torch.Tensor) -> None:
    assert float((actual - expected).norm()) <= 1e-3 * float(expected.norm()) + 1e-7


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("actions", ACTIONS)
@pytest.mark.parametrize("algorithm", ["A2C", "PPO"])
def test_rollouts_gradients_and_updates_equal_those_of_torch(algorithm: str, actions: str, seed: int) -> None:
    fast, plain = make_twins(algorithm, actions, seed)
    gradients, expected_gradients = note_gradients(fast), note_gradients(plain)
    for _ in range(3):
        before = plain.flat.trainable.clone()
        (rollout, update), (expected_rollout, expected) = fast.train(), plain.train()
        for name in ("actions", "values", "rewards", "terminated", "truncated", "valid", "num_steps"):
            assert_close(getattr(rollout, name), getattr(expected_rollout, name))
        if algorithm == "PPO":
            assert_close(dataclasses.asdict(rollout.recording), dataclasses.asdict(expected_rollout.recording))
        assert_close(np.stack(fast.simulators.actions), np.stack(plain.simulators.actions))
        assert torch.equal(fast.collector.stepper.generator.get_state(), plain.collector.stepper.generator.get_state())
        assert not expected.is_skipped
        assert_close(update.loss._asdict(), {name: each.detach() for name, each in expected.loss._asdict().items()})
        assert update.step == pytest.approx(expected.step, rel=1e-3)
        assert_same_vector(gradients[-1], expected_gradients[-1])
        assert_same_vector(fast.flat.trainable - before, plain.flat.trainable - before)
        assert_close(fast.flat.vector, plain.flat.vector)
        assert_close(fast.rule.optimizer.state, plain.rule.optimizer.state)
        # As a checkpoint or a neighbour would: in place, from outside. It also keeps rounding from accumulating.
        fast.flat.vector.copy_(plain.flat.vector)
        for name, tensor in plain.rule.optimizer.state.items():
            fast.rule.optimizer.state[name].copy_(tensor)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("actions", ["masked", "continuous"])
def test_the_form_for_large_batches_equals_torch_too(actions: str, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gala_worker.backends.cpu.numpy_mlp._MIN_LARGE_LAYER", 0)
    test_rollouts_gradients_and_updates_equal_those_of_torch("PPO", actions, seed)


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("algorithm", ["A2C", "PPO"])
def test_the_update_for_rare_rewards_equals_torch_too(algorithm: str, seed: int, monkeypatch: Any) -> None:
    monkeypatch.setattr("gala_worker.algorithms.updates.scales.USUAL_PEAK", 0.25)  # most advantages are then outliers
    test_rollouts_gradients_and_updates_equal_those_of_torch(algorithm, "continuous", seed)


@pytest.mark.parametrize("algorithm", ["A2C", "PPO"])
def test_the_fast_path_makes_no_use_of_autograd(algorithm: str, monkeypatch: pytest.MonkeyPatch) -> None:
    fast, plain = make_twins(algorithm, "discrete", 0)
    monkeypatch.delattr(torch.autograd, "grad")
    assert fast.train()[1].update_norm > 0
    with pytest.raises(AttributeError, match="grad"):
        plain.train()


@pytest.mark.parametrize("algorithm", ["A2C", "PPO"])
def test_batches_with_one_valid_transition_or_none_equal_those_of_torch(algorithm: str) -> None:
    fast, plain = twins = make_twins(
        algorithm, "discrete", 1, simulators=1, rollout_length=1, normalize_advantages=True
    )
    for learner in twins:
        learner.simulators.end_rate = 1.0
    for steps in (1, 0, 1):
        (rollout, update), (_, expected) = fast.train(), plain.train()
        assert rollout.num_steps == steps
        assert update.record() == pytest.approx(expected.record(), rel=1e-3, abs=1e-6, nan_ok=True)
        assert_close(fast.flat.vector, plain.flat.vector)


@pytest.mark.parametrize("junk", [math.nan, math.inf])
@pytest.mark.parametrize("field", ["rewards", "observations"])
@pytest.mark.parametrize("actions", ["discrete", "continuous"])
@pytest.mark.parametrize("algorithm", ["A2C", "PPO"])
def test_a_non_finite_number_skips_the_update_on_both_paths(
    algorithm: str, actions: str, field: str, junk: float
) -> None:
    for learner in make_twins(algorithm, actions, 1, inner=VECTOR, minibatches=1):
        learner.simulators.end_rate = 0.0
        learner.simulators.spoil = lambda step: getattr(step, field).__setitem__(2, junk)
        before = learner.flat.vector.clone()
        assert learner.train()[1].is_skipped
        assert torch.equal(learner.flat.vector, before)
        assert f"{field[:-1]} of simulator 2 is not finite" in learner.collector.find_bad_data()


@pytest.mark.parametrize("gae_lambda", [None, 0.0, 0.9])
def test_targets_ignore_the_values_after_a_termination(gae_lambda: float | None) -> None:
    rollout = Learner("A2C", "discrete", 0, plain=False, simulators=16, rollout_length=12).collector.collect()
    assert rollout.terminated.any()
    assert rollout.truncated.any()
    rollout.values[1:][rollout.terminated] = math.nan
    given = rollout.rewards, rollout.values, rollout.terminated, rollout.truncated
    kept = copy.deepcopy(given)
    actual = numpy_gradient.compute_targets(rollout, 0.9, gae_lambda)
    torch.testing.assert_close(given, kept, equal_nan=True)
    for array, expected in zip(
        actual, returns.compute_targets(*given, discount=0.9, gae_lambda=gae_lambda), strict=True
    ):
        assert_close(torch.from_numpy(array)[rollout.valid], expected[rollout.valid])
