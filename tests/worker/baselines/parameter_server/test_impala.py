"""IMPALA's learner and actors over real gRPC in one process; the tests call each rank's `step`."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch

from gala import names
from gala.plan import Address, RunPlan, plan
from gala.spec import parse
from gala_worker.algorithms.updates.result import Update
from gala_worker.baselines.hub import server
from gala_worker.baselines.hub.client import HubClient
from gala_worker.baselines.parameter_server.impala import ImpalaActor, ImpalaLearner
from gala_worker.baselines.parameter_server.impala_rollouts import RolloutBatch, RolloutLayout
from gala_worker.checkpointing.state import capture, restore
from gala_worker.system.network.loop_thread import LoopThread
from gala_worker.transport.membership import Identity
from ports import hold_port
from ranks import Rank
from waiting import eventually

T, B = 4, 3


class ImpalaRun:
    """The plan of an IMPALA run, on a port that is reserved for the duration of the test."""

    def __init__(self, loop: LoopThread, stack: ExitStack, **changes: Any) -> None:
        self.loop = loop
        self._stack = stack
        self._incarnation = 0
        address = Address(gossip=f"127.0.0.1:{hold_port(stack)}", http="unused:1")
        spec = {
            "algorithm": "IMPALA",
            "environment": {"id": "CartPole-v1", "simulators": B},
            "learners": 3,
            "totalSteps": 1_000_000,
            "hyperparameters": {"rolloutLength": T, "batchRollouts": B},
            "gossip": {"peerTimeoutSeconds": 2},
        }
        document = {
            "apiVersion": "gala.dev/v1alpha1",
            "kind": "GalaRun",
            "metadata": {"name": "star"},
            "spec": spec | changes,
        }
        self.plan: RunPlan = plan(parse(document), uid="a run", address=lambda rank: address)

    def rank(self, number: int) -> Rank:
        """Build a rank without starting it. It is closed at the end of the test."""
        self._incarnation += 1
        made = Rank(self.plan, number, self.loop, incarnation=self._incarnation)
        self._stack.callback(made.close)
        return made

    def begin(self, number: int) -> Rank:
        made = self.rank(number)
        made.algorithm.open()
        made.begin()
        return made


@pytest.fixture
def make_run(loop_thread: LoopThread) -> Iterator[Callable[..., ImpalaRun]]:
    with ExitStack() as stack:
        yield lambda **changes: ImpalaRun(loop_thread, stack, **changes)


def test_rank_0_is_the_learner_and_the_other_ranks_are_actors(make_run: Callable[..., ImpalaRun]) -> None:
    run = make_run()
    assert isinstance(run.rank(0).algorithm, ImpalaLearner)
    assert isinstance(run.rank(1).algorithm, ImpalaActor)
    assert run.plan.stateful_ranks == run.plan.essential_ranks == (0,)


def test_the_actors_steps_are_learned_from_counted_and_reported_back(make_run: Callable[..., ImpalaRun]) -> None:
    run = make_run()
    learner, one, two = run.begin(0), run.begin(1), run.begin(2)
    start = learner.flat.vector.clone()
    learner.until(lambda: set(learner.counters.progress) == {1, 2}, one, two)
    one.until(lambda: set(one.counters.progress) == {1, 2}, learner, two)
    assert learner.counters.updates >= 2
    assert learner.counters.steps == 0
    assert not torch.equal(learner.flat.vector, start)
    # The learner counts only steps that it has learned from, so never more than were taken.
    assert learner.counters.progress[1] <= one.counters.steps
    assert 0 < one.counters.global_steps <= learner.counters.global_steps
    assert learner.algorithm.stats().in_peers == (1, 2)
    assert one.algorithm.stats().out_peers == (0,)


def test_actors_use_the_learner_s_parameters_and_statistics(make_run: Callable[..., ImpalaRun]) -> None:
    run = make_run()
    learner, actor = run.begin(0), run.begin(1)
    start = actor.flat.vector.clone()
    published: dict[int, torch.Tensor] = {}

    def acts_with_what_was_learned() -> bool:
        published[learner.counters.updates] = learner.flat.vector.clone()
        return any(torch.equal(actor.flat.vector, vector) for updates, vector in published.items() if updates >= 3)

    learner.until(acts_with_what_was_learned, actor)
    assert not torch.equal(actor.flat.vector, start)
    normalisation = actor.policy.normalisation
    assert normalisation is not None
    assert normalisation.count > 0


def test_the_lag_is_the_updates_between_acting_and_learning(make_run: Callable[..., ImpalaRun]) -> None:
    run = make_run()
    learner, actor = run.begin(0), run.begin(1)
    learner.until(lambda: learner.counters.updates >= 1, actor)
    first = learner.algorithm.stats()
    assert (first.staleness_updates, first.staleness_max_updates) == (0, 0)
    # Two rollouts with the same parameters at least: the second one is learned from one update later.
    for _ in range(3):
        actor.step()
    learner.until(lambda: learner.counters.updates >= 3)
    assert learner.algorithm.stats().staleness_max_updates >= 1
    assert learner.algorithm.stats().staleness_seconds > 0


def test_newer_parameters_are_fetched_while_a_rollout_is_encoded(
    make_run: Callable[..., ImpalaRun], monkeypatch: pytest.MonkeyPatch
) -> None:
    run = make_run()
    learner, actor = run.begin(0), run.begin(1)
    assert isinstance(learner.algorithm, ImpalaLearner)
    assert isinstance(actor.algorithm, ImpalaActor)
    hub, layout = actor.algorithm._hub, actor.algorithm._layout
    learner.until(lambda: learner.counters.updates >= 1, actor)

    def publish() -> None:
        learner.counters.updates += 1
        learner.algorithm.publish(learner.counters)
        eventually(lambda: hub.ready is not None)

    if hub.ready is None:
        publish()
    packed = []

    def encode(batch: RolloutBatch) -> list[memoryview]:
        publish()
        packed.append(batch)
        return RolloutLayout.encode(layout, batch)

    monkeypatch.setattr(layout, "encode", encode)
    actor.step()
    assert packed


def test_a_batch_with_a_non_finite_gradient_changes_nothing_and_is_reported_as_skipped(
    make_run: Callable[..., ImpalaRun], monkeypatch: pytest.MonkeyPatch
) -> None:
    run = make_run()
    learner, actor = run.begin(0), run.begin(1)
    before, update = learner.flat.vector.clone(), learner.algorithm._learner.update

    def corrupted(batch: RolloutBatch, *args: Any, **options: Any) -> Update:
        made: Update = update(batch._replace(rewards=batch.rewards.fill_(math.inf)), *args, **options)
        return made

    with monkeypatch.context() as patched:
        patched.setattr(learner.algorithm._learner, "update", corrupted)
        reported = None
        while reported is None:
            actor.step()
            reported = learner.step()
    assert reported.is_skipped
    assert torch.equal(learner.flat.vector, before)
    assert (learner.counters.updates, learner.counters.global_steps) == (1, 0)
    learner.until(lambda: learner.counters.updates >= 3, actor)


def test_an_actor_continues_past_its_total_steps_if_the_learner_s_plan_has_more(
    make_run: Callable[..., ImpalaRun],
) -> None:
    run = make_run(totalSteps=50)
    learner, actor = run.begin(0), run.begin(1)
    learner.algorithm.plan = replace(run.plan, spec=run.plan.spec.model_copy(update={"total_steps": 10**6}))
    actor.until(lambda: actor.counters.global_steps >= 50, learner)
    assert not actor.algorithm.is_run_complete(actor.counters)


def test_the_learning_rate_decays_with_the_steps_learned_from(make_run: Callable[..., ImpalaRun]) -> None:
    run = make_run(totalSteps=1000)
    learner, actor = run.rank(0), run.begin(1)
    learner.counters.progress = {1: 750}
    learner.algorithm.open()
    learner.begin()
    actor.until(lambda: actor.counters.steps > 0)
    hyper = run.plan.spec.hyperparameters
    assert hyper.learning_rate_schedule == "linear"
    assert learner.until_step().learning_rate == pytest.approx(hyper.learning_rate / 4)


@pytest.mark.slow
def test_an_update_waits_for_enough_whole_contributions(make_run: Callable[..., ImpalaRun]) -> None:
    run = make_run(hyperparameters={"rolloutLength": T, "batchRollouts": 2 * B + 1})
    learner, actor = run.begin(0), run.begin(1)
    learner.until(lambda: learner.counters.updates >= 1, actor)
    # Nine rollouts in three contributions; a few steps may be the dummy steps of autoreset.
    assert 3 * T * B - 2 * B <= learner.counters.global_steps <= 3 * T * B


def test_the_actors_are_notified_of_the_end_of_the_run(
    make_run: Callable[..., ImpalaRun], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "FINISH_SECONDS", 1.0)  # rank 2 of the plan never comes
    run = make_run(totalSteps=50)
    learner, actor = run.begin(0), run.begin(1)
    learner.until(lambda: learner.counters.global_steps >= 50, actor)
    learner.algorithm.on_saved()
    learner.algorithm.close()
    actor.until(lambda: actor.counters.global_steps >= 50)
    assert actor.counters.global_steps == learner.counters.global_steps


@pytest.mark.slow
def test_an_unsent_rollout_does_not_keep_an_actor_from_finishing(
    make_run: Callable[..., ImpalaRun], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "FINISH_SECONDS", 1.0)
    run = make_run(totalSteps=50)
    learner, actor = run.begin(0), run.begin(1)
    learner.until(lambda: learner.counters.global_steps >= 50, actor)
    actor.until(lambda: actor.algorithm._unsent is not None)
    learner.algorithm.on_saved()
    learner.algorithm.close()
    actor.until(lambda: actor.algorithm.is_run_complete(actor.counters))
    assert actor.counters.global_steps == learner.counters.global_steps


@pytest.mark.slow
def test_an_actor_or_learner_without_the_other_waits(make_run: Callable[..., ImpalaRun]) -> None:
    run = make_run()
    actor = run.begin(1)
    assert actor.step() is None
    assert actor.algorithm.is_waiting
    assert actor.counters.steps == 0
    learner = run.begin(0)
    assert learner.algorithm.is_waiting
    updates = learner.counters.updates
    assert learner.step() is None
    assert learner.counters.updates == updates
    learner.until(lambda: learner.counters.updates > 0, actor)
    assert not learner.algorithm.is_waiting


def test_a_dead_actor_is_replaced_and_the_learner_continues(make_run: Callable[..., ImpalaRun]) -> None:
    run = make_run()
    learner, actor = run.begin(0), run.begin(1)
    learner.until(lambda: learner.counters.progress.get(1, 0) > 0, actor)
    before = learner.counters.progress[1]
    actor.algorithm.close()
    successor = run.begin(1)
    learner.until(lambda: learner.counters.progress[1] > before + 5 * T * B, successor)
    # The successor continues from the step count that the learner had for its predecessor.
    assert successor.counters.steps >= before


def test_actors_follow_a_learner_that_restarts_from_an_older_checkpoint(make_run: Callable[..., ImpalaRun]) -> None:
    run = make_run()
    learner, actor = run.begin(0), run.begin(1)
    learner.until(lambda: learner.counters.updates >= 2, actor)
    kept = capture(learner.flat, learner.algorithm.optimizer_state, learner.counters, torch.Generator())
    learner.until(lambda: learner.counters.updates >= 6, actor)
    learner.algorithm.close()
    successor = run.rank(0)
    _, successor.counters = restore([kept], 0, successor.flat, successor.algorithm.optimizer_state)
    assert successor.counters.updates < learner.counters.updates
    successor.algorithm.open()
    successor.begin()
    updates = successor.counters.updates
    successor.until(lambda: successor.counters.updates >= updates + 3, actor)
    # No rollout made for the old learner reached the new one.
    assert successor.algorithm.stats().skips == 0
    actor.until(lambda: actor.counters.global_steps <= successor.counters.global_steps, successor)


class MalformedActor:
    """An actor that sends arbitrary payloads."""

    def __init__(self, run: ImpalaRun, learner: Rank) -> None:
        assert isinstance(learner.algorithm, ImpalaLearner)
        self.layout = learner.algorithm._layout
        schema = learner.flat.schema
        self.client = HubClient(
            run.plan,
            Identity(2, 1_000, schema.hash, schema.num_elements),
            loop=run.loop,
            contribution_bytes=self.layout.num_bytes,
        )
        self.client.start()
        assert self.client.latest(30.0) is not None

    def push(self, payload: bytes, *, version: int = 0, steps: int = T * B) -> None:
        assert self.client.push([payload], version=version, steps=steps, timeout=30.0)


def test_malformed_rollouts_change_nothing_and_other_actors_are_still_served(
    make_run: Callable[..., ImpalaRun],
) -> None:
    run = make_run()
    learner, actor = run.begin(0), run.begin(1)
    malformed = MalformedActor(run, learner)
    good = bytearray(malformed.layout.num_bytes)
    np.frombuffer(good, malformed.layout._record)["valid"] = 1
    try:
        start = learner.flat.vector.clone()
        malformed.push(b"\xff" * len(good))  # neither numbers nor flags
        malformed.push(bytes(good), version=10**9)  # from the future
        malformed.push(bytes(good), steps=10**12)  # it claims to have finished the run
        learner.until(lambda: learner.algorithm.stats().skips >= 2)
        assert learner.counters.updates == 0
        assert learner.counters.progress == {}
        assert torch.equal(learner.flat.vector, start)
        refused = {edge.peer: edge.refused for edge in learner.algorithm.stats().edges if edge.direction == "in"}
        assert refused[2] == 1  # by the hub, before the learner saw it
        learner.until(lambda: learner.counters.progress.get(1, 0) > 0, actor)
        assert learner.counters.progress.keys() == {1}
    finally:
        malformed.client.close()


@pytest.mark.parametrize("recurrent", [False, True])
def test_rollouts_of_recurrent_policies_include_the_recurrent_state(
    make_run: Callable[..., ImpalaRun], recurrent: bool
) -> None:
    run = make_run(policy={"recurrent": recurrent})
    learner, actor = run.begin(0), run.begin(1)
    learner.until(lambda: learner.counters.updates >= 2, actor)
    assert learner.algorithm.stats().skips == 0
    assert ("state" in learner.algorithm._layout._record.names) is recurrent


def test_an_lstms_cell_may_exceed_the_bound_of_a_grus_state(make_run: Callable[..., ImpalaRun]) -> None:
    run = make_run(policy={"memory": {"id": "lstm"}})
    learner, actor = run.begin(0), run.begin(1)
    learner.until(lambda: learner.counters.updates >= 2, actor)
    assert learner.algorithm.stats().skips == 0
    layout = learner.algorithm._layout
    payload = bytearray(layout.num_bytes)
    layout.decode(payload)["state"][:] = 50
    assert layout.decode(payload)["state"].max() == 50


def test_only_the_learner_has_optimiser_state(make_run: Callable[..., ImpalaRun]) -> None:
    run = make_run()
    assert list(run.rank(0).algorithm.optimizer_state)
    assert not run.rank(1).algorithm.optimizer_state
    assert run.plan.learner(0).role == names.ROLE_LEARNER
