"""The best intermediate model: selection, publication and evaluation."""

from __future__ import annotations

import errno
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch

from ended_run import Run, make_plan
from gala_worker import evaluate, finalize
from gala_worker.checkpointing import best_model, model_file
from gala_worker.evaluation.process import EvaluationProcess
from gala_worker.evaluation.results.result import EvaluationResult
from gala_worker.players import Player, load_best

pytestmark = pytest.mark.usefixtures("one_compute_thread")


@pytest.fixture
def played(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The scores of a fake evaluation: 100 times the offset that was added to the parameters."""
    scores: list[float] = []

    def fake_play(process: EvaluationProcess, tensors: Any, request: Any, listener: Any) -> dict[str, EvaluationResult]:
        scores.append(100 * tensors["value_head.bias"].item())
        result = EvaluationResult(environment_id="", mode=request.mode, returns=(scores[-1],), episode_steps=(1,))
        return {"model": result}

    monkeypatch.setattr(EvaluationProcess, "start", lambda process: None)
    monkeypatch.setattr(EvaluationProcess, "play", fake_play)
    return scores


def offset(run: Run, path: Path) -> float:
    run.flat.load(model_file.load_model(path, run.flat.schema).tensors)
    return round(float((run.flat.vector - run.start).mean()), 3)


def test_the_best_model_of_all_learners_is_published(
    run: Run, played: list[float], caplog: pytest.LogCaptureFixture
) -> None:
    run.export(0)
    run.keep_best(0, 0.25, 20.0)
    run.keep_best(1, 0.5, 30.0)
    damaged = run.keep_best(2, 0.75, 40.0)
    damaged.write_bytes(damaged.read_bytes()[:-100])
    run.keep_best(7, 1.0, 25.0)  # which has left the ring
    finalize.finalize(run.directory)
    best = run.directory / "best" / "model.safetensors"
    assert offset(run, best) == 0.5
    assert model_file.load_model(best).record["rank"] == 1
    assert "learner-2/best/model.safetensors is truncated" in caplog.text
    model_file.load_pretrained(str(best), run.flat, run.plan.spec)


@pytest.mark.slow
def test_the_card_names_the_best_model_only_if_it_beats_the_final_one(run: Run, played: list[float]) -> None:
    """Both are compared on the final evaluation's episodes, whatever score the model was selected for."""
    run.export(0, 0.25)
    run.keep_best(0, 0.0, 90.0)
    assert "best" not in finalize.finalize(run.directory)
    run.keep_best(0, 0.5, 91.0)
    best = finalize.finalize(run.directory)["best"]
    assert (best["globalSteps"], best["evaluation"]["meanReturn"]) == (500, 50.0)
    assert played == [25.0, 25.0, 0.0, 25.0, 25.0, 50.0]


def test_a_failed_write_of_the_best_model_does_not_prevent_the_final_one(
    run: Run, played: list[float], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def full(*_: Any, **options: Any) -> Path:
        raise OSError(errno.ENOSPC, "No space left on device")

    run.export(0)
    run.keep_best(0, 0.5, 30.0)
    monkeypatch.setattr(best_model, "save_with_record", full)
    assert "best" not in finalize.finalize(run.directory)
    assert "cannot write the best model: [Errno 28]" in caplog.text


def test_the_best_model_of_an_earlier_run_of_the_same_name_is_ignored(run: Run, played: list[float]) -> None:
    """Both runs used the same volume."""
    run.export(0)
    left = run.keep_best(0, 0.5, 90.0, uid="uid-0")
    shutil.copytree(left.parent, run.directory / "best")
    finalize.finalize(run.directory)
    assert not (run.directory / "best").exists()
    run.keep_best(0, 0.25, 10.0)
    assert offset(run, left) == 0.25


def test_the_best_model_can_be_evaluated_before_the_run_ends(run: Run, capsys: pytest.CaptureFixture[str]) -> None:
    run.save_checkpoint(0, 0.0, 1000)
    run.keep_best(0, 0.5, 30.0)
    run.keep_best(2, 0.25, 20.0)
    with Player(run.plan.spec, 1) as player:
        assert load_best(player, run.directory, run.plan)[:2] == ("best intermediate model, at 500 steps", 500)
        assert torch.allclose(player._flat.vector, run.start + 0.5)
    assert evaluate.main([str(run.directory), "--best", "--episodes", "1"]) == 0
    assert "best intermediate model, at 500 steps, greedy actions" in capsys.readouterr().out


@pytest.mark.parametrize(("every", "message"), [(5000, "one is due every 5,000 steps"), (None, "disabled")])
def test_without_a_best_model_the_error_names_the_evaluation_interval(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], every: int | None, message: str
) -> None:
    run = Run(tmp_path, make_plan(evaluation={"everySteps": every}))
    run.save_checkpoint(0, 0.0, 1000)
    assert evaluate.main([str(run.directory), "--best"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert all(part in line for part in ("no best model", message, "spec.evaluation.everySteps"))
