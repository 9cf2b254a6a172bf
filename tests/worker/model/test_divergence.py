"""A diverged episode stays out of the observations' statistics, and a range that recurs enters them."""

import numpy as np
import pytest
import torch

from gala_worker.model.divergence import DivergenceFilter


def play(sizes, *, simulators=2, offset=0.0):
    """Return the rows [N, 2] that are kept. `sizes` [episodes, steps] scale the first simulator's first entry."""
    generator, divergence, kept = torch.Generator().manual_seed(0), DivergenceFilter(), []
    for episode, steps in enumerate(sizes):
        for size in steps:
            rows = 2 * torch.rand(simulators, 2, generator=generator) - 1
            rows[0, 0] *= size
            kept.append(rows[divergence.select(rows + offset, episode + np.arange(simulators))])
    return torch.cat(kept)


@pytest.mark.parametrize("offset", [0.0, 5000.0])
@pytest.mark.parametrize("episode", [0, 11])
@pytest.mark.parametrize("burst", [5.0 ** np.arange(1, 11), 1.1 ** np.arange(200), [1e4] * 200], ids=len)
def test_one_diverged_episode_barely_widens_an_entry(burst, episode, offset):
    sizes = [[1] * 10] * 30
    sizes[episode] = [1, *burst]
    assert play(sizes, offset=offset)[:, 0].std() < 1  # 0.58 without it


def test_rare_divergences_do_not_add_up():
    assert play([[1, 1e6 if episode % 23 == 22 else 1] for episode in range(300)])[:, 0].abs().max() < 11


@pytest.mark.parametrize("simulators", [1, 16])
def test_a_new_range_enters_after_a_few_episodes(simulators):
    kept = play([[1] * 5] * 20 + [[1000] * 5] * 10, simulators=simulators)
    assert 25 <= (kept[:, 0].abs() > 11).sum() < 35


def test_sound_rows_flags_and_missing_readings_are_all_kept():
    rows = torch.randn(50, 8, 4, generator=torch.Generator().manual_seed(0))
    rows[..., 1], rows[40, 3, 1], rows[20, 2, 2], rows[30, 1, 3], rows[0, :, 0] = 0, 1, np.inf, 1e20, np.nan
    divergence = DivergenceFilter()
    assert all(divergence.select(each, np.arange(8)).all() for each in rows)
