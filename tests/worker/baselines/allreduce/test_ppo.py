"""Synchronous PPO: n ranks equal one worker with n times the simulators, and stay bitwise identical."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch

from gala.plan import RunPlan
from gala_worker.algorithms.ppo.rule import PPO
from gala_worker.backends.cpu.backend import CpuBackend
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


@pytest.fixture
def ranks(loop_thread: LoopThread, tmp_path: Path) -> Iterator[Callable[..., Synchronous]]:
    """Return a factory of ranks. They are closed after the test."""
    made: list[Synchronous] = []

    def make(run: RunPlan, rank: int, **options: Any) -> Synchronous:
        made.append(Synchronous(run, rank, loop_thread, tmp_path, **options))
        return made[-1]

    yield make
    run_concurrently(*(rank.close for rank in made))


def train(ranks, updates):
    run_concurrently(*(partial(rank.train, updates) for rank in ranks))


@pytest.mark.slow
def test_two_ranks_make_the_update_of_one_worker_with_twice_the_simulators(ranks, monkeypatch):
    # The likeliest actions, so that equal parameters act alike however the simulators are spread.
    monkeypatch.setattr(
        "gala_worker.backends.cpu.numpy_distributions._Categorical.sample",
        lambda self, parameters, _: parameters.argmax(0),
    )
    hyper = {"rolloutLength": 12, "epochs": 2, "minibatches": 1, "normalizeAdvantages": False}
    run = make_plan(free_ports(2), algorithm="PPO", normalise=False, **hyper)
    two = [ranks(run, 0), ranks(run, 1)]
    agent = Agent(run, simulators=2 * SIMULATORS)
    single = PPO(agent.policy, agent.flat, run.spec.hyperparameters, CpuBackend())
    collector, start, is_unequal = agent.collector(seed=0, record=True), agent.flat.vector.clone(), False
    for update in range(1, 5):
        rollout = collector.collect()
        is_unequal |= len(rollout.valid.unflatten(1, (2, SIMULATORS)).sum((0, 2)).unique()) == 2
        single.update(rollout, 0.0)
        train(two, update)
        torch.testing.assert_close(two[0].flat.vector, agent.flat.vector, rtol=1e-4, atol=2e-5)
    agent.close()
    assert is_unequal, "no rank had more dummy steps than the other: the weights were not put to the test"
    assert float((agent.flat.vector - start).norm()) > 0.01
    assert_identical(*two)


@pytest.mark.slow
@pytest.mark.parametrize("schedule", ["constant", "adaptive"])
def test_ranks_follow_a_target_kl_together_and_a_failed_one_rejoins(ranks, schedule):
    hyper = {"rolloutLength": 16, "epochs": 4, "minibatches": 2, "targetKl": 1e-4, "learningRateSchedule": schedule}
    run = make_plan(free_ports(2), algorithm="PPO", **hyper)
    two = [ranks(run, 0), ranks(run, 1)]
    train(two, 4)
    assert_identical(*two)
    if schedule == "constant":
        assert int(two[0].algorithm.optimizer_state["optimizer.steps"]) < 4 * 4 * 2, "no update ended early"
    else:
        assert two[0].algorithm._learner.learning_rate != 3e-3
    two[1].close()
    while not two[0].algorithm.is_waiting:
        assert two[0].step() is None
    two[1] = ranks(run, 1, incarnation=2, seed=99)
    train(two, 8)
    assert_identical(*two)
    assert float(two[0].policy.normalisation.count) > 0
    assert two[0].events == ["assembled", "parted", "assembled"]


def test_a_rank_that_fails_between_two_minibatches_rejoins(ranks):
    run = make_plan(free_ports(2), algorithm="PPO", rolloutLength=8, epochs=2, minibatches=2)
    two = [ranks(run, 0), ranks(run, 1)]
    train(two, 1)
    average, calls = two[1].algorithm._average, []

    def fail_at_the_third(*arguments):
        calls.append(1)
        if len(calls) == 3:
            raise KeyboardInterrupt
        return average(*arguments)

    def fail():
        with pytest.raises(KeyboardInterrupt):
            two[1].train(2)
        two[1].close()

    two[1].algorithm._average = fail_at_the_third
    run_concurrently(fail, partial(two[0].until, lambda: "parted" in two[0].events))
    assert two[0].counters.updates == 1
    two[1] = ranks(run, 1, incarnation=2, seed=99)
    train(two, 3)
    assert_identical(*two)


def test_one_rank_needs_no_group_and_records_its_gradient(ranks, tmp_path):
    run = make_plan(free_ports(1), algorithm="PPO", snapshots=1, rolloutLength=8)
    rank, agent = ranks(run, 0), Agent(run)
    single = PPO(agent.policy, agent.flat, run.spec.hyperparameters, CpuBackend(), seed=run.learner(0).seed)
    single.update(agent.collector(seed=0, record=True).collect(), 0.0)
    rank.train(1)
    agent.close()
    assert torch.equal(rank.flat.vector, agent.flat.vector)


@pytest.mark.slow
def test_an_update_keeps_its_steps_and_optimiser_steps_when_the_run_is_scaled(ranks):
    ports, hyper = free_ports(2), {"algorithm": "PPO", "stepsPerUpdate": 64 * SIMULATORS, "epochs": 1, "minibatches": 4}
    hyper["discount"] = 0.5  # so that a shorter rollout cuts off no reward
    first = ranks(make_plan(ports[:1], **hyper), 0)

    def check_update(*all_ranks):
        before = first.counters.global_steps
        train(all_ranks, updates := first.counters.updates + 1)
        assert 0.9 < (first.counters.global_steps - before) / hyper["stepsPerUpdate"] <= 1  # resets take a step here
        assert int(first.algorithm.optimizer_state["optimizer.steps"]) == 4 * updates
        assert_identical(*all_ranks)

    check_update(first)
    first.algorithm.set_plan(both := make_plan(ports, epoch=1, **hyper))
    train((first, second := ranks(both, 1)), 2)
    check_update(first, second)
    second.close()
    first.algorithm.set_plan(make_plan(ports[:1], epoch=2, **hyper))
    check_update(first)
