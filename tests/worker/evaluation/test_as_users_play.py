"""The final score is the one that a user gets: in another process, on single observations, and on every task."""

import inspect
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import ClassVar

import gymnasium
import numpy as np
import pytest
import torch
from gymnasium import spaces
from gymnasium.vector import AutoresetMode, SyncVectorEnv
from torch import nn

import gala
from batched_environments import make_spec
from ended_run import Run, make_plan
from gala import names
from gala.formats.notices import Kind, read_notices
from gala_worker.environments import hash_order
from gala_worker.evaluation.evaluators import Player
from gala_worker.finalize import finalize
from set_order import Orders


@pytest.fixture(autouse=True)
def environment_classes(mine, monkeypatch):
    monkeypatch.delenv(hash_order.VARIABLE, raising=False)
    vars(mine).update(globals() | {"__name__": "mine"})


class Gauge(gymnasium.Env):
    """Shows a level of 1 to 4 for five steps, and pays the action, so that a return identifies the actions."""

    observation_space = spaces.Box(0, 4, (1,))
    action_space = spaces.Box(-100, 100, (1,))

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.clock = 0
        return self.observe(), {}

    def observe(self):
        return np.array([self.np_random.integers(1, 5)], np.float32)

    def step(self, action):
        self.clock += 1
        return self.observe(), float(action[0]), self.clock == 5, False, {}


def make_scene(creators):
    return SyncVectorEnv(list(creators), autoreset_mode=AutoresetMode.SAME_STEP)


def gauges(num_envs):
    return make_scene([Gauge] * num_envs)


class Scaled(nn.Module):
    SCALINGS: ClassVar = {
        "fixed": lambda x: x / 4,
        "batch": lambda x: x / (x.max() + 1e-8),
        "noise": lambda x: x + torch.randn_like(x),
        "squeeze": lambda x: x.squeeze()[:, None],
    }

    def __init__(self, space, scaling):
        super().__init__()
        self.scale, self.layer = self.SCALINGS[scaling], nn.Linear(1, 8)

    def forward(self, inputs):
        return self.layer(self.scale(inputs))


def scaled(scaling, **options):
    return {"network": "mine:Scaled", "kwargs": {"scaling": scaling}, "normalizeObservations": False, **options}


def write_run(folder, environment, **fields):
    """Return a run that is ready to be finalised."""
    run = Run(folder, make_plan(environment, learners=1, **fields))
    run.export(0)
    return run


@pytest.mark.slow
@pytest.mark.parametrize(("environment", "is_recurrent"), [("gauges", False), ("gauges", True), ("Gauge", False)])
def test_a_network_that_depends_on_its_batch_is_scored_as_predict_plays(tmp_path, environment, is_recurrent):
    write_run(tmp_path, f"mine:{environment}", policy=scaled("batch", recurrent=is_recurrent))

    card = finalize(tmp_path)

    env, state, expected = Gauge(), None, 0.0
    model, (observation, _) = gala.load(tmp_path, env), env.reset()
    for _ in range(5):  # every single observation is scaled to 1, so all episodes are alike
        action, state = model.predict(observation, state)
        observation, reward, *_ = env.step(action)
        expected += reward
    returns = card["evaluation"]["greedy"]["returns"]
    assert returns == pytest.approx([expected] * len(returns), rel=1e-3)
    ((kind, message),) = read_notices(card)
    assert (kind, "spec.policy.network" in message, "axis 0" in message) == (Kind.DEPENDS_ON_BATCH, True, True)


@pytest.mark.parametrize(("scaling", "problem"), [("fixed", ""), ("noise", ""), ("squeeze", "IndexError")])
def test_other_networks_keep_their_batches_and_one_that_needs_them_is_reported(scaling, problem):
    with Player(make_spec({"id": "mine:gauges", "simulators": 8}, policy=scaled(scaling)), 8) as player:
        result = player.evaluate(mode="greedy", seed=0)
    assert len(set(result.returns)) > 1
    assert (problem in result.batch_problem, bool(result.batch_problem)) == (True, bool(problem))


class Track(Gauge):
    """Its return is its dense index. The first episode of the index `fails` raises an error."""

    failed: ClassVar = []

    def __init__(self, dense_simulator_index, fails=None):
        self.index, self.fails = dense_simulator_index, fails

    def step(self, action):
        if self.index == self.fails and not self.failed:
            self.failed.append(self.index)
            raise RuntimeError("off the track")
        return self.observe(), float(self.index), True, False, {}


def tracks(num_envs, dense_simulator_index, fails=None):
    return make_scene(partial(Track, dense_simulator_index + i, fails) for i in range(num_envs))


@pytest.mark.parametrize("name", ["Track", "tracks"])
@pytest.mark.parametrize(
    ("fields", "kwargs", "indices"),
    [
        ({"learners": 2}, {}, range(4)),
        ({"learners": 7}, {"fails": 11}, range(14)),
        ({"learners": 3, "algorithm": "IMPALA"}, {}, range(2, 6)),
    ],
)
def test_an_evaluation_plays_the_task_of_every_simulator_equally_often(monkeypatch, name, fields, kwargs, indices):
    monkeypatch.setattr(Track, "failed", [])
    with Player(make_spec({"id": f"mine:{name}", "simulators": 2, "kwargs": kwargs}, **fields), 10) as player:
        result = player.evaluate(mode="sampled", seed=0)
    assert len(result.returns) >= 10
    expected = sorted([*indices] * (len(result.returns) // len(indices)))
    assert sorted(result.without_crashes().returns) == expected
    if kwargs:  # the crash takes the place of one episode of its task
        expected[expected.index(kwargs["fails"])] = 0
    assert sorted(result.returns) == sorted(expected)
    assert len(result.failures) == len(kwargs)


class Bumpy(Gauge):
    """Pays 10, but four of five episodes of the index 1 crash."""

    def __init__(self, dense_simulator_index):
        self.index = dense_simulator_index

    def step(self, action):
        Track.failed.append(self.index)
        if self.index and Track.failed.count(self.index) % 5:
            raise RuntimeError("off the track")
        return self.observe(), 10.0, True, False, {}


def test_a_task_that_crashes_often_weighs_no_more_than_the_others(monkeypatch):
    monkeypatch.setattr(Track, "failed", [])
    with Player(make_spec({"id": "mine:Bumpy", "simulators": 2}, learners=1), 10) as player:
        result = player.evaluate(mode="greedy", seed=0)
    assert (len(result.failures), result.crashed_episodes, result.mean_return) == (20, 4, (10 + 2) / 2)


def test_evaluation_kwargs_may_choose_one_task():
    spec = make_spec({"id": "mine:Track"}, evaluation={"kwargs": {"dense_simulator_index": 7}})
    with Player(spec, 3) as player:
        assert player.evaluate(mode="greedy", seed=0).returns == (7.0,) * 3


class Curiosity(gymnasium.Wrapper):
    """Trains a predictor at every step, and pays its error."""

    def __init__(self, env):
        super().__init__(env)
        self.weight = torch.zeros(1, requires_grad=True)

    def step(self, action):
        observation, _, *rest = self.env.step(action)
        error = (self.weight - torch.ones(1)).square().sum()
        self.weight.data -= 0.25 * torch.autograd.grad(error, self.weight)[0]
        return observation, error.item(), *rest


def test_a_wrapper_may_train_its_own_network_during_an_evaluation():
    with Player(make_spec({"id": "mine:Gauge", "wrappers": [{"id": "mine:Curiosity"}]}), 1) as player:
        assert player.evaluate(mode="greedy", seed=0).returns == (sum(0.25**step for step in range(5)),)


@pytest.mark.processes
@pytest.mark.fresh_interpreters
def test_a_model_that_needs_the_learners_hash_seed_gets_a_low_score_and_the_cause(live_run, tmp_path):
    environment = {"id": "set_order:Mastered", "simulators": 4, "kwargs": {"record": str(tmp_path / "hash")}}
    spec = {"environment": environment, "learners": 1, "totalSteps": 600, "worker": {"gpus": 0}}
    spec["evaluation"] = {"minReturn": 4}
    document = {"apiVersion": names.API_VERSION, "kind": names.KIND, "metadata": {"name": "t"}, "spec": spec}
    run = live_run(document, env={"PYTHONPATH": str(Path(inspect.getfile(Orders)).parent)})

    assert run.process.wait() == 1, run.log.read_text()
    assert (run.records(0, "train")[-1]["meanReturn"], run.card()["evaluation"]["greedy"]["meanReturn"]) == (5, 0)
    notices = dict(read_notices(run.card()))
    assert notices.keys() - {"General"} == {Kind.SCORE_DIFFERS, Kind.DEPENDS_ON_HASH_SEED}
    assert all(
        part in notices[Kind.DEPENDS_ON_HASH_SEED] for part in ("spec.environment", "set_order:Mastered", "sorted()")
    )
    assert notices[Kind.DEPENDS_ON_HASH_SEED] in run.log.read_text()


@pytest.mark.processes
def test_a_learner_that_hosts_the_results_evaluates_under_another_hash_seed(tmp_path):
    write_run(tmp_path, "set_order:Orders")
    with ThreadPoolExecutor(1) as thread:  # as `HostedResults` calls it
        card = thread.submit(finalize, tmp_path).result()
    assert card["evaluation"]["greedy"]["meanReturn"] != 5 * Orders().pay


@pytest.mark.processes
def test_a_fixed_hash_seed_is_kept_and_the_dependence_is_reported(tmp_path, monkeypatch):
    monkeypatch.setenv(hash_order.VARIABLE, "0")
    write_run(tmp_path, "set_order:Orders")
    assert [notice.kind for notice in read_notices(finalize(tmp_path))] == [Kind.DEPENDS_ON_HASH_SEED]


@pytest.mark.processes
@pytest.mark.parametrize("kwargs", [{"is_sorted": True}, {"is_sorted": True, "is_noisy": True}, {"unknown": 1}])
def test_the_hash_seed_is_not_blamed_for_an_environment_that_is_stable_noisy_or_broken(monkeypatch, kwargs):
    monkeypatch.setattr(hash_order, "HASH_SEEDS", (1, 2))
    assert hash_order.check_hash_order(make_spec({"id": "set_order:Orders", "kwargs": kwargs})) == []
