"""Progress reporting during an evaluation."""

from __future__ import annotations

import json

import pytest

from ended_run import Run
from gala.local.completion import PROGRESS_PREFIX
from gala_worker import evaluate, finalize
from gala_worker.evaluation import command
from gala_worker.evaluation.results.progress import EvaluationProgress, throttle

pytestmark = pytest.mark.usefixtures("one_compute_thread")


def test_throttle_waits_for_its_interval_and_does_not_catch_up_after_a_slow_step() -> None:
    seen: list[EvaluationProgress] = []
    moments = [1, 4, 5, 9, 60, 61, 65]
    on_progress = throttle(5, seen.append, clock=iter([0, *moments]).__next__)
    for moment in moments:
        on_progress(EvaluationProgress(moment))
    assert [progress.ended for progress in seen] == [5, 60, 65]


def test_progress_of_a_trainer_shows_neither_episodes_nor_steps() -> None:
    assert EvaluationProgress(1200).description == "scores so far: 1,200"


@pytest.mark.slow
def test_the_final_evaluation_prints_progress_lines_that_the_launcher_recognises(
    run: Run, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(finalize, "PROGRESS_SECONDS", 0.0)
    run.export(0)
    assert finalize.main([str(run.directory)]) == 0
    told = [
        json.loads(line)["words"] for line in capsys.readouterr().out.splitlines() if line.startswith(PROGRESS_PREFIX)
    ]
    sampled = json.loads((run.directory / "final" / "card.json").read_text())["evaluation"]["sampled"]
    assert told[0] == "final model, greedy: 0 of 2 episodes after 0 steps"
    assert told[-1] == f"final model, sampled: 2 of 2 episodes after {2 * sampled['meanEpisodeSteps']:.0f} steps"


@pytest.mark.slow
@pytest.mark.parametrize("is_terminal", [True, False])
def test_gala_evaluate_shows_progress_only_on_a_terminal_and_not_on_stdout(
    run: Run, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, is_terminal: bool
) -> None:
    monkeypatch.setattr(command, "PROGRESS_SECONDS", 0.0)
    monkeypatch.setattr("sys.stderr.isatty", lambda: is_terminal)
    monkeypatch.setenv("TERM", "xterm")
    run.export(0)
    finalize.finalize(run.directory)
    assert evaluate.main([str(run.directory), "--episodes", "3", "--json"]) == 0
    out, err = capsys.readouterr()
    assert json.loads(out)["episodes"] == 3
    assert "3 of 3 episodes after" in err if is_terminal else err == ""
