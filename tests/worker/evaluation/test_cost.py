"""A run says so if its evaluations take more steps than its training."""

from contextlib import closing
from pathlib import Path

import pytest

from ended_run import Run
from gala.plan import plan
from gala.spec import parse
from gala_worker import finalize
from gala_worker.checkpointing.state import Counters
from gala_worker.environments import Episode, make_simulators
from gala_worker.system.notices import Channel
from gala_worker.training.checks.base import Training
from gala_worker.training.checks.evaluation_cost import EvaluationCost

KIND = "EvaluationCostsMoreThanTraining"
LIMITED = {"kwargs": {"max_episode_steps": 100}}


@pytest.fixture(autouse=True)
def notices(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "support/environments")
    with Channel() as channel:
        yield channel.pending


def describe(steps, environment, **evaluation):
    spec = {"environment": {"id": "compared_tasks:Endless", "simulators": 4} | environment}
    spec |= {"learners": 1, "totalSteps": steps, "evaluation": evaluation}
    return plan(parse({"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "t"}, "spec": spec}))


def start(made):
    training = Training(made, Counters(), None, None)
    with closing(make_simulators(made.spec.environment, 4)) as simulators:
        return EvaluationCost(made, simulators, training.counters), training


@pytest.mark.parametrize(
    ("steps", "environment", "evaluation", "cost"),
    [
        (2000, LIMITED, {}, None),
        (1999, LIMITED, {}, 2000),
        (2000, LIMITED | {"controller": {"id": "zero"}}, {}, 3000),
        (10_000, LIMITED, {"everySteps": 2000}, 11_000),
        (10_000, LIMITED, {"everySteps": 2000, "servers": 0}, None),
        (10_000, LIMITED, {"kwargs": {"max_episode_steps": 1000}}, 20_000),
        (1000, LIMITED, {"kwargs": {"max_episode_steps": 10}}, None),
        (500, LIMITED | {"id": "compared_tasks:task"}, {"episodes": 1}, 800),
        (1000, {"id": "Pendulum-v1"}, {}, None),
        (1000, {"id": "Pendulum-v1"}, {"episodes": 1000}, 400_000),
    ],
)
def test_a_time_limit_gives_the_cost_before_the_first_step(notices, steps, environment, evaluation, cost):
    start(describe(steps, environment, **evaluation))
    assert [notice.kind for notice in notices] == [KIND] * bool(cost)
    for notice in notices:
        assert f"may take {cost:,} steps, more than the training's {steps:,}" in notice.message
        assert "spec.evaluation.episodes" in notice.message
        assert ("spec.evaluation.everySteps" in notice.message) == ("everySteps" in evaluation)


def test_without_a_limit_the_training_shows_the_length(notices):
    check, training = start(describe(4000, {}))
    for length, is_told in ((20, False), (1000, True)):
        check.on_episodes([Episode(0.0, length)])
        training.counters.episodes += 1
        check.on_tick(training, 0.0)
        assert bool(notices) == is_told
    assert "episodes took 510 steps" in notices[0].message


def test_an_episode_that_goes_on_counts_before_it_ends(notices):
    check, training = start(describe(4000, {}))
    for training.counters.steps, is_told in ((4 * 200, False), (4 * 201, True)):
        check.on_tick(training, 0.0)
        assert bool(notices) == is_told


def test_a_short_episode_is_awaited_and_no_time_limit_is_said_to_be_missing(notices):
    check, training = start(describe(400, {"controller": {"id": "zero"}}, episodes=20))
    training.counters.steps = 4 * 8
    check.on_tick(training, 0.0)
    check.on_end(training, lambda: False)
    assert notices == []
    check.on_episodes([Episode(0.0, 10)])
    check.on_tick(training, 0.0)
    assert notices[0].message.startswith("the last training episodes took 10 steps, so the evaluations may take 600 ")


@pytest.mark.slow
@pytest.mark.usefixtures("one_compute_thread")
def test_the_final_evaluation_says_so_once_it_sees_long_episodes(tmp_path, monkeypatch):
    monkeypatch.setattr(finalize, "PROGRESS_SECONDS", 0.0)
    Run(tmp_path, describe(100, {}, episodes=2, kwargs={"length": 60})).export(0, global_steps=100)
    lines = []
    card = finalize.finalize(tmp_path, progress=lines.append)
    first = next(line["words"] for line in lines if "spec.evaluation.episodes" in line.get("words", ""))
    assert first.startswith("final model, greedy")
    assert (card["noticeKinds"], "took 240 steps" in card["notices"][0]) == ([KIND], True)
