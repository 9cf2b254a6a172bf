"""Tasks with a known best policy (rows), by ways to run them (columns). The real learners train in virtual time.

To add a row, write its task in `known_tasks.py` and name it in `ROWS`. To add a column, add it to `COLUMNS`.
"""

import itertools
import random
import typing
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch

from gala import names
from gala.algorithms import ALGORITHMS
from gala.formats.mode import Mixing, Mode
from gala.spec import parse
from gala.spec.mode import ModeFacts, choose_mode

HERE = Path(__file__).parent

LEAST_PROBABILITY = 0.7
"""That of the best choice, in each state of a task's `answers`. An untrained policy has 0.5."""


def tune(**hyperparameters):
    return {"hyperparameters": hyperparameters}


def scale_steps(factor):
    return {"totalSteps": lambda spec: round(factor * spec["totalSteps"])}


def count_simulators(spec):
    return spec["learners"] * spec["environment"]["simulators"]


BASE = {
    "algorithm": "GALA-PPO",
    "environment": {"simulators": 4},
    "learners": 4,
    "totalSteps": 3072,
    "seed": 1,
    "policy": {"hiddenSizes": [16]},
    **tune(rolloutLength=32, epochs=4, minibatches=2, learningRate=0.005, discount=0.5),
}
"""A cell's spec is this one, changed by its column, by its row and by `ADJUSTED`; see `merge`."""

ONE_BATCH = tune(stepsPerUpdate=256, minibatches=4, rolloutLength=None)
INDEPENDENT = {"environment": {"independent": True}}
# The ranks average their steps, which a ring with the window adds up.
SYNCHRONOUS = {"algorithm": "PPO", **scale_steps(2), **tune(learningRate=0.015)}
GRU = {"policy": {"recurrent": True}}
SAC = {
    "algorithm": "GALA-SAC",
    "environment": {"independent": True, "kwargs": {"continuous": True}},
    "policy": {"critic": {"hiddenSizes": [32, 32]}},
    **scale_steps(0.5),
    **tune(rolloutLength=None, epochs=None, minibatches=None, gradientStepsPerStep=0.125, minibatchSteps=64),
}
MB = SAC | {"algorithm": "GALA-MB", "learners": 2, "policy": {}}
MB["environment"] = SAC["environment"] | {"simulators": 8}
MB["hyperparameters"] = SAC["hyperparameters"] | {"gradientStepsPerStep": 0.25}

COLUMNS = {
    "one": {"learners": 1},
    "one-independent": INDEPENDENT | {"learners": 1},
    "four": {},
    "four-independent": INDEPENDENT,
    "four-whole-rollouts": scale_steps(2) | tune(rollingWindow=False),
    "one-batch": ONE_BATCH,
    "one-simulator-each": ONE_BATCH | {"environment": {"simulators": 1}},
    "continuous": {"learners": 1, "environment": {"kwargs": {"continuous": True}}},
    "synchronous": SYNCHRONOUS,
    "synchronous-one-batch": ONE_BATCH | {"algorithm": "PPO"},
    "restarted": {"environment": {"processes": 2, "kwargs": {"crash_rate": 0.01}}},
    "resumed": scale_steps(4 / 3),  # the window fills twice
    "memory": INDEPENDENT | GRU | scale_steps(4 / 3),
    "gala-a2c": {"algorithm": "GALA-A2C", **scale_steps(3), **tune(learningRate=0.01)},
    "gala-sac": SAC,
    "gala-mb": MB,
}
REPLAYING = "gala-sac", "gala-mb"
NO_COLUMN = {
    "A2C": "It has the update of GALA-A2C and the all-reduce of PPO. worker/baselines compares it with one worker.",
    "A3C": "Its hub has threads and gRPC streams, which have no virtual time.",
    "IMPALA": "As A3C.",
    "GALA": "A custom trainer has no policy or simulators of GALA's.",
    "custom": "As GALA.",
    "plain-average": "Only the arithmetic of mixing differs, which worker/algorithms/test_virtual_ring.py checks.",
    "push-sum": "As plain-average.",
}
"""The algorithms, and the values of `Mode`, that no column has."""

EASY = scale_steps(2 / 3)
LONG_CREDIT = tune(discount=0.99, gaeLambda=1.0)
IN_PROCESSES = EASY | {"environment": {"processes": 4}}

ROWS = {
    "LateReward": LONG_CREDIT,
    "EarlyReward": scale_steps(2) | tune(discount=0.96, gaeLambda=1.0),
    "Undiscounted": scale_steps(2) | tune(discount=1.0, gaeLambda=1.0),
    "TimeLimit": tune(discount=0.99),
    "Masks": {},
    "UnevenScenes": {},
    "RichScene": {},
    "RarePenalty": {},
    "Gamble": {},
    "FailurePenalty": {},
    "SlowLosses": {},
    "SlowReset": LONG_CREDIT,
    "TaskByIndex": EASY | {"environment": {"kwargs": {"simulators": count_simulators}}},
    "Pause": EASY | tune(targetKl=0.03),
    "Cue": {"policy": {"memory": {"id": "lstm"}}},
    "SlowCue": GRU,
    "Marker": GRU | scale_steps(2),
    "FarGoal": tune(hindsight=True, gradientStepsPerStep=0.5),
    "BrokenReset": IN_PROCESSES,
    "BrokenStep": IN_PROCESSES | {"supervision": {"failurePenalty": 4}},
}

# A target of one step passes a reward back only through observations that show its cause.
SHOWN_DEBT = {"environment": {"kwargs": {"shows_debt": True}}, **tune(gaeLambda=None)}
LATE_SAC = SHOWN_DEBT | {"learners": 1} | tune(gaeLambda=None, gradientStepsPerStep=2)
LATE_MB = SHOWN_DEBT | {"learners": 1} | tune(gaeLambda=None, gradientStepsPerStep=0.5)
ADJUSTED = {
    # Sixteen simulators would play only six episodes each, and the clip range limits what one episode teaches.
    **{("LateReward", column): scale_steps(2) for column in ("four", "four-independent", "one-batch", "resumed")},
    ("LateReward", "memory"): scale_steps(1.5),
    ("LateReward", "restarted"): scale_steps(2),
    ("RarePenalty", "synchronous-one-batch"): scale_steps(2),
    # A reset takes one of A2C's steps, and a return ends with its rollout.
    **{(row, "gala-a2c"): tune(rolloutLength=33) for row in ("LateReward", "EarlyReward", "Undiscounted")},
    ("LateReward", "gala-sac"): LATE_SAC,
    **{(row, "gala-sac"): LATE_SAC | scale_steps(0.5) for row in ("EarlyReward", "Undiscounted")},
    ("Pause", "gala-a2c"): tune(targetKl=None),
    **{("Pause", column): tune(targetKl=None) for column in REPLAYING},
    ("RichScene", "memory"): scale_steps(1.5),
    ("RichScene", "synchronous-one-batch"): scale_steps(2),
    **{("SlowReset", column): SHOWN_DEBT for column in REPLAYING},
    ("LateReward", "gala-mb"): LATE_MB,
    **{(row, "gala-mb"): LATE_MB | scale_steps(0.5) for row in ("EarlyReward", "Undiscounted")},
    ("TaskByIndex", "memory"): scale_steps(1.5),
    ("TaskByIndex", "four-whole-rollouts"): scale_steps(2),
}
"""Further changes to single cells: settings that the algorithm needs or refuses, and more steps for a margin."""
IMPOSSIBLE = {("Masks", column): "A continuous action has no mask." for column in ("continuous", *REPLAYING)}
IMPOSSIBLE |= dict.fromkeys(itertools.product(("Cue", "SlowCue", "Marker"), REPLAYING), "It refuses memory.")
IMPOSSIBLE |= {("FarGoal", column): "Hindsight needs replay." for column in COLUMNS if column not in REPLAYING}


def merge(earlier, changes, spec=None):
    """Return a spec with `changes` at any depth. None removes a field, and a function computes it from the spec."""
    merged, spec = dict(earlier), spec or earlier
    for key, value in changes.items():
        if isinstance(value, dict):
            merged[key] = merge(earlier.get(key, {}), value, spec)
        else:
            merged[key] = value(spec) if callable(value) else value
    return {key: value for key, value in merged.items() if value is not None}


def make_spec(row, column):
    spec = merge(BASE, {"environment": {"id": f"known_tasks:{row}"}})
    return merge(merge(merge(spec, COLUMNS[column]), ROWS[row]), ADJUSTED.get((row, column), {}))


def draw_sample():
    """Return few possible cells that have every row and every column."""
    cells = [cell for cell in itertools.product(ROWS, COLUMNS) if cell not in IMPOSSIBLE]
    random.Random(0).shuffle(cells)
    sample = [
        (row, "one-batch") for row in ("LateReward", "EarlyReward", "Undiscounted")
    ]  # rollouts that keep their length
    missing = {*ROWS, *COLUMNS}.difference(*sample)
    while missing.intersection(best := max(cells, key=lambda cell: len(missing.intersection(cell)))):
        sample.append(best)
        missing -= set(best)
    return sample


SAMPLE = draw_sample()


def parametrize(cells):
    def mark(cell):
        return pytest.mark.skip(reason=IMPOSSIBLE[cell]) if cell in IMPOSSIBLE else ()

    return pytest.mark.parametrize(("row", "column"), [pytest.param(*cell, marks=mark(cell)) for cell in cells])


def train(spec, folder, *, resumes):
    """Return the probabilities with which the final model takes the best choices."""
    import known_tasks
    from virtual_run import VirtualRun

    task = getattr(known_tasks, spec["environment"]["id"].partition(":")[2])
    crashes = known_tasks.Task.crashes
    if resumes:
        with VirtualRun(spec, folder=folder) as run:
            run.train(0.5 * spec["totalSteps"])
            run.save()
            steps, vector = run.steps, run.average()
    with VirtualRun(spec, folder=folder) as run:
        if resumes:
            assert run.steps == steps
            assert torch.equal(run.average(), vector)
        run.train()
        assert run.steps >= spec["totalSteps"]
        if "processes" in spec["environment"]:
            assert known_tasks.Task.crashes >= crashes + 3, "too few simulators have crashed"
        agent = run.learners[0].agent
        agent.flat.vector.copy_(run.average())
        return [np.mean(known_tasks.decode(sample_actions(agent, each)) == each.best) for each in task.answers]


@torch.no_grad()
def sample_actions(agent, answer):
    """Return so many of the environment's actions for one state that their shares are the probabilities, to 0.01."""
    from known_tasks import to_arrays

    policy, adapter = agent._acting.policy, agent.simulators.adapter
    state = None
    for observation in (*answer.before, answer.observation):
        rows, _ = adapter.convert_input(to_arrays(observation), answer.mask and np.bool_(answer.mask))
        parameters, _, state = policy(torch.from_numpy(rows), state)
    actions = policy.actions.sample_independently(parameters.expand(10_000, -1), torch.Generator().manual_seed(0))
    return adapter.convert_actions(policy.actions.to_environment(actions))


@pytest.fixture
def check_cell(monkeypatch, tmp_path):
    monkeypatch.syspath_prepend(HERE)
    monkeypatch.syspath_prepend(HERE.parents[1] / "benchmarks/shared")

    def check(row, column, changes=None):
        probabilities = train(merge(make_spec(row, column), changes or {}), tmp_path, resumes=column == "resumed")
        assert min(probabilities) >= LEAST_PROBABILITY, f"the best choices have {np.round(probabilities, 2)}"

    return check


@pytest.mark.slow
@pytest.mark.learning
@parametrize(SAMPLE)
def test_the_best_policy_is_learned_in_a_sample_of_the_cells(check_cell, row, column):
    check_cell(row, column)


@pytest.mark.slow
@pytest.mark.learning
@parametrize(cell for cell in itertools.product(ROWS, COLUMNS) if cell not in SAMPLE)
def test_the_best_policy_is_learned_in_all_other_cells(check_cell, row, column):
    check_cell(row, column)


@pytest.mark.slow
@pytest.mark.learning
def test_one_learner_with_memory_waits_for_a_late_reward_although_a_minibatch_has_one_episode(check_cell):
    check_cell("LateReward", "one", GRU | tune(minibatches=4))


@pytest.mark.slow
@pytest.mark.learning
def test_a_ring_waits_for_a_late_reward_despite_rare_crashes(check_cell):
    check_cell("LateReward", "restarted", {"environment": {"kwargs": {"crash_rate": 0.002}}})


@pytest.mark.slow
@pytest.mark.learning
def test_one_learner_waits_for_a_late_reward_despite_crashes(check_cell):
    check_cell("LateReward", "restarted", {"learners": 1, "environment": {"processes": 4, "independent": True}})


@pytest.mark.slow
@pytest.mark.learning
@pytest.mark.parametrize("spoil", [torch.zeros_like, partial(torch.roll, shifts=1, dims=1)], ids=["lost", "swapped"])
def test_the_marker_is_not_learned_from_wrong_states(check_cell, monkeypatch, spoil):
    from gala_worker.algorithms.ppo import gradient

    def replay_steps(policy, recording, *rest, replay=gradient.replay_steps):
        return replay(policy, replace(recording, states=spoil(recording.states)), *rest)

    monkeypatch.setattr(gradient, "replay_steps", replay_steps)
    with pytest.raises(AssertionError, match="the best choices have"):
        check_cell("Marker", "four")


@pytest.mark.slow
@pytest.mark.learning
def test_the_way_to_a_goal_is_learned_across_crashes_and_a_resume_and_not_without_hindsight(check_cell, tmp_path):
    with pytest.raises(AssertionError, match="the best choices have"):
        check_cell("FarGoal", "gala-sac", tune(hindsight=False))
    spec = merge(make_spec("FarGoal", "gala-sac"), COLUMNS["restarted"] | {"learners": 2})
    assert min(train(spec, tmp_path / "resumed", resumes=True)) >= LEAST_PROBABILITY


@pytest.mark.slow
@pytest.mark.learning
@pytest.mark.usefixtures("check_cell")
@pytest.mark.parametrize("task", ["LongOdds", "Lottery"])
def test_default_settings_weigh_a_rare_outcome_in_full(task, tmp_path):
    import known_tasks

    steps = 100 * getattr(known_tasks, task).odds  # for about 50 rare outcomes
    environment = {"id": f"known_tasks:{task}"}
    spec = {"algorithm": "GALA-PPO", "environment": environment, "learners": 1, "totalSteps": steps, "seed": 1}
    assert min(train(spec, tmp_path, resumes=False)) >= LEAST_PROBABILITY


def test_the_sample_has_every_row_and_column_and_every_note_names_a_cell():
    assert set(itertools.chain(*SAMPLE)) == {*ROWS, *COLUMNS}
    assert {*ADJUSTED, *IMPOSSIBLE} <= set(itertools.product(ROWS, COLUMNS))


def test_every_algorithm_and_mode_has_either_a_column_or_a_reason():
    hints = typing.get_type_hints(Mode)
    stepping, _ = typing.get_args(hints["stepping"])  # it may be None
    offered = {*ALGORITHMS, *itertools.chain(*map(typing.get_args, (hints["update"], stepping, Mixing)))}
    covered = set()
    for column in COLUMNS:
        document = {"apiVersion": names.API_VERSION, "kind": names.KIND, "metadata": {"name": "run"}}
        spec = parse(document | {"spec": make_spec("UnevenScenes", column)}).spec
        mode, _, warnings = choose_mode(spec, ModeFacts())
        assert not warnings, f"{column} does not get what it asks for"
        covered |= {spec.algorithm, mode.update, mode.stepping, mode.mixing}
    assert offered - covered == NO_COLUMN.keys()
