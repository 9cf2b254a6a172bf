"""The merged observation statistics of A2C's ranks equal those of one process that saw all observations."""

from __future__ import annotations

import pytest
import torch
from gymnasium import spaces

from gala.spec import Policy
from gala_worker.baselines.allreduce.shared_statistics import SharedStatistics
from gala_worker.baselines.allreduce.state_sync import compute_checksum
from gala_worker.model import PolicyNetwork, make_policy
from gala_worker.model.flat import FlatState
from gala_worker.model.normalisation.vectors import Moments


def make(*, normalise: bool = True) -> PolicyNetwork:
    options = Policy(hidden_sizes=(16,), normalize_observations=normalise)
    return make_policy(spaces.Box(-1e6, 1e6, (4,)), spaces.Discrete(2), options, seed=1)


@pytest.mark.parametrize("processes", [1, 2, 5])
def test_merged_statistics_are_those_of_one_process_that_saw_everything(processes: int) -> None:
    generator = torch.Generator().manual_seed(1)

    single, several = make(), [make() for _ in range(processes)]
    shared = [SharedStatistics(each) for each in several]
    for rollout in range(20):
        for statistics in shared:
            statistics.begin()
        for number, each in enumerate(several):
            seen = torch.randn(4 + number, 4, generator=generator) * torch.tensor([1.0, 0.1, 30.0, 1e-3]) + 7 + rollout
            each.observe(seen)
            single.observe(seen)
        summed = torch.zeros(shared[0].num_elements)
        for statistics in shared:
            part = torch.empty(statistics.num_elements)
            statistics.write(part)
            summed += part
        for statistics in shared:
            statistics.merge(summed)
    expected = single.normalisation
    assert expected is not None
    for each in several:
        found = each.normalisation
        assert found is not None
        assert float(found.count) == float(expected.count)
        torch.testing.assert_close(found.mean, expected.mean, rtol=1e-4, atol=1e-4)
        torch.testing.assert_close(found.variance, expected.variance, rtol=1e-3, atol=1e-3)
    assert compute_checksum(FlatState(several[0], several[0].gossiped_buffers()).vector) == compute_checksum(
        FlatState(several[-1], several[-1].gossiped_buffers()).vector
    )


@pytest.mark.slow
def test_merged_statistics_do_not_drift_in_a_long_run_of_many_ranks() -> None:
    generator = torch.Generator().manual_seed(1)
    policy = make()
    own = policy.normalisation
    assert own is not None
    past = Moments(torch.tensor(1e7), torch.full((4,), 5.0), torch.full((4,), 4.0))
    own.set_moments(past)
    shared = SharedStatistics(policy)
    ranks, part, everything = 32, torch.empty(shared.num_elements), []
    for _ in range(1000):
        shared.begin()
        seen = torch.randn(4, 4, generator=generator) * 2 + 5
        everything.append(seen)
        own.update(seen)
        shared.write(part)
        summed = torch.zeros_like(part)
        for _ in range(ranks):  # all see the same
            summed += part
        shared.merge(summed)
    assert float(own.count) == 1e7 + ranks * 4000
    new = torch.cat(everything).double()
    share = ranks * 4000 / float(own.count)
    between = (new.mean(0) - 5).square() * share * (1 - share)
    expected = 4 * (1 - share) + new.var(0, correction=0) * share + between
    torch.testing.assert_close(own.variance.double(), expected, rtol=1e-3, atol=0)


def test_a_policy_that_does_not_normalise_has_nothing_to_merge() -> None:
    assert SharedStatistics(make(normalise=False)).num_elements == 0


def test_huge_observations_are_merged_without_overflow() -> None:
    policy, units = make(), torch.tensor([1.0, 1e17, 1e20, 1e28])
    seen = (3 + torch.randn(3, 200, 4, generator=torch.Generator().manual_seed(1))) * units
    shared = SharedStatistics(policy)
    for batch in seen:
        shared.begin()
        policy.observe(batch)
        shared.write(part := torch.empty(shared.num_elements))
        shared.merge(2 * part, 2 * shared.rescale(2 * part))
    normalised = policy.normalisation(seen.flatten(0, 1))
    torch.testing.assert_close(normalised.std(0), torch.ones(4), atol=0.01, rtol=0)


def test_a_replaced_rank_of_a2c_or_ppo_sums_the_same_statistics_as_the_older_ranks():
    """An all-reduce of two sizes aborts the process."""
    policy = make_policy(spaces.Box(-9, 9, (2,)), spaces.Discrete(2), Policy(normalize_observations=True), seed=1)
    shared = SharedStatistics(policy)
    shared.begin()
    policy.observe(torch.tensor([[1.0, 2.0], [3.0, 4.0]]))
    shared.write(summand := torch.empty(shared.num_elements))

    assert summand.tolist() == [2, 4, 6, 10, 20]  # the count, the sums, and the sums of squares
    assert shared.rescale(summand) is None
