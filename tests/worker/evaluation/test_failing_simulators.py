"""Scores on simulators that fail within an episode, or for a while."""

from contextlib import closing
from pathlib import Path

import pytest

from gala.spec import RunSpec
from gala_worker.environments.creation import readiness
from gala_worker.evaluation.evaluators import Player


@pytest.fixture(autouse=True)
def _finds_environments(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "support/environments")


def play(episodes, environment, **fields):
    spec = RunSpec.model_validate({"learners": 1, "seed": 7, "environment": environment, **fields})
    with closing(Player(spec, episodes, opens_scene=True)) as player:
        return player.evaluate(mode="sampled", seed=0)


@pytest.mark.parametrize("processes", [None, pytest.param(1, marks=pytest.mark.slow)])
def test_each_task_has_its_own_seed_and_one_that_has_worked_is_waited_for(tmp_path, monkeypatch, processes):
    monkeypatch.setattr(readiness, "MAX_DELAY_SECONDS", 0.0)
    kwargs = {"file": str(failures := tmp_path / "failures")}
    result = play(3, {"id": "restarting:Rebooting", "simulators": 3, "processes": processes, "kwargs": kwargs})
    assert (len(set(result.without_crashes().returns)), failures.read_text()) == (3, 13 * "x")


def test_episodes_that_the_policy_crashes_count_unless_chance_explains_them():
    result = play(100, {"id": "restarting:Engine", "kwargs": {"risks": [0.03, 0.03], "pays": [1.2, 1.2]}})
    assert result.mean_return == pytest.approx(17.7, abs=1.5)
    assert result.document()["crashedEpisodes"] == len(result.returns) - 100 > 50
    assert [result.excuse_crashes(rate).crashed_episodes > 0 for rate in (None, 0.01, 0.03)] == [True, True, False]
    assert result.excuse_crashes(0.03).mean_return == pytest.approx(24)


def test_a_crash_saves_no_costs():
    result = play(10, {"id": "restarting:Engine", "kwargs": {"risks": [0.03, 0.03], "pays": [-1, -1]}})
    assert (set(result.returns), result.crashed_episodes > 0) == ({-20}, True)


@pytest.mark.slow
def test_an_episode_that_fails_counts_with_the_penalty_and_as_no_success():
    environment = {"id": "restarting:Road", "simulators": 1, "processes": 1, "kwargs": {"breaks": "step", "risk": 1}}
    result = play(12, environment, supervision={"failurePenalty": 4})
    failed = result.returns.count(-4)
    assert (set(result.returns), result.episode_steps, result.failures) == ({1, -4}, (5,) * 12, ())
    assert result.info_summary == {"successRate": (12 - failed) / 12}
    assert f"failed in {failed} of 12" in result.describe_problems()["penalised episodes"]
