"""examples/search.py: trial options, pruning and error handling."""

from __future__ import annotations

import importlib.util
import subprocess
import sys
from pathlib import Path
from types import ModuleType, SimpleNamespace

import optuna
import pytest

import gala
from gala.errors import RunError
from gala.spec import load

ROOT = Path(__file__).parents[2]
SEARCH = ROOT / "examples/search.py"


def fake_train(second):
    """Return a `gala.train` whose first trial scores 11, and whose later ones return `second(callback)`."""

    def train(file, *, name, callback, **options):
        if name != "trial-0":
            return second(callback)
        callback(SimpleNamespace(evaluations=[{"meanReturn": 10}, {"meanReturn": 11}]))
        return SimpleNamespace(score=11)

    return train


@pytest.fixture
def search() -> ModuleType:
    spec = importlib.util.spec_from_file_location("search", SEARCH)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def test_proposed_parameters_give_a_valid_run(search: ModuleType) -> None:
    study = optuna.create_study(sampler=optuna.samplers.RandomSampler(seed=1))
    for _ in range(20):
        trial = study.ask()
        search.propose(trial)
        overrides = search.build_overrides(trial)
        run = load(ROOT / "examples/lander.yaml", overrides)
        assert run.spec.hyperparameters.learning_rate == trial.params["hyperparameters.learningRate"]


@pytest.mark.processes
def test_a_run_that_falls_behind_is_stopped(search: ModuleType, tmp_path: Path) -> None:
    file = tmp_path / "endless.yaml"
    file.write_text(
        "apiVersion: gala.dev/v1alpha1\nkind: GalaRun\nmetadata: {name: endless}\nspec: {environment: "
        "{id: CartPole-v1}, learners: 1, totalSteps: 1000000000, evaluation: {everySteps: 500, episodes: 1}}"
    )
    study = optuna.create_study(direction="maximize", pruner=optuna.pruners.MedianPruner(n_startup_trials=1))
    study.add_trial(optuna.trial.create_trial(value=501, intermediate_values=dict.fromkeys(range(1000), 501)))

    study.optimize(lambda trial: search.run_trial(trial, file, tmp_path), n_trials=1)

    trial, run = study.trials[1], gala.TrainingRun(tmp_path / "trial-1")
    assert (trial.state, run.state) == (optuna.trial.TrialState.PRUNED, "stopped")
    assert trial.intermediate_values[0] == run.evaluations[0]["meanReturn"]
    assert load(run.path / "galarun.yaml").spec.hyperparameters.discount == trial.params["hyperparameters.discount"]


def test_ctrl_c_ends_the_search_and_keeps_completed_trials(
    search: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(callback):
        raise KeyboardInterrupt

    monkeypatch.setattr(gala, "train", fake_train(interrupt))
    study = optuna.create_study(direction="maximize")

    study.optimize(lambda trial: search.run_trial(trial, Path("any.yaml"), tmp_path), n_trials=9)

    assert [trial.state for trial in study.trials] == [optuna.trial.TrialState.COMPLETE, optuna.trial.TrialState.FAIL]
    assert (study.best_value, study.best_trial.intermediate_values) == (11, {0: 10, 1: 11})


@pytest.mark.slow
def test_a_mistake_in_the_document_ends_the_search_with_one_line(tmp_path: Path) -> None:
    ended = subprocess.run([sys.executable, str(SEARCH), "away.yaml"], cwd=tmp_path, capture_output=True, text=True)
    assert ended.returncode == 2
    assert "Traceback" not in ended.stderr
    assert "away.yaml" in ended.stderr.splitlines()[-1]


def test_other_choices_than_the_search_began_with_are_refused_in_one_line(
    search: ModuleType, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    study = optuna.create_study()
    study.ask().suggest_categorical("hyperparameters.discount", [0.5, 0.6])
    with pytest.raises(SystemExit, match="2"):
        study.optimize(lambda trial: search.run_trial(trial, Path("any.yaml"), tmp_path), n_trials=1)
    assert f"error: {tmp_path}: CategoricalDistribution" in capsys.readouterr().err


@pytest.mark.parametrize("fails", [False, True])
def test_a_run_without_a_score_is_a_trial_that_has_failed(
    search: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fails: bool
) -> None:
    def end(callback):
        if fails:
            raise RunError("no learner is left")
        return SimpleNamespace(score=None)

    monkeypatch.setattr(gala, "train", fake_train(end))
    study = optuna.create_study()
    study.optimize(lambda trial: search.run_trial(trial, Path("any.yaml"), tmp_path), n_trials=3)
    assert [trial.state.name for trial in study.trials] == ["COMPLETE", "FAIL", "FAIL"]
