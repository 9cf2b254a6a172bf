"""The emulator pool matches ale-py's vector environment, and can deactivate single emulators."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from ale_py.vector_env import AtariVectorEnv

from gala_worker.environments.atari.emulator_pool import EmulatorPool

pytestmark = pytest.mark.slow

SEEDS = np.array([5, 6, 7])


def invaders(num: int, **options: Any) -> AtariVectorEnv:
    return AtariVectorEnv("space_invaders", num, num_threads=1, max_num_frames_per_episode=600, **options)


@pytest.mark.parametrize("options", [{"repeat_action_probability": 0.25}, {"continuous": True}], ids=str)
def test_the_pool_matches_one_vector_environment(options: dict[str, Any]) -> None:
    together, apart = invaders(3, **options), EmulatorPool([invaders(1, **options) for _ in SEEDS])
    together.action_space.seed(0)

    def compared(found: tuple[Any, ...], expected: tuple[Any, ...]) -> tuple[Any, ...]:
        np.testing.assert_equal(found, (*expected[:-1], {"lives": expected[-1]["lives"]}))
        return found

    compared(apart.reset(seed=SEEDS), together.reset(seed=SEEDS))
    actions = [together.action_space.sample() for _ in range(160)]
    _, rewards, _, truncated, _ = zip(*(compared(apart.step(row), together.step(row)) for row in actions), strict=True)
    assert np.any(rewards)
    assert np.any(truncated)


def test_a_deactivated_emulator_pauses_until_the_reset_without_affecting_others() -> None:
    pool = EmulatorPool([invaders(1) for _ in SEEDS])

    def record_frames() -> np.ndarray:
        return np.stack([pool.step(np.array([1, 2, 3]))[0] for _ in range(5)])

    pool.reset(seed=SEEDS)
    pool.deactivate(np.array([True, False, False]))
    without = record_frames()
    pool.reset(seed=SEEDS)
    whole = record_frames()
    assert whole[:, 0].any()
    assert not without[:, 0].any()
    assert np.array_equal(without[:, 1:], whole[:, 1:])
