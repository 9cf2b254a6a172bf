"""Reward normalisation by the standard deviation of the discounted return."""

import numpy as np
import pytest

from gala_worker.rollout.rewards import MAX_NORMALISED_REWARD, ReturnStatistics, RewardNormalisation

T, B = 6, 3


def rollouts(number: int) -> list[tuple[np.ndarray, np.ndarray, np.ndarray]]:
    """Return rewards, episode ends and valid flags. An invalid dummy step follows each episode end."""
    random = np.random.default_rng(4)
    over = random.random((number * T, B)) < 0.2
    valid = np.vstack((np.ones((1, B), bool), ~over[:-1]))
    over &= valid
    valid = np.vstack((np.ones((1, B), bool), ~over[:-1]))
    rewards = np.where(valid, random.normal(1.0, 2.0, over.shape), 0.0).astype(np.float32)
    return [(rewards[i : i + T], over[i : i + T], valid[i : i + T]) for i in range(0, number * T, T)]


def test_rewards_are_divided_by_the_deviation_of_all_discounted_returns_so_far() -> None:
    normalise = RewardNormalisation(0.9, ReturnStatistics())
    returns, running = [], [0.0] * B
    for rewards, over, valid in rollouts(5):
        for t in range(T):
            for b in range(B):
                running[b] = 0.9 * running[b] + float(rewards[t, b])
                if valid[t, b]:
                    returns.append(running[b])
                if over[t, b]:
                    running[b] = 0.0
        np.testing.assert_allclose(normalise(rewards, over, valid), rewards / np.std(returns), rtol=1e-5)


@pytest.mark.parametrize("unit", [1e-9, 1e9])
def test_the_unit_of_the_rewards_does_not_matter(unit: float) -> None:
    one, other = RewardNormalisation(0.9, ReturnStatistics()), RewardNormalisation(0.9, ReturnStatistics())
    for rewards, over, valid in rollouts(5):
        np.testing.assert_allclose(one(rewards, over, valid), other(rewards * unit, over, valid), rtol=1e-4)


def test_a_better_reward_stays_better_where_returns_hardly_deviate() -> None:
    """One-step episodes pay 100 or 105, which is 40 or 42 standard deviations."""
    normalise, always = RewardNormalisation(0.99, ReturnStatistics()), np.ones((T, 1), bool)
    rewards = np.array([[100], [105]] * (T // 2), np.float32)
    np.testing.assert_allclose(normalise(rewards, always, always), rewards * 5 / 102.5, rtol=1e-6)


def test_one_giant_reward_does_not_set_the_scale_for_good() -> None:
    usual, corrupted = RewardNormalisation(0.9, ReturnStatistics()), RewardNormalisation(0.9, ReturnStatistics())
    for number, (rewards, over, valid) in enumerate(rollouts(100)):
        giant = rewards + np.float32(1e12 * (number == 50)) * np.eye(T, B, dtype=np.float32)
        expected, found = usual(rewards, over, valid), corrupted(giant, over, valid)
    np.testing.assert_allclose(found, expected, rtol=0.55)


def test_the_first_reward_of_thousands_of_times_the_others_counts_in_full() -> None:
    normalise, always = RewardNormalisation(0.99, ReturnStatistics()), np.ones((T, 1), bool)
    rewards = np.array([[0], [1]] * (T // 2), np.float32)
    normalise(rewards, always, always)
    rewards[0] = -2000
    found = normalise(rewards, always, always)
    np.testing.assert_allclose(found[0] / found[1], -2000, rtol=1e-6)


def test_large_rewards_that_appear_late_are_soon_distinguished() -> None:
    """One-step episodes pay almost the same for a long time, and then thousands of standard deviations more."""
    normalise, always = RewardNormalisation(0.99, ReturnStatistics()), np.ones((T, 1), bool)
    for _ in range(100):
        normalise(np.array([[0.1], [0.1001]] * (T // 2), np.float32), always, always)
    prizes = np.array([[2], [4]] * (T // 2), np.float32)
    for _ in range(20):
        found = normalise(prizes, always, always)
    np.testing.assert_allclose(found[1] / found[0], 2, rtol=1e-6)


@pytest.mark.parametrize("sign", [1, -1], ids=["bonus", "penalty"])
@pytest.mark.parametrize("ends_episode", [True, False])
@pytest.mark.parametrize(("usual", "period"), [(0.1, 200), (1e-6, 200), (0.0, 3000), (1.0, 3000)])
def test_rare_large_rewards_keep_their_ratio_after_the_first_few(sign, ends_episode, usual, period) -> None:
    normalise, ratios = RewardNormalisation(0.99, ReturnStatistics()), []
    always, over = np.ones((period, 2), bool), np.zeros((period, 2), bool)
    over[-1] = ends_episode
    rewards = np.full((period, 2), usual, np.float32)
    rewards[-1] = sign * 1000, sign * 100
    for _ in range(7):
        normalise(rewards[:-5], over[:-5], always[:-5])
        found = normalise(rewards[-5:], over[-5:], always[-5:])
        ratios.append(found[-1, 0] / found[-1, 1])
    assert ratios[-2:] == pytest.approx([10, 10])
    assert np.abs(found).max() <= MAX_NORMALISED_REWARD


def test_a_first_reward_after_a_long_time_without_any_is_bounded() -> None:
    normalise = RewardNormalisation(0.9, ReturnStatistics())
    never, always = np.zeros((1000, 1), bool), np.ones((1000, 1), bool)
    assert not normalise(np.zeros((1000, 1), np.float32), never, always).any()
    assert normalise(np.eye(1000, 1, dtype=np.float32), never, always).max() == MAX_NORMALISED_REWARD


@pytest.mark.parametrize("flaw", [np.nan, np.inf])
def test_a_non_finite_reward_passes_through_and_does_not_corrupt_the_scale(flaw: float) -> None:
    seen = ReturnStatistics()
    normalise = RewardNormalisation(0.9, seen)
    (rewards, over, valid), (later, *ends) = rollouts(2)
    rewards[1, 0] = flaw
    over[-1] = True
    assert np.array_equal(np.isfinite(normalise(rewards, over, valid)), np.isfinite(rewards))
    assert np.isfinite(normalise(later, *ends)).all()
    assert 0 < seen.count < T * B * 2


@pytest.mark.parametrize("flaw", [np.nan, np.inf])
def test_returns_recover_from_a_non_finite_reward_although_the_episode_never_ends(flaw: float) -> None:
    seen = ReturnStatistics()
    normalise = RewardNormalisation(0.9, seen)
    never, always = np.zeros((T, 1), bool), np.ones((T, 1), bool)
    rewards = np.arange(T, dtype=np.float32)[:, None] * 100
    rewards[0] = flaw
    normalise(rewards, never, always)
    assert seen.count == T - 1
    assert np.abs(normalise(rewards[1:], never[1:], always[1:])).max() < MAX_NORMALISED_REWARD
