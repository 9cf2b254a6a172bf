"""No episode counts twice, even if a simulator takes its seed from a global generator when it is created."""

import json
import random
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

from batched_environments import make_spec
from ended_run import Run, make_plan
from gala import names
from gala_worker import evaluate
from gala_worker.evaluation.evaluators import make_evaluator
from gala_worker.evaluation.process import EvaluationProcess, can_fork
from gala_worker.evaluation.scheduling.scheduler import EvaluationContext
from gala_worker.finalize import finalize
from gala_worker.system.user_code.seeding import seed_global_rngs

pytestmark = pytest.mark.usefixtures("one_compute_thread")


@pytest.fixture(autouse=True)
def environments(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "support/environments")


def describe(name, simulators=3, processes=None, learners=2, evaluation=None, **kwargs):
    environment = {"id": f"self_seeding:{name}", "simulators": simulators, "processes": processes, "kwargs": kwargs}
    return make_spec(environment, learners=learners, evaluation={"episodes": 6, **(evaluation or {})})


def play(spec, **context):
    with make_evaluator(spec, 6, context=EvaluationContext(**context)) as player:
        return player.evaluate(mode="greedy", seed=100)


@pytest.mark.parametrize("source", ["python", "numpy", "torch"])
@pytest.mark.parametrize("is_periodic", [False, True])
def test_every_task_has_its_own_seed(source, is_periodic):
    spec = describe("client", source=source)
    returns = play(spec, is_periodic=is_periodic).returns
    assert len(set(returns)) == len(returns) == 6
    assert play(spec, is_periodic=is_periodic).returns == returns


def test_every_scene_has_its_own_seed():
    assert len(set(play(describe("scene")).returns)) == 12


@pytest.mark.processes
@pytest.mark.parametrize("source", ["python", "numpy", "torch"])
@pytest.mark.parametrize("name", ["client", "Lottery"])
def test_every_worker_process_has_its_own_seed(name, source):
    assert len(set(play(describe(name, processes=2, evaluation={"parallel": True}, source=source)).returns)) == 6


@pytest.mark.processes
def test_tasks_of_different_pods_have_their_own_seeds(monkeypatch):
    monkeypatch.setenv(names.ENV_POD_SIMULATORS, "2")
    assert len(set(play(describe("local_client", simulators=2, processes=2, learners=3)).returns)) == 6


@pytest.mark.parametrize("name", ["client", "Lottery"])
@pytest.mark.parametrize("processes", [None, pytest.param(1, marks=pytest.mark.processes)])
def test_the_successor_of_a_failed_simulator_plays_other_episodes(name, processes):
    result = play(describe(name, simulators=1, processes=processes, lasts=2)).without_crashes()
    assert (len(set(result.returns)), len(result.failures)) == (6, 2)


def test_a_simulator_that_fails_in_its_first_episode_is_not_created_with_that_seed_again():
    with make_evaluator(describe("Unlucky"), 40) as player:
        result = player.evaluate(mode="greedy", seed=100).without_crashes()
    assert len(set(result.returns)) == 40
    assert len(result.failures) >= 5


@pytest.mark.processes
def test_the_successor_of_a_dead_process_plays_other_episodes():
    spec = describe("Lottery", lasts=2, dies=True)
    with make_evaluator(spec, 6) as player:
        tensors = player.read_tensors()
    with closing(EvaluationProcess(spec, fork=can_fork())) as process:
        result = process.evaluate(tensors, mode="greedy", seed=100).without_crashes()
    assert (len(set(result.returns)), len(result.failures)) == (6, 2)


def test_a_simulator_that_follows_the_seed_of_its_reset_keeps_its_scores():
    expected = []
    for seed in range(100, 106):
        seed_global_rngs(seed)
        expected.append(np.random.default_rng(seed).random() + random.random())
    assert play(describe("Repeatable")).returns == pytest.approx(expected)


@pytest.mark.processes
def test_the_card_and_gala_evaluate_have_different_episodes(tmp_path, capsys):
    Run(tmp_path, make_plan("self_seeding:client", learners=1, evaluation={"episodes": 10})).export(0)
    returns = finalize(tmp_path)["evaluation"]["greedy"]["returns"]
    capsys.readouterr()
    assert evaluate.main([str(tmp_path), "--json", "--replay"]) == 0
    assert json.loads(capsys.readouterr().out)["returns"] == returns
    assert len(set(returns)) == len(returns) >= 10
