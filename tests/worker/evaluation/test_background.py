"""Background evaluation, which never blocks the training."""

from __future__ import annotations

import queue
import random
import threading
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
import torch

from gala.spec import RunSpec
from gala_worker.environments import Transition, make_simulators
from gala_worker.evaluation import evaluators
from gala_worker.evaluation.background import BackgroundEvaluator
from gala_worker.evaluation.episodes import EvaluationInterrupted, evaluate
from gala_worker.evaluation.results.result import EvaluationResult
from gala_worker.evaluation.scheduling import slots
from gala_worker.evaluation.scheduling.retries import MAX_FAILURES_IN_A_ROW
from gala_worker.model.flat import FlatState
from gala_worker.system.user_code.seeding import seed_global_rngs
from scripted_simulators import Scripted, policy_for, spec
from waiting import eventually

pytestmark = pytest.mark.usefixtures("one_compute_thread")


@pytest.fixture
def make_background() -> Iterator[Any]:
    """Evaluators of CartPole, which play on their thread. test_isolation.py covers those with a child process."""
    made: list[BackgroundEvaluator] = []

    def make(**options: Any) -> BackgroundEvaluator:
        arguments = {"seed": 5, "schema_hash": flat().schema.hash, "on_result": lambda *_: None}
        made.append(BackgroundEvaluator(spec(), **(arguments | options)))
        return made[-1]

    yield make
    for evaluator in made:
        evaluator.close()


def flat() -> FlatState:
    simulators = make_simulators(spec().environment, 1)
    policy = policy_for(simulators)
    simulators.close()
    return FlatState(policy, policy.gossiped_buffers())


def test_a_snapshot_is_scored_in_the_background_with_the_parameters_it_was_taken_with(make_background) -> None:
    results: list[tuple[EvaluationResult, int, torch.Tensor]] = []
    evaluator = make_background(on_result=lambda *result: results.append(result))
    mine = flat()
    expected = mine.vector.clone()
    evaluator.submit(mine.vector, global_steps=1000)
    mine.vector.fill_(float("nan"))  # training continues
    eventually(lambda: len(results) == 2)
    assert [(result.mode, steps) for result, steps, _ in results] == [("greedy", 1000), ("sampled", 1000)]
    assert all(torch.equal(snapshot, expected) for _, _, snapshot in results)

    simulators = make_simulators(spec().environment, 2, for_evaluation=True)
    policy = policy_for(simulators)
    FlatState(policy, policy.gossiped_buffers()).vector.copy_(expected)
    alone = evaluate(policy, simulators, environment_id="CartPole-v1", episodes=2, mode="sampled", seed=5)
    simulators.close()
    assert results[1][0] == alone


def test_an_evaluation_on_the_thread_leaves_the_global_rngs_alone(make_background) -> None:
    def states() -> tuple[Any, ...]:
        return random.getstate(), np.random.get_state()[1].tolist(), torch.get_rng_state().tolist()

    results: queue.SimpleQueue[Any] = queue.SimpleQueue()
    evaluator, vector = make_background(on_result=lambda *result: results.put(result)), flat().vector
    seed_global_rngs(12345)
    before = states()
    evaluator.submit(vector, global_steps=1)
    assert [results.get(timeout=30)[0].mode for _ in range(2)] == ["greedy", "sampled"]
    assert states() == before


def test_only_the_newest_queued_snapshot_is_evaluated(make_background) -> None:
    steps_seen: list[int] = []
    go_on, reached = threading.Event(), threading.Event()

    def on_result(result: EvaluationResult, steps: int, snapshot: torch.Tensor) -> None:
        steps_seen.append(steps)
        reached.set()
        assert go_on.wait(30)

    evaluator = make_background(on_result=on_result)
    vector = flat().vector
    evaluator.submit(vector, global_steps=1)
    assert reached.wait(30)
    evaluator.submit(vector, global_steps=2)
    evaluator.submit(vector, global_steps=3)
    go_on.set()
    eventually(lambda: steps_seen == [1, 1, 3, 3])  # greedy and sampled


def test_the_wait_for_the_first_evaluation_ends_with_it_a_stop_or_the_deadline(make_background) -> None:
    modes, go_on = [], threading.Event()
    evaluator = make_background(on_result=lambda result, *_: go_on.wait(60) and modes.append(result.mode))
    evaluator.wait_for_first(60, lambda: pytest.fail("there is nothing to wait for"))
    evaluator.submit(flat().vector, global_steps=1)
    evaluator.wait_for_first(120, lambda: True)
    evaluator.wait_for_first(0.01, lambda: False)
    assert modes == []
    evaluator.wait_for_first(float("inf"), go_on.set)  # so the evaluation cannot end before the wait begins
    assert modes == ["greedy", "sampled"]


def test_a_hung_evaluation_blocks_neither_submit_nor_close(make_background, monkeypatch) -> None:
    release, hanging = threading.Event(), threading.Event()

    def hang(*arguments: Any, **options: Any) -> None:
        hanging.set()
        release.wait(50)
        raise EvaluationInterrupted

    monkeypatch.setattr(evaluators, "evaluate", hang)
    evaluator = make_background()
    vector = flat().vector
    evaluator.submit(vector, global_steps=1)
    assert hanging.wait(30)
    evaluator.submit(vector, global_steps=2)
    assert not evaluator.close(timeout_seconds=0.01)
    evaluator.submit(vector, global_steps=3)
    release.set()
    assert evaluator.close(timeout_seconds=30)


def test_closing_interrupts_a_long_evaluation(make_background, monkeypatch) -> None:
    endless = Scripted([[10**9]])
    playing = threading.Event()
    step = endless.step

    def watched_step(actions: np.ndarray) -> Transition:
        playing.set()
        return step(actions)

    endless.step = watched_step
    monkeypatch.setattr(slots, "make_evaluation_simulators", lambda spec, episodes, **_: endless)
    policy = policy_for(endless)
    wanted = FlatState(policy, policy.gossiped_buffers())
    evaluator = make_background(schema_hash=wanted.schema.hash)
    evaluator.submit(wanted.vector, global_steps=1)
    assert playing.wait(30)
    assert evaluator.close(timeout_seconds=30)


def test_a_failed_evaluation_is_logged_and_does_not_raise(make_background, caplog) -> None:
    failures: queue.SimpleQueue[str] = queue.SimpleQueue()
    evaluator = make_background(schema_hash="of another network", on_failure=failures.put)
    vector = flat().vector
    for steps in (1, 2):
        evaluator.submit(vector, global_steps=steps)
        assert "schema mismatch" in failures.get(timeout=30)
        assert f"evaluation at {steps} steps failed" in caplog.text


@pytest.mark.slow
def test_a_failed_evaluation_does_not_affect_the_next(make_background, monkeypatch) -> None:
    made: list[Any] = []
    outcomes: queue.SimpleQueue[int | str] = queue.SimpleQueue()

    def simulators(spec: RunSpec, episodes: int, **_: Any) -> Any:
        made.append(make_simulators(spec.environment, episodes, for_evaluation=True))
        if len(made) <= MAX_FAILURES_IN_A_ROW:
            monkeypatch.setattr(made[-1], "step", lambda actions: [][1])
        return made[-1]

    monkeypatch.setattr(slots, "make_evaluation_simulators", simulators)
    evaluator = make_background(on_result=lambda result, steps, _: outcomes.put(steps), on_failure=outcomes.put)
    vector = flat().vector
    evaluator.submit(vector, global_steps=1)
    assert "out of range" in outcomes.get(timeout=30)
    for steps in (2, 3):
        evaluator.submit(vector, global_steps=steps)
        assert [outcomes.get(timeout=30) for _ in ("greedy", "sampled")] == [steps, steps]
    assert len(made) == MAX_FAILURES_IN_A_ROW + 1  # a failed simulator is replaced, since it may be broken
