"""`gala evaluate` and `gala.evaluate` under other settings, on new seeds, and as a gate."""

import dataclasses
import json
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

import gala
from compared_run import end_run
from gala.local.admission import admit
from gala.run_folder.rundir import RunDirectory
from gala.spec import load
from gala_worker import evaluate, finalize

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_compute_thread")]

FOLDER = Path(__file__).parents[2] / "support/environments"
PEAK = "--set=spec.evaluation.limits=[{key: peak, atMost: 5}]"


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(FOLDER)
    finalize.finalize(end_run(tmp_path, "Tank", evaluation={"episodes": 7, "kwargs": {"length": 2}, "minReturn": 1e6}))
    return str(tmp_path)


@pytest.fixture
def play(run, capsys):
    def play(*options, code=0):
        capsys.readouterr()
        assert evaluate.main([run, *options]) == code
        printed = capsys.readouterr()
        return json.loads(printed.out) if "--json" in options else printed.err if code else printed.out

    return play


def test_each_call_has_new_episodes_and_says_how_to_repeat_them(run, play):
    stored = json.loads(Path(run, "final/card.json").read_text())["controller"]
    text, second = play(), play("--json")
    first = play("--json", *re.search(r"--seed \d+", text)[0].split())
    assert f"{first['returns'][0]:g}" in text
    assert len({*first["controller"]["returns"], *second["controller"]["returns"], *stored["returns"]}) == 3 * 7
    assert play("--json", "--replay")["controller"] == stored


@pytest.mark.parametrize("section", ["evaluation", "environment"])
def test_other_kwargs_reach_both_players(play, section):
    usual, heavy = play("--json", "--seed=1"), play("--json", "--seed=1", f"--set=spec.{section}.kwargs.rain=8")
    for before, after in zip(usual["controller"]["pairs"], heavy["controller"]["pairs"], strict=True):
        assert after == pytest.approx([8 * each for each in before])


def test_only_the_gates_of_the_command_line_fail_it(play):
    heavy = "--seed=1", "--set=spec.evaluation.kwargs.rain=2"
    assert "better than the controller" in play("--fail-if-worse", PEAK)
    assert "broken in" in play(*heavy, PEAK)
    assert play(*heavy, PEAK, "--fail-if-worse", "--json", code=1)["controller"]["verdict"] == "breaks limits"
    assert "failIfLimitBroken" in play(*heavy, PEAK, "--set=spec.evaluation.failIfLimitBroken=true", code=1)
    assert "below 100" in play("--set=spec.evaluation.minReturn=100", code=1)


def test_a_setting_without_effect_is_refused(play):
    for options, words in {
        ("--set=spec.totalSteps=5",): "spec.totalSteps: cannot be set",
        ("--set=spec.evaluation.everySteps=5",): "these can: spec.environment.kwargs",
        ("--set=spec.environment.kwargs.length=3",): "evaluations use spec.evaluation.kwargs.length",
        ("--set=spec.evaluation.kwargs.rian=3",): "rian",
        ("--set=spec.evaluation.episodes=0",): "spec.evaluation.episodes",
        ("--set=spec.evaluation.episodes=2", "--episodes=3"): "only one of them",
        ("--set=rain",): "write path=value",
    }.items():
        assert words in play(*options, code=2)


@pytest.mark.parametrize("section", ["evaluation", "environment"])
def test_gala_run_names_the_command_for_other_kwargs(run, play, section):
    directory = RunDirectory(Path(run))
    directory.write_record(dataclasses.replace(directory.read_record(), state="finished"))
    changed = load(directory.spec_file, [f"spec.{section}.kwargs.rain=8"])
    with pytest.raises(gala.GalaError, match="use gala evaluate ") as refusal:
        admit(directory, changed, force=False, grace_seconds=0.0)
    folder, *options = shlex.split(str(refusal.value).partition("use gala evaluate ")[2])
    assert (folder, play("--json", *options)["settings"]) == (run, ["spec.evaluation.kwargs.rain=8"])


def test_kwargs_that_change_the_spaces_are_refused(play):
    assert "same spaces" in play("--set=spec.evaluation.kwargs.sensors=3", code=2)


def end_in_room(folder, controller=(), **environment):
    declared = {"id": "judged_plants:follow", **dict(controller)}
    finalize.finalize(end_run(folder, controller=declared, environment={"id": "judged_plants:Room"} | environment))
    return str(folder)


@pytest.mark.parametrize("controller", [{}, {"correction": True}])
def test_kwargs_that_change_the_action_bounds_are_refused(tmp_path, capsys, controller):
    assert evaluate.main([end_in_room(tmp_path, controller), "--set=spec.evaluation.kwargs.bounds=[15, 60]"]) == 2
    assert re.search("same spaces.*action bounds", capsys.readouterr().err)


@pytest.mark.filterwarnings("ignore:.*precision lowered")
def test_a_stored_model_does_not_beat_a_controller_in_other_units(tmp_path, capsys):
    run = end_in_room(tmp_path, wrappers=[{"id": "RescaleAction", "kwargs": {"min_action": -1.0, "max_action": 1.0}}])
    assert evaluate.main([run, "--json", "--fail-if-worse"]) == 1
    found = json.loads(capsys.readouterr().out)["controller"]
    assert (found["verdict"], found["differenceLow"] > 0) == ("incomplete", True)
    assert "far outside the action space" in found["error"]


def test_a_controller_may_saturate_in_harder_conditions(tmp_path, capsys):
    assert evaluate.main([end_in_room(tmp_path), "--json", "--set=spec.evaluation.kwargs.wishes=[50, 60]"]) == 0
    assert json.loads(capsys.readouterr().out)["controller"]["verdict"] == "worse"


def test_an_infinite_kwarg_does_not_become_text():
    with pytest.raises(gala.GalaError, match="kwargs must hold finite numbers"):
        gala.evaluate("run", kwargs={"capacity": float("inf")})


@pytest.mark.processes
def test_the_command_and_the_function_give_the_same_json(run, monkeypatch):
    found = gala.evaluate(run, seed=3, kwargs={"rain": 1e-05})
    monkeypatch.setenv("PYTHONPATH", str(FOLDER))
    command = [sys.executable, "-m", "gala", "evaluate", run, "--json", "--seed=3", "--set", *found["settings"]]
    assert json.loads(subprocess.run(command, capture_output=True, check=True).stdout) == found
    assert 0 < found["controller"]["difference"] < 2e-05
    with pytest.raises(gala.GalaError, match=r"^spec\.seed: cannot be set"):
        gala.evaluate(run, overrides=["spec.seed=2"])
