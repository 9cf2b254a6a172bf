"""The running scales of the advantages, and the states that get a scale of their own."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch

from gala_worker.algorithms.updates.scales import SCALES, RunningScales

SIZE = 1000


def add(scales, returns, *, unit=1.0, inputs=None, values=0.0):
    """Return the advantages to learn from, for these raw returns."""
    rollout, returns = SimpleNamespace(reward_scale=unit, num_steps=len(returns)), np.float32(returns) / (unit or 1)
    return scales.add(rollout, returns, np.float32(returns - values), np.ones(len(returns), bool), lambda: inputs)


def bet(loss=1.0):
    """Return the outcomes of `SIZE` choices, of which half earn 1, except for the first."""
    return np.array([loss, 0] + [1, 0] * (SIZE // 2 - 1))


def test_rollouts_without_the_rare_loss_keep_its_scale_whatever_the_rewards_divisor():
    scales, rollouts = RunningScales(), [bet(), bet(-2000), bet(), bet()]
    for returns, unit in zip(rollouts, (0.5, 200, 150, 100), strict=True):
        add(scales, returns, unit=unit)
    assert scales.get_weight(normalised=True) == pytest.approx(np.std(rollouts), rel=0.01)
    assert scales.get_weight(normalised=False) == 100
    assert scales.excess == pytest.approx(2000 / 4 / np.std(rollouts), rel=0.05)


def test_normally_distributed_advantages_keep_the_usual_limits():
    scales = RunningScales()
    add(scales, np.random.default_rng(0).normal(5, 3, SIZE))
    assert scales.excess == 1


@pytest.mark.parametrize(("loss", "unit"), [(-2000, None), (np.nan, 1.0)], ids=["clipped", "not finite"])
def test_clipped_rewards_and_bad_data_leave_the_usual_update(loss, unit):
    add(scales := RunningScales(), bet(loss), unit=unit)
    assert (scales.deviation, scales.excess, scales.checkpoint_tensors()) == (None, 1, {})


def test_the_scales_are_resumed_and_are_optional():
    scales, resumed = RunningScales(), RunningScales()
    for tensors in ({}, {SCALES: torch.ones(3)}, {SCALES: torch.full((4,), np.nan)}):
        resumed.resume(tensors)
        assert resumed.deviation is None
    add(scales, bet(-2000), unit=200)
    resumed.resume(scales.checkpoint_tensors())
    for each in (scales, resumed):
        add(each, bet(), unit=150)
    assert (resumed.deviation, resumed.excess) == (scales.deviation, scales.excess)


@pytest.mark.parametrize("is_shown", [True, False])
def test_small_rewards_get_their_own_scale_only_where_the_observations_rule_out_the_penalty(is_shown):
    scales, random = RunningScales(), np.random.default_rng(0)
    for _ in range(5):
        is_danger, earned = random.random(SIZE) < 0.1, random.integers(2, size=SIZE)
        inputs = random.normal(0, 0.1, (SIZE, 3)) + is_shown * is_danger[:, None] * [3, 0, 0]
        returns, values = np.where(is_danger, -20_000 * earned, earned), 100 * inputs[:, 1]
        found = add(scales, returns, inputs=inputs, values=values)
    is_changed = np.float32(np.float32(returns) - values) != found
    assert np.array_equal(is_changed, ~is_danger & is_shown)
    if is_shown:
        assert found[~is_danger].std() == pytest.approx(scales.deviation, rel=0.1)
        assert np.corrcoef(found[~is_danger], earned[~is_danger])[0, 1] > 0.99, "the critic's errors have stayed"
