"""Evaluations play in turn unless their instances are apart, keep to their servers, and name lost ones."""

import threading
from pathlib import Path

import pytest

from gala.errors import SimulatorError
from gala.spec import RunSpec
from gala_worker.environments.check import check_run
from gala_worker.evaluation import episodes
from gala_worker.evaluation.evaluators import make_evaluator
from gala_worker.evaluation.results.outcomes import EvaluationFailed
from gala_worker.evaluation.scheduling import scheduler
from gala_worker.evaluation.scheduling.scheduler import EvaluationContext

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
        return [player.evaluate(mode=mode, seed=7) for mode in ("greedy", "sampled")]


def list_tracks(folder):
    return sorted(int(file.name.removeprefix("track-")) for file in folder.glob("track-*"))


@pytest.mark.parametrize("name", ["Cue", "Playlist", "Weekdays", "Tape"])
def test_the_results_are_those_of_one_simulator_in_turn(name):
    in_turn = score(describe(name, None))
    assert score(describe(name)) == in_turn
    assert len(set(in_turn[1].returns)) > 1


def test_recorded_days_with_unseeded_noise_are_played_in_order():
    greedy, sampled = score(describe("NoisyPlaylist"), 4)
    assert greedy.returns + sampled.returns == tuple(greedy.returns[0] + 5 * day for day in range(8))


@pytest.mark.parametrize("name", ["SoleClient", "indexed_client"])
def test_one_server_for_evaluations_gets_one_client_at_a_time(tmp_path, name):
    results = score(describe(name, evaluation={"kwargs": {"server": str(tmp_path / "server")}}))
    assert [result.returns for result in results] == [(5.0,) * 12] * 2


@pytest.mark.parametrize("processes", [None, 3])
def test_instances_that_are_declared_apart_play_the_same_episodes_at_once(tmp_path, processes):
    at_once = score(describe("Crowd", processes, {"parallel": True}, folder=str(tmp_path), together=3))
    assert at_once == score(describe("Crowd", None, folder=str(tmp_path)))


@pytest.mark.parametrize("processes", [None, 3])
@pytest.mark.parametrize("fault", ["late", "broken"])
@pytest.mark.parametrize("is_periodic", [False, True])
def test_tasks_whose_servers_are_gone_are_named_and_waited_for_once(
    tmp_path, monkeypatch, processes, fault, is_periodic
):
    monkeypatch.setattr(scheduler, "ABSENT_SECONDS", 0.1)
    spec = describe("Tracks", processes, folder=str(tmp_path))
    for task in (0, 4):
        (tmp_path / f"{fault}-{task}").write_text("always")
    with make_evaluator(spec, 6, context=EvaluationContext(is_periodic, waits_for_servers=True)) as player:
        with pytest.raises(EvaluationFailed, match="dense_simulator_index 0, 4;"):
            player.evaluate(mode="sampled", seed=7)
        monkeypatch.setattr(scheduler.readiness, "pause", lambda *_: pytest.fail("it waits again"))
        monkeypatch.setattr(scheduler, "ABSENT_SECONDS", 1000.0)
        (tmp_path / f"{fault}-0").unlink()
        with pytest.raises(EvaluationFailed, match=f"dense_simulator_index {'4' if is_periodic else '0, 4'};"):
            player.evaluate(mode="sampled", seed=7)


@pytest.mark.parametrize("processes", [None, 3])
@pytest.mark.parametrize("late", [[2], range(6)])
def test_late_servers_play_their_own_episodes(tmp_path, processes, late):
    def start_servers(awaited):
        for file in tmp_path.glob("late-*") if "ConnectionRefusedError" in awaited else ():
            file.unlink()

    expected = score(describe("Tracks", None, folder=str(tmp_path)), 6)
    for task in late:
        (tmp_path / f"late-{task}").write_text("always")
    context = EvaluationContext(on_wait=start_servers, waits_for_servers=True)
    assert score(describe("Tracks", processes, folder=str(tmp_path)), 6, context=context) == expected


def test_without_any_server_there_is_an_error_and_a_wait_can_be_stopped(tmp_path):
    spec, stop = describe("Tracks", folder=str(tmp_path)), threading.Event()
    with make_evaluator(spec, 6, context=EvaluationContext(on_wait=lambda awaited: awaited and stop.set())) as player:
        for task in range(6):
            (tmp_path / f"late-{task}").write_text("always")
        with pytest.raises(episodes.EvaluationInterrupted):
            player.evaluate(mode="greedy", seed=7, stop=stop)
    with pytest.raises(SimulatorError, match="ConnectionRefusedError"):
        make_evaluator(spec, 6)


def test_each_index_of_the_training_is_played_and_several_at_once(tmp_path):
    at_once = score(describe("Tracks", folder=str(tmp_path), together=3))  # in turn, no step would end
    assert list_tracks(tmp_path) == list(range(6))
    assert at_once == score(describe("Tracks", None, folder=str(tmp_path)))


def test_a_failed_episode_is_played_again_and_a_simulator_that_cannot_start_is_done_without(tmp_path):
    (tmp_path / "late-2").write_text("always")
    expected = score(describe("Cue", None))[1]
    assert score(describe("Cue", 3, {"parallel": True}, folder=str(tmp_path)))[1] == expected
    (tmp_path / "signal-0").touch()
    greedy, sampled = score(describe("Cue", 3, {"parallel": True}, folder=str(tmp_path)))
    assert (len(greedy.returns), ["SIGSEGV" in each.error for each in greedy.failures]) == (12 + 1, [True])
    assert sampled == expected


@pytest.mark.parametrize("processes", [None, 3])
def test_periodic_evaluations_keep_to_the_servers_after_the_trainings(tmp_path, processes):
    score(
        describe("Tracks", processes, {"servers": 2}, folder=str(tmp_path)),
        2,
        context=EvaluationContext(is_periodic=True),
    )
    assert list_tracks(tmp_path) == [6, 7]


def test_a_learners_check_uses_its_own_server(tmp_path):
    check_run(describe("Tracks", folder=str(tmp_path)), rank=1)
    assert list_tracks(tmp_path) == [3]
