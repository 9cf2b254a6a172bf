"""Running observation statistics: equal to batch statistics, and robust against bad values."""

from __future__ import annotations

import math

import pytest
import torch

from gala_worker.model.normalisation.vectors import CLIP, MISSING, RunningNormalisation


def observations(count: int, *, mean: float = 3.0, deviation: float = 2.0, seed: int = 0) -> torch.Tensor:
    return mean + deviation * torch.randn(count, 4, generator=torch.Generator().manual_seed(seed))


def statistics(module: RunningNormalisation) -> list[torch.Tensor]:
    return [module.mean.clone(), module.variance.clone(), module.count.clone()]


@pytest.mark.parametrize("sizes", [[1], [16] * 20, [1, 100, 7, 1], [1] * 30])
@pytest.mark.parametrize("mean", [0.0, 1000.0])
def test_merged_batches_give_the_statistics_of_all_observations(sizes: list[int], mean: float) -> None:
    everything = observations(sum(sizes), mean=mean)
    module = RunningNormalisation(4)
    for batch in everything.split(sizes):
        module.update(batch)
    exact = everything.double()
    torch.testing.assert_close(module.mean, exact.mean(0).float(), rtol=1e-5, atol=1e-5)
    torch.testing.assert_close(module.variance, exact.var(0, correction=0).float(), rtol=1e-3, atol=1e-5)
    assert module.count == sum(sizes)


@pytest.mark.parametrize("mean", [0.0, 1000.0])
def test_merging_the_actors_moments_gives_the_statistics_of_all_observations(mean: float) -> None:
    everything = observations(900, mean=mean)
    whole, server = RunningNormalisation(4), RunningNormalisation(4)
    whole.update(everything)
    actors = [RunningNormalisation(4) for _ in range(3)]
    for actor in actors:
        actor.track_recent()
    for number, batch in enumerate(everything.split(60)):
        actor = actors[number % 3]
        for local, published in zip(actor.buffers(), server.buffers(), strict=True):
            local.copy_(published.bfloat16())  # the rounded statistics that it loads must not affect its recent moments
        actor.update(batch[:20])
        actor.update(batch[20:])
        server.merge(actor.pop_recent())
        assert actor.pop_recent().weight == 0
    torch.testing.assert_close(server.mean, whole.mean, rtol=1e-5, atol=1e-5)
    torch.testing.assert_close(server.variance, whole.variance, rtol=1e-3, atol=1e-5)
    assert server.count == 900


def test_output_has_mean_zero_and_deviation_one() -> None:
    module = RunningNormalisation(4)
    module.update(observations(10_000))
    output = module(observations(10_000, seed=1))
    torch.testing.assert_close(output.mean(0), torch.zeros(4), rtol=0.0, atol=0.05)
    torch.testing.assert_close(output.std(0), torch.ones(4), rtol=0.0, atol=0.05)


def test_before_the_first_update_observations_pass_unchanged() -> None:
    batch = observations(8, mean=0.0)
    torch.testing.assert_close(RunningNormalisation(4)(batch), batch)


def test_outliers_and_constant_features_are_clipped_to_ten() -> None:
    module = RunningNormalisation(4)
    batch = observations(100)
    batch[:, 0] = 7.0
    module.update(batch)
    assert module(torch.full((1, 4), 1e6)).tolist() == [[10.0] * 4]
    assert module(torch.full((1, 4), -1e6)).tolist() == [[-10.0] * 4]
    assert module(batch)[:, 0].abs().max() < 1e-2


def test_invalid_rows_are_left_out() -> None:
    module, expected = RunningNormalisation(4), RunningNormalisation(4)
    batch = observations(10)
    valid = torch.arange(10) % 2 == 0
    module.update(torch.where(valid.unsqueeze(1), batch, 1e9), valid)
    expected.update(batch[valid])
    for ours, theirs in zip(statistics(module), statistics(expected), strict=True):
        torch.testing.assert_close(ours, theirs)


@pytest.mark.parametrize("bad", [math.nan, math.inf, -math.inf, 1e20, -torch.finfo(torch.float32).max])
def test_a_missing_reading_is_left_out_of_its_own_entry_only(bad: float) -> None:
    module, batch = RunningNormalisation(4), observations(6)
    others = batch[1:, 2].clone()
    mean, variance = batch.mean(0), batch.var(0, correction=0)
    mean[2], variance[2], batch[0, 2] = others.mean(), others.var(correction=0), bad
    module.update(batch)
    torch.testing.assert_close((module.mean, module.variance), (mean, variance))
    assert float(module(batch)[0, 2]) == (MISSING if math.isnan(bad) else math.copysign(CLIP, bad))


def test_an_entry_without_readings_stops_no_other_and_takes_the_scale_of_its_first() -> None:
    module, expected = RunningNormalisation(4), RunningNormalisation(4)
    for seed in range(5):
        batch = observations(100, seed=seed)
        batch[:, 1] = math.inf if seed < 4 else 5000 + batch[:, 1]
        module.update(batch)
        expected.update(observations(100, seed=seed))
    expected.mean[1], expected.variance[1] = batch[:, 1].mean(), batch[:, 1].var(correction=0)
    torch.testing.assert_close(statistics(module), statistics(expected))


def test_nothing_usable_changes_nothing() -> None:
    module = RunningNormalisation(4)
    module.update(observations(5))
    before = statistics(module)
    module.update(observations(5), torch.zeros(5, dtype=torch.bool))
    module.update(torch.full((3, 4), math.nan))
    assert all(map(torch.equal, statistics(module), before, strict=False))


def test_statistics_change_in_place_so_that_they_stay_in_the_flat_vector() -> None:
    module = RunningNormalisation(4)
    vector = torch.zeros(9)
    for tensor, window in zip((module.mean, module.variance, module.count), vector.split([4, 4, 1]), strict=True):
        tensor.data = window.view(tensor.shape)
    module.update(observations(50))
    assert torch.equal(vector, torch.cat([module.mean, module.variance, module.count.view(1)]))
    assert vector[8] == 50.0


def test_updating_leaves_kept_graphs_usable() -> None:
    module, layer = RunningNormalisation(4), torch.nn.Linear(4, 1)
    output = layer(module(observations(8))).sum()
    module.update(observations(8, seed=2))
    output.backward()
    assert layer.weight.grad is not None


def test_bytes_are_normalised_as_numbers() -> None:
    module = RunningNormalisation(4)
    batch = torch.randint(0, 256, (1000, 4), dtype=torch.uint8)
    module.update(batch)
    assert module(batch).std(0).sub(1.0).abs().max() < 0.01


@pytest.mark.parametrize("rows", [1, 50])
@pytest.mark.parametrize("unit", [2.0**49, 2.0**66, 2.0**94])
def test_entries_of_a_huge_usual_size_are_normalised_like_any_other(unit: float, rows: int, caplog) -> None:
    plain = torch.randn(2100, 4, generator=torch.Generator().manual_seed(1)) + torch.tensor([8.0, 0, 5, 0])
    plain[:, 2] *= torch.arange(2100) % 3 == 2  # mostly switched off
    plain, units = plain[: 2100 if rows > 1 else 300], torch.tensor([unit, unit, unit, 1])
    module = RunningNormalisation(4)
    for batch in (plain * units).split(rows):
        module.update(batch)
    torch.testing.assert_close(module(plain * units), (plain - plain.mean(0)) / plain.std(0), atol=0.1, rtol=0)
    assert module.moments.is_valid()
    assert not caplog.messages


@pytest.mark.parametrize("huge", [[1e20] * 70, [10.0**power for power in range(15, 38)]], ids=["constant", "diverging"])
def test_huge_values_that_are_constant_or_few_stay_missing(huge: list[float]) -> None:
    module, batch = RunningNormalisation(4), observations(100)
    batch[-len(huge) :, 0] = torch.tensor(huge)
    for rows in batch.split(1):
        module.update(rows)
    torch.testing.assert_close(module.mean[0], batch[: -len(huge), 0].mean())
