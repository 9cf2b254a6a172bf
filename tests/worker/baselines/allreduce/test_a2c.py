"""Synchronous A2C: n ranks equal one worker with n times the simulators, and stay bitwise identical.

The ranks of these tests are threads of one process, connected by a real rendezvous and real process groups.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from gala.errors import UsageError
from gala.plan import RunPlan
from gala_worker.algorithms.a2c.rule import A2C
from gala_worker.backends.cpu.backend import CpuBackend
from gala_worker.baselines.allreduce.a2c import CHECK_EVERY_UPDATES
from gala_worker.system.network.loop_thread import LoopThread
from ports import free_ports
from ranks import Agent
from synchronous_ranks import (
    SIMULATORS,
    Synchronous,
    assert_identical,
    make_plan,
    run_concurrently,
)

pytestmark = pytest.mark.slow


@pytest.fixture
def ranks(loop_thread: LoopThread, tmp_path: Path) -> Iterator[Callable[..., Synchronous]]:
    """Return a factory of ranks. They are closed after the test."""
    made: list[Synchronous] = []

    def make(run: RunPlan, rank: int, **options: Any) -> Synchronous:
        made.append(Synchronous(run, rank, loop_thread, tmp_path, **options))
        return made[-1]

    yield make
    run_concurrently(*(rank.close for rank in made))


# ---------------------------------------------------------------- mathematics


@pytest.mark.parametrize("reduction", ["mean", "sum"])
def test_two_ranks_make_the_update_of_one_worker_with_twice_the_simulators(
    ranks: Callable[..., Synchronous], monkeypatch: pytest.MonkeyPatch, reduction: str
) -> None:
    # The likeliest actions, so that equal parameters act alike however the simulators are spread.
    monkeypatch.setattr(
        "gala_worker.backends.cpu.numpy_distributions._Categorical.sample",
        lambda self, parameters, _: parameters.argmax(0),
    )
    run = make_plan(free_ports(2), normalise=False, lossReduction=reduction, rolloutLength=8)
    two = [ranks(run, 0), ranks(run, 1)]
    agent = Agent(run, simulators=2 * SIMULATORS)
    flat = agent.flat
    single = A2C(agent.policy, flat, run.spec.hyperparameters, CpuBackend())
    collector = agent.collector(seed=0)
    start = flat.vector.clone()
    steps = 0
    unequal = False
    for update in range(1, 6):
        rollout = collector.collect()
        shares = rollout.valid.unflatten(1, (2, SIMULATORS)).sum((0, 2)).tolist()
        unequal |= shares[0] != shares[1]
        steps += rollout.num_steps
        single.update(rollout, 0.0)
        run_concurrently(*(lambda rank=rank, update=update: rank.train(update) for rank in two))  # type: ignore[misc]
        for rank in two:
            torch.testing.assert_close(rank.flat.vector, flat.vector, rtol=1e-4, atol=2e-5)
            assert rank.counters.global_steps == steps
    agent.close()
    assert unequal, "no rank had dummy steps: the weights were not put to the test"
    assert float((flat.vector - start).norm()) > 0.01
    assert_identical(*two)


# ---------------------------------------------------------------- several ranks


def test_three_ranks_are_identical_after_a_hundred_and_fifty_updates_on_different_rollouts(
    ranks: Callable[..., Synchronous],
) -> None:
    run = make_plan(free_ports(3))
    three = [ranks(run, rank) for rank in range(3)]
    run_concurrently(*(lambda rank=rank: rank.train(150) for rank in three))  # type: ignore[misc]
    assert_identical(*three)
    assert sum(three[0].counters.progress.values()) == three[0].counters.global_steps
    assert three[0].counters.global_steps > 150 * SIMULATORS * 5 * 3 * 0.8
    assert [rank.counters.steps for rank in three] == [rank.counters.progress[rank.rank] for rank in three]
    assert three[1].algorithm.stats().in_peers == (0, 2)


def test_ranks_normalise_observations_whose_squares_overflow(ranks: Callable[..., Synchronous]) -> None:
    run = make_plan(free_ports(2), environment="control_tasks:Plasma")
    two = [ranks(run, 0), ranks(run, 1)]
    run_concurrently(*(lambda rank=rank: rank.train(20) for rank in two))  # type: ignore[misc]
    assert_identical(*two)
    lowest, highest = two[0].policy.normalisation(torch.tensor([[1e20, 10.0], [3e20, 10.0]]))[:, 0].tolist()
    assert (lowest, highest) == pytest.approx((-(3**0.5), 3**0.5), abs=0.2)  # the ends of a uniform distribution


def test_one_rank_needs_no_group_and_makes_the_updates_of_a2c(ranks: Callable[..., Synchronous]) -> None:
    run = make_plan(free_ports(1))
    alone = ranks(run, 0)
    agent = Agent(run)
    flat = agent.flat
    single = A2C(agent.policy, flat, run.spec.hyperparameters, CpuBackend())
    collector = agent.collector(seed=0)
    for update in range(20):
        single.update(collector.collect(), 0.0, measure_update=update % 20 == 0)
    agent.close()
    alone.train(20)
    assert torch.equal(alone.flat.vector, flat.vector)
    assert alone.algorithm.stats().in_peers == ()
    assert alone.events == []


def test_a_failed_rank_is_awaited_and_rejoins_with_the_others_state(
    ranks: Callable[..., Synchronous],
) -> None:
    run = make_plan(free_ports(3), peer_timeout=60.0)
    three = [ranks(run, rank) for rank in range(3)]
    run_concurrently(*(lambda rank=rank: rank.train(30) for rank in three))  # type: ignore[misc]
    three[1].close()
    began = time.monotonic()
    for rank in (three[0], three[2]):
        while not rank.algorithm.is_waiting:
            assert rank.step() is None or rank.counters.updates <= 31
    assert time.monotonic() - began < 30.0, "a closed connection is noticed at once"
    # It has different parameters and no progress, so it must take the survivors' state.
    three[1] = ranks(run, 1, incarnation=2, seed=99)
    run_concurrently(*(lambda rank=rank: rank.train(60) for rank in three))  # type: ignore[misc]
    assert_identical(*three)
    assert three[1].counters.progress[1] > 30 * SIMULATORS * 5 * 0.8
    assert three[0].events == ["assembled", "parted", "assembled"], "differing parameters would end the group again"


def test_a_rank_that_is_slower_than_the_peer_timeout_is_awaited_once_it_has_reported_its_pace(
    ranks: Callable[..., Synchronous],
) -> None:
    run = make_plan(free_ports(2), peer_timeout=1.0)
    fast, slow = ranks(run, 0), ranks(run, 1)
    collect = slow.algorithm._collector.collect

    def slowly() -> object:
        time.sleep(1.6)  # the work of a simulator
        return collect()

    slow.algorithm._collector.collect = slowly
    run_concurrently(lambda: fast.train(3), lambda: slow.train(3))
    assert fast.events == ["assembled", "parted", "assembled"]
    assert_identical(fast, slow)


def test_snapshots_hold_equal_parameters_and_the_local_gradient(
    ranks: Callable[..., Synchronous], tmp_path: Path
) -> None:
    run = make_plan(free_ports(2), snapshots=5)
    two = [ranks(run, 0), ranks(run, 1)]
    run_concurrently(*(lambda rank=rank: rank.train(12) for rank in two))  # type: ignore[misc]
    two[1].close()
    two[1] = ranks(run, 1, incarnation=2)  # adopts the other rank's update counter
    run_concurrently(*(lambda rank=rank: rank.train(16) for rank in two))  # type: ignore[misc]
    for rank in two:
        rank.algorithm.close()
    for version in (5, 10):
        first, second = (
            load_file(next(tmp_path.glob(f"learner-{rank}/**/snapshot-*-{version:012d}.safetensors")))
            for rank in (0, 1)
        )
        assert torch.equal(first["parameters"], second["parameters"])
        assert not torch.equal(first["gradient"], second["gradient"])


def test_rank_0_can_rejoin_too(ranks: Callable[..., Synchronous]) -> None:
    run = make_plan(free_ports(2))
    two = [ranks(run, 0), ranks(run, 1)]
    run_concurrently(*(lambda rank=rank: rank.train(20) for rank in two))  # type: ignore[misc]
    kept = two[1].flat.vector.clone()
    two[0].close()
    while not two[1].algorithm.is_waiting:
        two[1].step()
    two[0] = ranks(run, 0, incarnation=2, seed=99)
    run_concurrently(*(lambda rank=rank: rank.train(21) for rank in two))  # type: ignore[misc]
    assert_identical(*two)
    assert float((two[0].flat.vector - kept)[: len(two[0].flat.trainable)].norm()) < 1.0, "the survivor's state"


@pytest.mark.parametrize("others_steps", [0, 1000])
def test_a_rank_that_has_lost_its_state_takes_the_others_and_does_not_start_the_run_over(
    ranks: Callable[..., Synchronous], others_steps: int
) -> None:
    run = make_plan(free_ports(2), epoch=1)
    first, second = ranks(run, 0), ranks(run, 1)
    first.counters.progress = {0: others_steps}
    second.algorithm.on_state_lost(UsageError("its checkpoint is damaged"))
    if others_steps:
        run_concurrently(lambda: first.train(2), lambda: second.train(2))
        assert second.counters.global_steps > others_steps
    else:
        with pytest.raises(UsageError, match="damaged"):
            run_concurrently(lambda: first.until(lambda: first.algorithm.events()), lambda: second.train(2))


def test_an_update_that_only_one_rank_has_made_reaches_the_other(ranks: Callable[..., Synchronous]) -> None:
    run = make_plan(free_ports(2))
    two = [ranks(run, 0), ranks(run, 1)]
    run_concurrently(*(lambda rank=rank: rank.train(10) for rank in two))  # type: ignore[misc]
    ahead = two[1]
    ahead.flat.trainable.add_(0.5)
    ahead.counters.updates += 1
    ahead.counters.progress[1] += 20
    for rank in two:
        rank.algorithm.set_plan(run)  # any reason to leave the group will do
    run_concurrently(*(lambda rank=rank: rank.train(12) for rank in two))  # type: ignore[misc]
    assert_identical(*two)


def test_parameters_that_differ_in_one_bit_are_noticed_and_made_equal(ranks: Callable[..., Synchronous]) -> None:
    run = make_plan(free_ports(2))
    two = [ranks(run, 0), ranks(run, 1)]
    run_concurrently(*(lambda rank=rank: rank.train(CHECK_EVERY_UPDATES) for rank in two))  # type: ignore[misc]
    two[1].flat.vector.view(torch.int32)[3] += 1  # right before a check, since a few updates may round it away
    run_concurrently(*(lambda rank=rank: rank.train(70) for rank in two))  # type: ignore[misc]
    assert_identical(*two)
    reasons = [event.get("reason", "") for event in two[0].algorithm.events()]
    assert any("differ" in reason for reason in reasons)


def test_differing_buffers_do_not_end_the_group(ranks: Callable[..., Synchronous]) -> None:
    run = make_plan(free_ports(2))
    two = [ranks(run, 0), ranks(run, 1)]
    run_concurrently(*(lambda rank=rank: rank.train(CHECK_EVERY_UPDATES) for rank in two))  # type: ignore[misc]
    two[1].flat.vector[len(two[1].flat.trainable) :] += 1  # like a network that keeps running statistics
    run_concurrently(*(lambda rank=rank: rank.train(CHECK_EVERY_UPDATES + 5) for rank in two))  # type: ignore[misc]
    assert two[0].events == ["assembled"]


def test_a_new_epoch_is_begun_together(ranks: Callable[..., Synchronous]) -> None:
    ports = free_ports(3)
    old, new = make_plan(ports[:2]), make_plan(ports, epoch=1)
    three = [ranks(old, 0), ranks(old, 1)]
    run_concurrently(*(lambda rank=rank: rank.train(10) for rank in three))  # type: ignore[misc]
    three[0].algorithm.set_plan(new)
    for _ in range(2):  # the other does not know of it yet
        assert three[0].step() is None
    three[1].algorithm.set_plan(new)
    three.append(ranks(new, 2))
    run_concurrently(*(lambda rank=rank: rank.train(20) for rank in three))  # type: ignore[misc]
    assert_identical(*three)
    assert sorted(three[0].counters.progress) == [0, 1, 2]


def test_growing_from_one_rank_and_shrinking_to_one(ranks: Callable[..., Synchronous]) -> None:
    ports = free_ports(2)
    first = ranks(make_plan(ports[:1]), 0)
    first.train(5)
    both = make_plan(ports, epoch=1)
    first.algorithm.set_plan(both)
    second = ranks(both, 1)
    run_concurrently(lambda: first.train(10), lambda: second.train(10))
    assert_identical(first, second)
    second.close()
    first.algorithm.set_plan(make_plan(ports[:1], epoch=2))
    first.train(15)
    assert not first.algorithm.is_waiting


def test_all_ranks_end_at_the_same_update(ranks: Callable[..., Synchronous]) -> None:
    run = make_plan(free_ports(2), total=1000)
    two = [ranks(run, 0), ranks(run, 1)]

    def train(rank: Synchronous) -> None:
        while rank.counters.global_steps < 1000:
            rank.step()
        rank.algorithm.close()

    run_concurrently(*(lambda rank=rank: train(rank) for rank in two))  # type: ignore[misc]
    assert_identical(*two)
    assert two[0].counters.global_steps < 1000 + 2 * SIMULATORS * 5


def test_all_ranks_end_at_the_same_update_when_one_learns_of_an_early_end_first(
    ranks: Callable[..., Synchronous],
) -> None:
    ports = free_ports(2)
    before, early = make_plan(ports), make_plan(ports, epoch=1, ends_at=10)
    two = [ranks(before, 0), ranks(before, 1)]
    run_concurrently(*(lambda rank=rank: rank.train(10) for rank in two))  # type: ignore[misc]
    assert two[0].step() is None  # its gradient has been sent, so the other can make an update that this one lacks
    two[0].algorithm.set_plan(early)
    two[1].train(11)
    assert two[0].counters.updates == 10
    two[1].algorithm.set_plan(early)

    def end(rank: Synchronous) -> None:
        while not rank.algorithm.is_run_complete(rank.counters):
            rank.step()
        rank.algorithm.close()

    run_concurrently(*(lambda rank=rank: end(rank) for rank in two))  # type: ignore[misc]
    assert_identical(*two)
    assert two[0].counters.updates == 11


def test_closing_during_a_collective_does_not_block(ranks: Callable[..., Synchronous]) -> None:
    run = make_plan(free_ports(2), peer_timeout=60.0)
    two = [ranks(run, 0), ranks(run, 1)]
    run_concurrently(*(lambda rank=rank: rank.train(5) for rank in two))  # type: ignore[misc]
    # Rank 1 does nothing more, as if it were frozen: its connections stay open.
    assert two[0].step() is None
    assert two[0].algorithm.is_waiting
    began = time.monotonic()
    two[0].algorithm.close()
    assert time.monotonic() - began < 30.0, "it has waited for the peer timeout"
