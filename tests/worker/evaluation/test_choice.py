"""The choice of how to evaluate."""

import pytest

from gala.plan import EVALUATION_INDICES
from gala.spec import RunSpec
from gala_worker.evaluation.scheduling.choice import Traits, choose_evaluation

NONE, TRAINING = range(0), range(8)
SERIAL, VECTOR = (NONE, 1, 0), (NONE, 10, 0)
INDEPENDENT, BATCHED, TASKS = Traits(is_independent=True), Traits(is_batched=True), Traits(takes_task=True)
POOL, PARALLEL = {"processes": 3}, {"parallel": True}


def describe(environment, **fields):
    return RunSpec.model_validate(
        {"learners": 2, "environment": {"id": "mine:Env", "simulators": 4} | environment} | fields
    )


@pytest.mark.parametrize(
    ("traits", "environment", "evaluation", "expected"),  # tasks, vector size, processes
    [
        (INDEPENDENT, POOL, {}, VECTOR),
        (INDEPENDENT, {"controller": {"id": "zero"}}, {}, SERIAL),
        (INDEPENDENT, {}, {"parallel": False}, SERIAL),
        (BATCHED, {}, {}, SERIAL),
        (BATCHED, {"simulators": 10}, {}, VECTOR),
        (BATCHED, POOL, PARALLEL, VECTOR),
        (BATCHED._replace(takes_task=True), {}, {}, (range(0, 8, 4), 1, 0)),
        (Traits(), {}, {}, SERIAL),
        (Traits(), {"simulators": 1}, {}, SERIAL),
        (Traits(), {}, {"parallel": False}, SERIAL),
        (Traits(is_periodic=True), {}, {}, SERIAL),
        (Traits(), POOL, {}, (NONE, 1, 1)),
        (Traits(), POOL, PARALLEL, (NONE, 1, 3)),
        (Traits(), {}, PARALLEL, (NONE, 1, 4)),
        (Traits(may_fork=False), POOL, PARALLEL, SERIAL),
        (Traits(is_gymnasium_task=True), POOL, {}, (NONE, 1, 3)),
        (Traits(is_gymnasium_task=True), POOL, {"parallel": False}, (NONE, 1, 1)),
        (TASKS, POOL, {}, (TRAINING, 1, 3)),
        (TASKS, POOL, {"kwargs": {"server": "one"}}, (TRAINING, 1, 1)),
        (TASKS, POOL, {"servers": 2}, (TRAINING, 1, 3)),
        (TASKS._replace(is_periodic=True), POOL, {"servers": 2, "kwargs": {"map": 1}}, (range(8, 10), 1, 2)),
        (
            TASKS._replace(takes_index=True),
            {"simulators": 16, "processes": 16},
            {},
            (range(32), 1, EVALUATION_INDICES),
        ),
    ],
)
def test_the_simulators_of_an_evaluation(traits, environment, evaluation, expected):
    assert choose_evaluation(describe(environment, evaluation=evaluation), 10, traits)[1:] == expected


@pytest.mark.parametrize(
    ("environment", "is_independent", "is_gymnasium_task"),
    [
        ({"id": "ALE/Pong-v5"}, True, False),
        ({"id": "CartPole-v1", "kwargs": {"max_episode_steps": 50}}, True, True),
        ({"id": "FrozenLake-v1"}, True, True),
        ({"id": "CartPole-v1", "wrappers": [{"id": "mine:Wrapper"}]}, False, False),
        ({"id": "CartPole-v1", "kwargs": {"vectorization_mode": "async"}}, False, True),
        ({"id": "mine:CartPole-v1"}, False, False),
        ({"id": "Hopper-v5"}, False, True),
    ],
)
def test_only_known_environments_are_evaluated_in_the_learners_process(environment, is_independent, is_gymnasium_task):
    traits = Traits.guess(spec := describe(environment))
    assert (choose_evaluation(spec, 10, traits).needs_child, traits.is_gymnasium_task) == (
        not is_independent,
        is_gymnasium_task,
    )
    assert choose_evaluation(spec, 10, traits._replace(is_debugged=True)).needs_child
