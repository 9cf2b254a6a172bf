"""The checkpoint manager: when it saves and evaluates, and how it handles failures."""

from __future__ import annotations

import errno
import json
import math
import resource
import urllib.request
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from gala import names
from gala.errors import CheckpointError, RunError, UsageError
from gala.formats import complaints, worker_status
from gala_worker.checkpointing import best_model, checkpoint, model_file
from gala_worker.checkpointing.state import Counters, capture
from gala_worker.evaluation import background
from gala_worker.evaluation.episodes import MAX_PARALLEL_EPISODES, EvaluationResult
from gala_worker.learner import startup
from gala_worker.players import evaluation_seed
from gala_worker.training import checkpoint_manager
from waiting import eventually
from worker_harness import STEPS_PER_UPDATE, ScriptedAlgorithm, WorkerHarness, over_after


@pytest.fixture
def harness(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> WorkerHarness:
    return WorkerHarness(tmp_path, monkeypatch)


@pytest.fixture
def scores(monkeypatch) -> list[float]:
    """The greedy scores of the next evaluations, which return at once. Sampled scores are always higher."""
    scores: list[float] = []

    def submit(evaluator: Any, vector: torch.Tensor, *, global_steps: int) -> None:
        for mode, score in (("greedy", scores.pop(0)), ("sampled", 1e9)):
            result = EvaluationResult(environment_id="", mode=mode, returns=(score,), episode_steps=(1,))
            evaluator._on_result(result, global_steps, vector.clone())

    monkeypatch.setattr(checkpoint_manager.BackgroundEvaluator, "submit", submit)
    return scores


@pytest.mark.parametrize("failure", [OSError, SystemExit])
def test_a_failing_environment_triggers_a_checkpoint(harness, failure):
    """It may fail repeatedly, each time before the first checkpoint is due."""

    def fail_after_three(algorithm: ScriptedAlgorithm, counters: Counters) -> None:
        if counters.updates == 3:
            raise failure("the level cannot be loaded")

    harness.write_plan()
    with pytest.raises(failure, match="level"):
        harness.run(fail_after_three)
    assert harness.run(over_after(4))
    assert [event["globalSteps"] for event in harness.events() if event["event"] == "resumed"] == [3 * STEPS_PER_UPDATE]


def test_a_worker_exits_when_it_runs_out_of_file_descriptors(harness, monkeypatch):
    def full(*_: Any) -> Path:
        raise CheckpointError("cannot write the checkpoint") from OSError(errno.EMFILE, "Too many open files")

    harness.write_plan()
    monkeypatch.setattr(checkpoint, "save", full)
    with pytest.raises(CheckpointError, match="environment leaks open files"):
        harness.run(over_after(1))


def test_a_rank_with_mismatching_checkpoints_refuses_to_start_over(harness):
    harness.write_plan()
    assert harness.run(over_after(1))
    harness.write_plan(environment={"id": "Acrobot-v1", "simulators": 2})
    with pytest.raises(
        UsageError, match=r"of another network.* environment, .*policy or trainer .*another name to start over"
    ):
        harness.run(over_after(1))
    harness.write_plan()
    assert harness.run(over_after(2))


def test_a_peers_state_replaces_a_damaged_checkpoint_but_not_one_of_another_network(harness, monkeypatch):
    """After a change of the network, a peer that starts sooner offers its new parameters."""
    harness.write_plan(learners=2)
    assert harness.run(over_after(1))
    monkeypatch.setattr(
        startup, "_fetch_peer_state", lambda ours, **_: capture(ours.setup.flat, ours.optimizer_state, Counters())
    )
    harness.write_plan(learners=2, epoch=1, environment={"id": "Acrobot-v1", "simulators": 2})
    with pytest.raises(UsageError, match="of another network"):
        harness.run(over_after(1))
    for file in harness.learner().rglob("state.safetensors"):
        file.write_bytes(b"half")
    harness.write_plan(learners=2, epoch=1)
    assert harness.run(over_after(1))
    assert [event["event"] for event in harness.events()].count("joined") == 1


@pytest.mark.parametrize(
    ("learners", "epoch", "begins"),
    [
        pytest.param(1, 0, False, id="alone"),
        pytest.param(2, 0, True, id="with peers"),
        pytest.param(2, 1, False, id="resumed run"),
    ],
)
def test_a_rank_with_damaged_checkpoints_starts_only_if_others_have_parameters(harness, learners, epoch, begins):
    harness.write_plan(learners=learners)
    assert harness.run(over_after(1))
    for file in (harness.learner() / names.CHECKPOINTS_DIRECTORY).rglob("state.safetensors"):
        file.write_bytes(b"half")
    harness.write_plan(learners=learners, epoch=epoch)
    if begins:
        assert harness.run(over_after(1))
        return
    with pytest.raises(UsageError, match=r"has 4 of .* bytes; restore an intact .*another name to start over"):
        harness.run(over_after(1))


def test_non_finite_parameters_do_not_replace_a_checkpoint(harness, caplog):
    harness.write_plan(checkpoint={"keep": 1})
    assert harness.run(over_after(1))
    folder = harness.learner() / names.CHECKPOINTS_DIRECTORY
    (before,) = folder.iterdir()

    def diverge(algorithm: ScriptedAlgorithm, counters: Counters) -> None:
        algorithm.setup.flat.vector[0] = float("nan")
        algorithm.over = True

    assert harness.run(diverge)
    assert list(folder.iterdir()) == [before]
    assert "not finite" in caplog.text


def test_the_final_model_and_checkpoint_are_retried_on_a_full_disk(harness, monkeypatch, caplog):
    export, save, refused = checkpoint_manager.export_model, checkpoint.save, []

    def without_room_at_first(*arguments, **options):
        if len(refused) < 2:
            refused.append(True)
            raise OSError(28, "No space left on device")
        return export(*arguments, **options)

    def without_room_so_far(*arguments):
        if len(refused) < 2:
            raise CheckpointError("No space left on device")
        return save(*arguments)

    monkeypatch.setattr(checkpoint_manager, "RETRY_SECONDS", 0.0)
    monkeypatch.setattr(checkpoint_manager, "export_model", without_room_at_first)
    monkeypatch.setattr(checkpoint, "save", without_room_so_far)
    harness.write_plan()
    assert harness.run(over_after(1))
    assert caplog.text.count("cannot write the final model: [Errno 28] No space left on device; trying again") == 2
    assert (harness.learner() / names.FINAL_DIRECTORY / names.MODEL_FILE).is_file()
    assert list((harness.learner() / names.CHECKPOINTS_DIRECTORY).iterdir())


def test_status_shows_a_checkpoint_error_until_a_save_succeeds(harness, monkeypatch):
    statuses = []

    def poll_status(algorithm: ScriptedAlgorithm, counters: Counters) -> None:
        if counters.updates > 1:
            with urllib.request.urlopen(f"http://127.0.0.1:{harness.ports[1]}/status", timeout=30) as answer:
                statuses.append(json.load(answer)["complaint"])
        if counters.updates == 2:
            monkeypatch.setattr(checkpoint, "save", save)
        algorithm.over = counters.updates == 3

    def full(*_: Any, **options: Any) -> Path:
        raise CheckpointError("no room")

    save = checkpoint.save
    monkeypatch.setattr(checkpoint, "save", full)
    harness.write_plan(checkpoint={"everySteps": STEPS_PER_UPDATE})
    assert harness.run(poll_status)
    assert [text.partition(";")[0] for text in statuses] == ["no room", ""]


def test_learners_take_turns_at_evaluating(harness, monkeypatch):
    done = []
    monkeypatch.setattr(
        checkpoint_manager.BackgroundEvaluator, "submit", lambda *_, global_steps: done.append(global_steps)
    )
    harness.write_plan(evaluation={"everySteps": STEPS_PER_UPDATE})
    for rank in (0, 1):
        assert harness.run(over_after(4), rank=rank)
    assert done == [20, 40, 10, 30]


def test_status_shows_the_best_greedy_score(harness, scores):
    statuses = []

    def poll_status(algorithm: ScriptedAlgorithm, counters: Counters) -> None:
        with urllib.request.urlopen(f"http://127.0.0.1:{harness.ports[1]}/status", timeout=30) as answer:
            statuses.append(worker_status.best_score(json.load(answer)))
        algorithm.over = counters.updates == 5

    scores[:] = [5.0, 9.0, 7.0, math.nan, math.nan]
    harness.write_plan(learners=1, evaluation={"everySteps": STEPS_PER_UPDATE})
    assert harness.run(poll_status)
    assert statuses == [None, (5.0, 10), (9.0, 20), (9.0, 20), (9.0, 20)]


def test_periodic_evaluations_share_a_seed_that_differs_from_the_final_one(harness):
    """Otherwise the learner with the easiest episodes would seem the best."""
    made = harness.write_plan()
    seeds = set()
    for rank in (0, 1):
        assert harness.run(over_after(1), rank=rank)
        seeds.add(harness.worker.learner._checkpoints._evaluator._seed)
    assert seeds == {evaluation_seed(made) + MAX_PARALLEL_EPISODES}


@pytest.mark.parametrize(
    ("share", "evaluated"), [(None, [1, 2, 36]), (0.25, [1, 2, 12, 18, 24, 30, 36]), (1, list(range(1, 37)))]
)
def test_evaluations_are_postponed_to_keep_their_share_of_the_time(harness, monkeypatch, share, evaluated):
    """An update takes 10 s and an evaluation 20 s, and one is due after every update."""
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(background, "time", clock)
    submit, updates = background.BackgroundEvaluator.submit, []

    def evaluate(evaluator, vector, global_steps):
        clock.now += 20.0
        updates.append(global_steps // STEPS_PER_UPDATE)

    def submit_and_wait(evaluator, vector, *, global_steps):
        submit(evaluator, vector, global_steps=global_steps)
        eventually(
            lambda: evaluator._time_spent == (20.0 * len(updates), None) and updates[-1:] == [global_steps // 10]
        )

    def update(algorithm, counters):
        clock.now += 10.0
        algorithm.over = counters.updates == 36

    monkeypatch.setattr(background.BackgroundEvaluator, "_evaluate", evaluate)
    monkeypatch.setattr(background.BackgroundEvaluator, "submit", submit_and_wait)
    harness.write_plan(learners=1, evaluation={"everySteps": STEPS_PER_UPDATE, "maxTimeShare": share})
    assert harness.run(update)
    assert updates == evaluated
    notices = [event["text"] for event in harness.events() if event["event"] == "notice"]
    assert ["spec.evaluation.maxTimeShare" in text for text in notices] == ([] if share == 1 else [True])


def test_checkpoints_are_also_written_by_elapsed_time(harness, monkeypatch):
    """Otherwise a slow learner that is killed every 15 minutes would always restart from the same checkpoint."""
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(checkpoint_manager, "time", clock)

    def slow(algorithm: ScriptedAlgorithm, counters: Counters) -> None:
        clock.now += 100.0
        algorithm.over = counters.updates % 7 == 0

    for seconds in (None, 300):
        harness.write_plan(checkpoint={"everySeconds": seconds})
        assert harness.run(slow)
    saved = [event["globalSteps"] // STEPS_PER_UPDATE for event in harness.events() if event["event"] == "checkpoint"]
    assert saved == [7, 10, 13, 14]


@pytest.mark.slow
def test_the_parameters_with_the_best_score_so_far_are_kept_over_restarts(harness, scores):
    def learn(algorithm: ScriptedAlgorithm, counters: Counters) -> None:
        algorithm.setup.flat.vector.fill_(counters.updates)
        algorithm.over = not scores[1:]

    harness.write_plan(learners=1, evaluation={"everySteps": STEPS_PER_UPDATE})
    for coming, best, update in (
        ([math.nan, -5.0, 3.0, 3.0, 2.0], 3.0, 3),
        ([math.nan, 2.9], 3.0, 3),
        ([3.5], 3.5, 8),
    ):
        scores[:] = coming
        assert harness.run(learn)
        model = model_file.load_model(harness.learner() / best_model.MODEL)
        assert (model.record["globalSteps"], model.record["evaluation"]["meanReturn"]) == (10 * update, best)
        assert all((tensor == update).all() for tensor in model.tensors.values())


def test_a_failed_write_of_the_best_model_stops_neither_training_nor_evaluation(harness, scores, monkeypatch):
    def full(*_: Any, **options: Any) -> Path:
        raise OSError(errno.ENOSPC, "No space left on device")

    statuses = []

    def poll_status(algorithm: ScriptedAlgorithm, counters: Counters) -> None:
        if counters.updates == 2:
            statuses.append(harness.worker.learner.monitor.telemetry.status()["complaint"])
        algorithm.over = counters.updates == 2

    monkeypatch.setattr(best_model, "save_with_record", full)
    harness.write_plan(learners=1, evaluation={"everySteps": STEPS_PER_UPDATE})
    scores[:] = [1.0, 2.0]
    assert harness.run(poll_status)
    assert ["best model: [Errno 28]" in text for text in statuses] == [True]
    assert [record["meanReturn"] for record in harness.records("evaluation")] == [1.0, 1e9, 2.0, 1e9]


def test_a_successful_checkpoint_does_not_clear_an_evaluation_error(harness, monkeypatch):
    def fail(*_: Any, **options: Any) -> None:
        raise KeyError("validation")

    def is_reported() -> bool:
        return "KeyError: 'validation'" in harness.worker.learner.monitor.telemetry.status()["complaint"]

    def save_later(*arguments: Any) -> Path:
        eventually(is_reported)
        return save(*arguments)

    def poll_status(algorithm: ScriptedAlgorithm, counters: Counters) -> None:
        algorithm.over = counters.updates == 2
        assert is_reported() == algorithm.over

    save = checkpoint.save
    monkeypatch.setattr(checkpoint, "save", save_later)
    monkeypatch.setattr(background, "make_evaluator", fail)
    harness.write_plan(
        learners=1, evaluation={"everySteps": STEPS_PER_UPDATE}, checkpoint={"everySteps": STEPS_PER_UPDATE}
    )
    assert harness.run(poll_status)


def test_a_learner_that_cannot_write_complains_by_kind_and_its_stop_is_an_error(harness):
    """The file size limit stands in for a full disk: both make every write fail."""
    limits, kinds = resource.getrlimit(resource.RLIMIT_FSIZE), []

    def list_kinds() -> set[str]:
        return {each.kind for each in complaints.read_complaints(harness.worker.learner.monitor.status())}

    def fill_disk(algorithm: ScriptedAlgorithm, counters: Counters) -> None:
        if counters.updates == 2:
            kinds.append(list_kinds())
            resource.setrlimit(resource.RLIMIT_FSIZE, (0, limits[1]))
        if counters.updates == 3:
            harness.worker.learner.monitor.metrics.event("anything")
            eventually(lambda: complaints.METRICS_NOT_SAVED in list_kinds())
            kinds.append(list_kinds())
            harness.worker.stop()

    harness.write_plan(checkpoint={"everySteps": STEPS_PER_UPDATE})
    try:
        with pytest.raises(RunError, match=r"without a checkpoint: .*step-0+30: File too large$"):
            harness.run(fill_disk)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert kinds == [set(), {complaints.CHECKPOINT_FAILED, complaints.METRICS_NOT_SAVED}]
    assert worker_status.WorkerStatus.read(harness.worker.learner.monitor.status()).start == ("none", 0)

    assert harness.run(over_after(2))
    assert worker_status.WorkerStatus.read(harness.worker.learner.monitor.status()).start == (
        "checkpoint",
        STEPS_PER_UPDATE,
    )
    assert list_kinds() == set()
