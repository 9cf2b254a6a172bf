"""Evaluations in worker processes have the episodes of those in turn, and keep to their servers."""

from pathlib import Path

import pytest

from gala.spec import RunSpec
from gala_worker.environments.check import check_run
from gala_worker.evaluation.evaluators import Occasion, make_evaluator

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _finds_environments(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "support/environments")
    monkeypatch.delenv("GALA_RANK", raising=False)


def describe(name, processes=3, evaluation=None, **kwargs):
    environment = {"id": f"fragile:{name}", "simulators": 3, "processes": processes, "kwargs": kwargs}
    return RunSpec.model_validate({"environment": environment, "learners": 2, "evaluation": evaluation or {}})


def score(spec, episodes=12, **options):
    with make_evaluator(spec, episodes, **options) as player:
        return [player.evaluate(mode=mode, seed=7) for mode in player.modes]


def list_tracks(folder):
    return sorted(int(file.name.removeprefix("track-")) for file in folder.glob("track-*"))


@pytest.mark.parametrize("name", ["Cue", "Playlist", "Weekdays", "Tape"])
def test_the_results_are_those_of_one_simulator_in_turn(name):
    in_turn = score(describe(name, None))
    assert score(describe(name)) == in_turn
    assert len(set(in_turn[1].returns)) > 1


def test_each_index_of_the_training_is_played_and_several_at_once(tmp_path):
    at_once = score(describe("Tracks", folder=str(tmp_path), together=3))  # in turn, no step would end
    assert list_tracks(tmp_path) == list(range(6))
    assert at_once == score(describe("Tracks", None, folder=str(tmp_path)))


def test_a_failed_episode_is_played_again_and_a_simulator_that_cannot_start_is_done_without(tmp_path):
    (tmp_path / "late-2").write_text("always")
    expected = score(describe("Cue", None))[1]
    assert score(describe("Cue", folder=str(tmp_path)))[1] == expected
    (tmp_path / "signal-0").touch()
    greedy, sampled = score(describe("Cue", folder=str(tmp_path)))
    assert (len(greedy.returns), ["SIGSEGV" in each.error for each in greedy.failures]) == (12, [True])
    assert sampled == expected


@pytest.mark.parametrize("processes", [None, 3])
@pytest.mark.parametrize(("is_beside_training", "tracks"), [(True, [6, 7]), (False, list(range(6)))])
def test_periodic_evaluations_keep_to_the_servers_after_the_trainings(tmp_path, processes, is_beside_training, tracks):
    spec = describe("Tracks", processes, {"servers": 2}, folder=str(tmp_path))
    score(spec, 2, occasion=Occasion(is_beside_training))
    assert list_tracks(tmp_path) == tracks


def test_a_learners_check_uses_its_own_server(tmp_path):
    check_run(describe("Tracks", folder=str(tmp_path)), rank=1)
    assert list_tracks(tmp_path) == [3]
