"""A batched environment's score covers the whole scene, and full episodes."""

from __future__ import annotations

import json
from typing import Any

import pytest

from batched_environments import make_spec
from gala.run_folder.rundir import MAX_RECORD_BYTES
from gala_worker.evaluation.evaluators import Player, make_evaluator
from gala_worker.evaluation.results.result import EvaluationResult

pytestmark = pytest.mark.usefixtures("one_compute_thread")


def course(simulators: int, **kwargs: Any) -> Any:
    return make_spec({"id": "scenes:Course", "simulators": simulators, "kwargs": kwargs})


def score(spec: Any, episodes: int = 10, **options: Any) -> EvaluationResult:
    with make_evaluator(spec, episodes, **options) as evaluator:
        return evaluator.evaluate(mode="greedy", seed=1)


@pytest.mark.parametrize("simulators", [4, 64])
def test_episodes_that_a_scene_shortens_at_its_start_are_not_scored(simulators) -> None:
    assert set(score(course(simulators, staggers=True)).returns) == {20}


@pytest.mark.parametrize(
    ("terrain", "simulators", "episodes", "played"),
    [("cycles", 256, 100, 256), ("cycles", 16, 25, 32), ("blocks", 64, 1, 64), ("blocks", 4, 10, 12)],
)
def test_every_simulator_plays_equally_often(terrain, simulators, episodes, played) -> None:
    result = score(course(simulators, terrain=terrain), episodes)
    assert (result.mean_return, result.info_summary["successRate"], len(result.returns)) == (15, 0.75, played)
    assert not result.describe_problems()


def test_a_failed_scene_is_played_again_as_a_whole() -> None:
    result = score(course(16, terrain="cycles", bad_seed=1))
    assert (result.crashed_episodes, result.returns[-1]) == (1, 0)
    result = result.without_crashes()
    assert (result.mean_return, len(result.returns), [failure.seed for failure in result.failures]) == (15, 16, [1])


def test_a_scene_that_does_not_fit_is_scored_in_part_with_a_notice() -> None:
    result = score(course(64, max_size=10))
    assert result.returns == (20,) * 10
    (problem,) = result.describe_problems().values()
    assert all(part in problem for part in ("10 of", "64 simulators", "out of memory"))


def test_a_first_episode_that_never_ends_is_scored_at_the_step_limit() -> None:
    result = score(course(16, length=1000), endless_steps=30)
    assert (result.returns, result.cut_episodes) == ((30,) * 16, 16)


def test_a_player_gives_its_caller_one_simulator_for_each_episode() -> None:
    with Player(course(64, terrain="blocks"), 2) as player:
        assert player.simulators.num_simulators == 2
        assert len(player.evaluate(mode="sampled", seed=1).returns) == 64


def test_the_document_of_the_largest_scene_fits_its_readers() -> None:
    returns = tuple(index / 7 for index in range(65_536))
    document = EvaluationResult(environment_id="e", mode="greedy", returns=returns, episode_steps=()).document()
    assert (document["episodes"], document["meanReturn"]) == (65_536, pytest.approx(65_535 / 14))
    assert len(json.dumps(document)) < MAX_RECORD_BYTES / 2
