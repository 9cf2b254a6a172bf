"""Progress reporting and state requests between gossip learners."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from gala.plan import Address, plan
from gala.spec import parse
from gala_worker.checkpointing import checkpoint
from gala_worker.checkpointing.model_file import export_model
from gala_worker.checkpointing.state import Counters
from gala_worker.finalize import select_models
from gala_worker.rollout import RolloutInterrupted
from gala_worker.system.network.loop_thread import LoopThread
from ports import hold_port
from ranks import Rank
from waiting import eventually


def two_learners(stack: ExitStack, loop_thread: LoopThread, **spec: Any) -> list[Rank]:
    """Return two unopened learners of one run, which are closed with the stack."""
    ports = [hold_port(stack) for _ in range(2)]
    document = {
        "apiVersion": "gala.dev/v1alpha1",
        "kind": "GalaRun",
        "metadata": {"name": "pair"},
        "spec": {"algorithm": "GALA-A2C", "environment": {"id": "CartPole-v1", "simulators": 1}, "learners": 2, **spec},
    }
    run = plan(parse(document), uid="u", address=lambda rank: Address(gossip=f"127.0.0.1:{ports[rank]}", http="no:1"))
    learners = [Rank(run, rank, loop_thread) for rank in run.ranks]
    for learner in learners:
        stack.callback(learner.close)
    return learners


@pytest.fixture
def pair(loop_thread: LoopThread) -> Iterator[list[Rank]]:
    """Two learners that hardly ever exchange parameters."""
    with ExitStack() as stack:
        learners = two_learners(stack, loop_thread, gossip={"everyUpdates": 10_000})
        for learner in learners:
            learner.algorithm.open()
        for learner in learners:
            learner.begin()
        yield learners


@pytest.mark.slow
def test_learners_exchange_progress_even_without_mixing(pair: list[Rank]) -> None:
    one, other = pair
    other.until(lambda: one.counters.progress.get(1, 0) > 0, one)
    assert one.counters.progress[0] == one.counters.steps
    assert one.algorithm.stats().mixes == 0


@pytest.mark.slow
def test_a_learner_stopped_during_a_rollout_knows_the_latest_progress(
    pair: list[Rank], monkeypatch: pytest.MonkeyPatch
) -> None:
    one, other = pair

    def collect() -> None:
        other.until(lambda: one.algorithm._peer.progress().get(1, 0) > 0)
        raise RolloutInterrupted

    monkeypatch.setattr(one.algorithm._collector, "collect", collect)
    with pytest.raises(RolloutInterrupted):
        one.step()
    one.algorithm.refresh_progress()
    assert one.counters.progress[1] > 0


@pytest.mark.parametrize("algorithm", ["GALA-A2C", "GALA-PPO", "A2C"])
def test_the_learning_rate_decays_with_the_global_steps_and_the_optimiser_state_is_exposed(
    algorithm: str, loop_thread: LoopThread
) -> None:
    spec = {
        "algorithm": algorithm,
        "environment": {"id": "CartPole-v1", "simulators": 1},
        "learners": 1,
        "totalSteps": 1000,
        "hyperparameters": {"learningRate": 1e-3, "learningRateSchedule": "linear"},
    }
    document = {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "late"}, "spec": spec}
    with ExitStack() as stack:
        port = hold_port(stack)
        run = plan(parse(document), uid="u", address=lambda _: Address(gossip=f"127.0.0.1:{port}", http="no:1"))
        learner = Rank(run, 0, loop_thread)
        stack.callback(learner.close)
        learner.counters.progress = {1: 600}  # from a learner that has left
        learner.algorithm.open()
        learner.begin()
        assert learner.until_step().learning_rate <= 0.4e-3
        assert any(tensor.any() for tensor in learner.algorithm.optimizer_state.values())


def test_a_learner_without_state_waits_for_one_that_resumes(loop_thread: LoopThread) -> None:
    with ExitStack() as stack:
        resuming, new = two_learners(stack, loop_thread)
        resuming.algorithm.open(resumes=True)
        new.algorithm.open()
        with ThreadPoolExecutor() as aside:
            state = aside.submit(new.algorithm.fetch_state, 30.0)
            assert not wait([state], timeout=0.5).done, "it begins without the trained state"
            resuming.counters.updates = 5
            resuming.begin()
            while not state.done():
                resuming.algorithm.answer_state_requests()
            assert state.result() is not None


@pytest.mark.slow
def test_learners_that_begin_together_have_missed_nothing(pair: list[Rank]) -> None:
    one, other = pair
    other.step()
    eventually(lambda: one.algorithm._peer.progress().get(1))
    one.step()
    assert one.counters.progress[1] > 0
    assert one.counters.uncounted == 0


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["GALA-A2C", "GALA-PPO"])
def test_a_learner_that_is_far_behind_takes_its_neighbours_state(loop_thread: LoopThread, algorithm: str) -> None:
    with ExitStack() as stack:
        first, late = two_learners(stack, loop_thread, algorithm=algorithm)
        first.counters = Counters(updates=900, steps=90_000, progress={0: 90_000, 1: 70_000}, wall_seconds=50.0)
        first.counters.return_statistics.add(np.array([3.0, 5.0]))
        for learner in (first, late):
            learner.algorithm.open()
        for learner in (first, late):
            learner.begin()
        eventually(lambda: all(learner.algorithm.stats().out_peers for learner in (first, late)))
        late.step()
        assert late.counters.global_steps == late.algorithm.ring.progress.history.total < 10_000
        assert late.counters.steps >= 70_000, "it continues the step count of its rank"
        first.until(lambda: any(edge.messages for edge in first.algorithm.stats().edges if edge.direction == "in"))
        first.step()
        assert first.algorithm.stats().mixes == 0, "it has mixed untrained parameters in"
        taken, resume = {}, late.algorithm.resume

        def note_state(tensors: Any) -> None:  # a rolling update goes on after it
            resume(tensors)
            taken.update({name: tensor.clone() for name, tensor in late.algorithm.checkpoint_tensors().items()})

        late.algorithm.resume = note_state
        late.until(lambda: first.algorithm._peer._neighbours.state_requests)
        trained = late.algorithm.ring.progress.history.steps[1]
        late.step()
        assert not taken, "it trains while its request is unanswered"
        assert late.algorithm.ring.progress.history.steps[1] == trained, "its updates are undone"
        first.algorithm.answer_state_requests()
        late.until(lambda: taken)
        assert late.counters.global_steps >= 160_000
        assert late.counters.wall_seconds == 50.0
        assert late.counters.return_statistics == first.counters.return_statistics
        for name, tensor in first.algorithm.checkpoint_tensors().items():
            assert torch.equal(taken[name], tensor), name
        assert [event["peer"] for event in late.algorithm.events() if event["event"] == "caught-up"] == [0]
        first.until(lambda: first.algorithm.stats().mixes, late)


def test_a_learner_without_an_in_peer_reports_that_it_is_isolated(
    loop_thread: LoopThread, caplog: pytest.LogCaptureFixture
) -> None:
    with ExitStack() as stack:
        alone, other = two_learners(stack, loop_thread, gossip={"peerTimeoutSeconds": 1})
        alone.algorithm.open()
        alone.begin()
        assert {"event": "isolated"} not in alone.algorithm.events()
        eventually(lambda: {"event": "isolated"} in alone.algorithm.events())
        assert alone.algorithm.stats().isolated_seconds > 1
        assert "has received from nobody" in caplog.text
        other.algorithm.open()
        other.begin()
        eventually(lambda: any(event["event"] == "isolation-ended" for event in alone.algorithm.events()))
        assert alone.algorithm.stats().isolated_seconds == 0


def test_a_state_request_during_the_last_save_is_answered(pair: list[Rank]) -> None:
    there, joining = pair
    there.algorithm._peer.join(version=1)  # so that it has a state to share
    with ThreadPoolExecutor() as aside:
        state = aside.submit(joining.algorithm.fetch_state, 30.0)
        eventually(lambda: there.algorithm._peer._neighbours.state_requests)
        there.algorithm.on_saved()
        there.close()
        assert state.result() is not None


def test_a_learner_that_begins_when_the_others_end_is_not_averaged_with_them(
    loop_thread: LoopThread, tmp_path: Path
) -> None:
    """It learns that the run has reached its total steps while its parameters are still far out of date."""
    with ExitStack() as stack:
        first, late = two_learners(stack, loop_thread, totalSteps=1000)
        for learner in (first, late):
            learner.algorithm.open()
        first.counters = Counters(updates=99, steps=900, progress={0: 900, 1: 100})
        first.begin()
        first.until_step()
        eventually(lambda: first.algorithm.stats().out_peers == (1,))
        first.algorithm.close()
        late.counters = Counters(updates=10, steps=100, progress={0: 100, 1: 100})
        late.begin()
        late.until_step()
        for learner in (first, late):
            assert learner.algorithm.is_run_complete(learner.counters)
            run = learner.algorithm.plan
            export_model(tmp_path / f"learner-{learner.rank}", learner.flat, run, learner.rank, learner.counters)
    log_lines: list[dict[str, Any]] = []
    assert list(select_models(tmp_path, run, first.flat.schema, log_lines.append)[1].kept) == [0]
    assert [line["reason"] for line in log_lines] == ["it ended at 205 of 1,000 steps"]


@pytest.mark.parametrize("longer", [0, 1])
def test_of_two_trainings_the_longer_survives_and_the_steps_of_the_other_do_not_end_the_run(
    loop_thread: LoopThread, longer: int
) -> None:
    """Both continued from 200 steps while the other was pre-empted. Together they have made more than the total."""
    with ExitStack() as stack:
        learners = two_learners(stack, loop_thread, totalSteps=100_000)
        winner, loser = learners[longer], learners[1 - longer]
        for learner, steps in ((winner, 70_000), (loser, 50_000)):
            learner.counters = Counters(updates=900, steps=steps, progress={0: 100, 1: 100, learner.rank: steps})
            learner.algorithm.open()
        for learner in learners:
            learner.begin()
        eventually(lambda: all(learner.algorithm.stats().out_peers for learner in learners))
        winner.step()
        loser.until(lambda: loser.algorithm.stats().mixes)
        discarded = loser.counters.discarded
        loser.step()
        assert loser.counters.discarded == discarded > 49_000, "it learns on before the winner has sent its state"
        assert [event["peer"] for event in loser.algorithm.events() if event["event"] == "caught-up"] == [longer]
        winner.until(lambda: all(learner.algorithm.ring.progress.history.mixed_steps for learner in learners), loser)
        loser.step()
        for learner in learners:
            assert sum(learner.counters.progress.values()) > 120_000
            assert 70_000 < learner.counters.global_steps == checkpoint.loads(learner.state()).global_steps < 100_000

        winner.algorithm.close()
        eventually(lambda: not loser.algorithm.stats().in_peers)
        loser.step()
        assert not loser.algorithm.is_run_complete(loser.counters), "its neighbour has only stopped"
        loser.algorithm.ring.progress.history.add_update(200_000, loser.algorithm.plan, 0.0)
        loser.counters.steps += 200_000
        loser.step()
        assert loser.counters.uncounted > 49_000, "they count again as a small share of the run"
