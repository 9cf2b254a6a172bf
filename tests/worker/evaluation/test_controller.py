"""The final score stands beside the controller's, on the same episodes; and an interrupt keeps what has ended."""

import json
from pathlib import Path

import pytest

from compared_run import describe, differences, end_run
from gala import report
from gala.api.runs import TrainingRun
from gala.formats import comparison
from gala.run_folder import summaries
from gala.run_folder.rundir import RunDirectory
from gala.run_folder.snapshot import format_status
from gala.spec import Evaluation
from gala_worker import evaluate, finalize
from gala_worker.evaluation import command
from gala_worker.evaluation.results.progress import EvaluationProgress
from gala_worker.results import pipeline

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_compute_thread")]


@pytest.fixture(autouse=True)
def environments(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "support/environments")


@pytest.mark.parametrize(
    ("name", "options", "episodes"),
    [
        ("Shift", {}, 13),
        ("Engine", {}, 13),
        ("task", {}, 15),
        ("scene", {"kwargs": {"vectorization_mode": "vector_entry_point"}}, 15),
        pytest.param("Shift", {"processes": 2}, 13, marks=pytest.mark.processes),
        pytest.param("Engine", {"processes": 2}, 13, marks=pytest.mark.processes),
    ],
)
def test_both_play_the_same_episodes(tmp_path, name, options, episodes):
    evaluation = {"episodes": 13, "parallel": "processes" in options or None}
    card = finalize.finalize(end_run(tmp_path, name, evaluation=evaluation, environment=options))
    found = card["controller"]
    assert differences(card) == pytest.approx([1.0] * episodes, abs=1e-4)
    assert (found["verdict"], found["pairedEpisodes"], "error" in found) == ("better", episodes, False)
    assert len(set(found["returns"])) == (3 if name == "scene" else episodes)
    assert (card["evaluation"]["greedy"]["info"], found["info"]) == ({"wear": 3.0}, {"wear": 1.0})
    assert card["notices"] == []


@pytest.mark.parametrize(
    ("name", "options"),
    [("Unseeded", {}), ("drifting_scene", {"kwargs": {"vectorization_mode": "vector_entry_point"}})],
)
def test_episodes_that_begin_differently_are_not_called_the_same(tmp_path, name, options):
    card = finalize.finalize(end_run(tmp_path, name, evaluation={"episodes": 3}, environment=options))
    assert "over 3 episodes each, of which 3 began differently" in comparison.describe(card["controller"])
    assert any("began 3 of their episodes with different observations" in each for each in card["notices"])


def test_a_worse_model_is_shown_everywhere_on_the_evaluations_task(tmp_path, capsys):
    card = finalize.finalize(end_run(tmp_path, evaluation={"kwargs": {"bonus": -2.0, "scale": 0.0}}))
    verdict = "worse than the controller: difference -2.00, 95 % interval -2.00 to -2.00, over the same 10 episodes"
    assert (card["noticeKinds"], verdict in card["notices"][0]) == (["WorseThanController"], True)
    assert verdict in summaries.check_gates(RunDirectory(tmp_path), Evaluation(failIfWorse=True), "again")
    assert summaries.format_models(RunDirectory(tmp_path))[2:6:3] == [
        "  controller      mean return 0.0 ± 0.0 over 10 episodes, wear 1 (zero)",
        f"  verdict         {verdict}",
    ]
    assert TrainingRun(tmp_path).controller == card["controller"]
    assert f"verdict: {verdict}" in format_status(tmp_path)
    page = report.write([tmp_path], tmp_path / "report.html").read_text()
    assert [words in page for words in (verdict, "Return in each episode", ">wear<")] == [True] * 3
    # Once the run is extended, that model is no longer its result.
    (tmp_path / "final/card.json").write_text(json.dumps(card | {"globalSteps": 500}))
    assert TrainingRun(tmp_path).controller is None


@pytest.mark.processes
def test_gala_evaluate_lets_the_controller_play_its_episodes(tmp_path, capsys):
    stored = finalize.finalize(end_run(tmp_path, "Engine"))["controller"]
    assert evaluate.main([str(tmp_path), "--json", "--seed", "7", "--episodes", "4"]) == 0
    printed = json.loads(capsys.readouterr().out)
    assert differences(printed) == pytest.approx([1.0] * 4, abs=1e-4)
    assert set(printed["controller"]["returns"]).isdisjoint(stored["returns"])


def test_episodes_that_the_model_loses_do_not_shift_the_pairs(tmp_path):
    card = finalize.finalize(end_run(tmp_path, fails_below=0.6))
    found, lost = card["controller"], sum(each < 60 for each in card["controller"]["returns"])
    assert 0 < lost <= card["evaluation"]["greedy"]["failedEpisodes"]
    assert differences(card)[: 10 - lost] == pytest.approx([1.0] * (10 - lost), abs=1e-4)
    assert [own for own, _ in found["pairs"][10 - lost :]] == [0] * lost
    assert ("model's episodes failed" in found["error"], comparison.passes(found)) == (True, False)


PENALISED = {"supervision": {"failurePenalty": 500}, "environment": {"processes": 1}}


@pytest.mark.processes
def test_with_a_penalty_the_models_failures_count_against_it(tmp_path):
    card = finalize.finalize(end_run(tmp_path, fails_below=0.6, evaluation={"episodes": 20}, **PENALISED))
    pairs = card["controller"]["pairs"]
    assert [own for own, _ in pairs] == pytest.approx([-500 if other < 60 else other + 1 for _, other in pairs])
    assert (len(pairs), card["controller"]["verdict"]) == (20, "worse")


@pytest.mark.parametrize(
    ("declared", "options", "words"),
    [
        ("compared_tasks:raises", {}, "the solver has diverged"),
        ("compared_tasks:exits", {}, "exit code 3"),
        ({"id": "compared_tasks:raises", "kwargs": {"below": 0.5}}, {}, "the solver has diverged"),
        pytest.param(
            {"id": "compared_tasks:raises", "kwargs": {"below": 0.5}},
            PENALISED,
            "the solver has diverged",
            marks=pytest.mark.processes,
        ),
    ],
)
def test_a_failing_controller_costs_no_score_and_does_not_pass(tmp_path, declared, options, words):
    card = finalize.finalize(end_run(tmp_path, controller=declared, **options))
    assert [each["episodes"] for each in card["evaluation"].values()] == [10, 10]
    assert (card["noticeKinds"], words in card["notices"][0]) == (["ComparisonIncomplete"], True)
    assert words in summaries.check_gates(RunDirectory(tmp_path), Evaluation(failIfWorse=True), "again")
    assert all(own - other == pytest.approx(1, abs=1e-4) for own, other in card["controller"].get("pairs", ()))


def test_a_stored_comparison_is_reused_only_with_its_settings(tmp_path):
    card = json.loads(json.dumps(finalize.finalize(end_run(tmp_path))))
    assert pipeline._has_same_comparison(card, describe(evaluation={"failIfWorse": True}))
    for changed in (describe(controller="random"), describe(controller=None), describe(evaluation={"episodes": 3})):
        assert not pipeline._has_same_comparison(card, changed)


@pytest.mark.parametrize("interrupted", ["final model and controller", "final model, sampled"])
def test_the_card_has_the_finished_episodes_at_any_moment(tmp_path, monkeypatch, interrupted):
    def interrupt(line):
        if line.get("words", "").startswith(f"{interrupted}: {'6 of 20' if is_paired else '3 of 10'}"):
            raise KeyboardInterrupt

    is_paired = "controller" in interrupted
    monkeypatch.setattr(finalize, "PROGRESS_SECONDS", 0.0)
    with pytest.raises(KeyboardInterrupt):
        finalize.finalize(end_run(tmp_path), progress=interrupt)
    card, shown = (
        json.loads((tmp_path / "final/card.json").read_text()),
        summaries.format_models(RunDirectory(tmp_path)),
    )
    assert (tmp_path / "final/model.safetensors").is_file()
    assert (len(differences(card)), comparison.passes(card["controller"])) == ((3, False) if is_paired else (10, True))
    index = len(card["evaluation"])
    assert (index, "evaluationError" in card) == ((0, True) if is_paired else (1, False))
    assert "partial: mean return" in shown[index]
    assert "over 3 episodes, wear 3; 10 were planned" in shown[index]
    whole = finalize.finalize(tmp_path)
    assert {"partialEvaluation", "evaluationError"}.isdisjoint(json.loads((tmp_path / "final/card.json").read_text()))
    assert card["partialEvaluation"]["returns"] == whole["evaluation"]["greedy"]["returns"][:3]


def test_an_interrupt_of_gala_evaluate_shows_the_finished_episodes(tmp_path, monkeypatch, capsys):
    def interrupt(progress):
        if progress.ended == 2:
            raise KeyboardInterrupt

    finalize.finalize(end_run(tmp_path, controller=None, scale=0.0))
    monkeypatch.setattr(command, "PROGRESS_SECONDS", 0.0)
    monkeypatch.setattr(EvaluationProgress, "description", property(lambda progress: interrupt(progress) or ""))
    assert evaluate.main([str(tmp_path)]) == 130
    assert "partial score is: mean return 1.00 ± 0.00 over 2 episodes" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("name", "processes"),
    [("Engine", None), ("engine_task", None), pytest.param("engine_task", 1, marks=pytest.mark.processes)],
)
def test_the_seed_of_gala_evaluate_reaches_a_simulator_that_is_seeded_at_its_creation(
    tmp_path, capsys, name, processes
):
    def play(*options):
        assert evaluate.main([str(tmp_path), "--json", *options]) == 0
        return json.loads(capsys.readouterr().out)

    card = finalize.finalize(end_run(tmp_path, name, controller=None, environment={"processes": processes}))
    default, first, second = play("--replay"), play("--seed", "1000"), play("--seed", "1001")
    assert default["returns"] == card["evaluation"]["greedy"]["returns"]
    assert play("--seed", str(default["seed"])) == default
    assert play("--seed", "1000") == first
    assert len({*default["returns"], *first["returns"], *second["returns"]}) == 3 * len(first["returns"])
