"""The simulators' indices and seeds, and the random numbers that they draw at their start."""

from __future__ import annotations

import random
from contextlib import ExitStack, closing
from typing import Any

import numpy as np
import pytest
import torch
from gymnasium.vector import SyncVectorEnv

from batched_environments import describe, make_spec
from gala import names
from gala.errors import SimulatorError
from gala.plan import SEEDS_PER_LEARNER, plan, training_seed
from gala.spec import GalaRun, Metadata, RunSpec
from gala_worker.environments import make_simulators
from gala_worker.evaluation.evaluators import Player
from gala_worker.players import evaluation_seed
from gala_worker.training.agent import Agent
from toy_environments import Count


def make_plan(spec: RunSpec) -> Any:
    return plan(GalaRun(api_version=names.API_VERSION, kind=names.KIND, metadata=Metadata(name="t"), spec=spec))


class Indexed(Count):
    def __init__(self, simulator_index, simulator_seed, dense_simulator_index=None):
        super().__init__()
        self.dense_index = dense_simulator_index
        self.index, self.first_seed = simulator_index, simulator_seed


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["sync", "async"])
def test_no_two_simulators_of_a_run_share_an_index_and_the_dense_one_has_no_gaps(mine, monkeypatch, mode) -> None:
    mine.Env = Indexed
    run = make_plan(make_spec({"id": "mine:Env", "simulators": 2, "kwargs": {"vectorization_mode": mode}}, learners=2))
    indices, dense = [], []
    for rank in (None, 0, 1):
        if rank is not None:
            monkeypatch.setenv(names.ENV_RANK, str(rank))
            with closing(Agent(run, run.learner(rank), device=torch.device("cpu"), threads=1)) as agent:
                indices += agent.simulators.get_attr("index")
                dense += agent.simulators.get_attr("dense_index")
                assert agent.simulators.get_attr("first_seed") == (run.learner(rank).seed, run.learner(rank).seed + 1)
        with Player(run.spec, 1) as player:
            indices += player.simulators.get_attr("index")
            assert player.simulators.get_attr("dense_index") == (0,)
    assert indices == [0, 10, 11, 12, 22, 23, 24]
    assert dense == [0, 1, 2, 3]


def test_only_a_parameter_of_that_name_gets_the_index_and_kwargs_override_it(mine) -> None:
    mine.Env, mine.open = Indexed, lambda **options: Count(**options)
    mine.batch = lambda num_envs, simulator_index: SyncVectorEnv([lambda: Indexed(simulator_index, 0)] * num_envs)
    make_simulators(describe("mine:open"), 1).close()
    for environment, expected in ((describe("mine:Env", simulator_index=3), 3), (describe("mine:batch"), 50)):
        with closing(make_simulators(environment, 2, first_index=50)) as simulators:
            assert simulators.get_attr("index") == (expected, expected)


@pytest.mark.parametrize("simulators", [1, 4096, 4097, names.MAX_SIMULATORS])
def test_seeds_of_learners_and_evaluations_are_disjoint_at_every_size(simulators) -> None:
    run = make_plan(make_spec({"id": "CartPole-v1", "simulators": simulators}, learners=2, seed=names.MAX_SEED))
    spans = [(evaluation_seed(run), evaluation_seed(run) + 1000)]
    for learner in run.learners:
        starts = [training_seed(learner, simulators, offset) for offset in range(0, 70_000, 7)]
        spans.append((min(starts), max(starts) + simulators))
    edges = [edge for span in sorted(spans) for edge in span]
    assert edges == sorted(edges)
    assert edges[-1] <= 2**31


def test_runs_of_up_to_4096_simulators_keep_their_seeds() -> None:
    learner = make_plan(make_spec({"id": "CartPole-v1", "simulators": 4096}, learners=2)).learner(1)
    assert learner.seed == 1025 * SEEDS_PER_LEARNER == 8_396_800
    assert [training_seed(learner, 16, offset) - learner.seed for offset in (0, 4080, 4081)] == [0, 4080, 0]


@pytest.mark.parametrize("draw", [lambda: random.randrange(2**30), lambda: np.random.randint(2**30)])
@pytest.mark.parametrize("binds_in", ["constructor", "reset"])
def test_runs_side_by_side_get_different_random_ports_and_one_alone_repeats(mine, caplog, draw, binds_in) -> None:
    taken = {}

    class Server(Count):
        def __init__(self):
            super().__init__()
            self.port = draw()
            if binds_in == "constructor":
                self.bind()

        def bind(self):
            if taken.setdefault(self.port, self) is not self:
                raise OSError(f"port {self.port} is in use")

        def reset(self, **options):
            self.bind()
            return super().reset(**options)

        def close(self):
            if taken.get(self.port) is self:
                del taken[self.port]

    def start(stack):
        simulators = stack.enter_context(closing(make_simulators(describe("mine:Env"), 2, seed=1)))
        simulators.reset(1)
        return simulators.get_attr("port"), draw()

    mine.Env = Server
    with ExitStack() as stack:
        first = start(stack)
        assert not caplog.text
        second = start(stack)
    assert len({*first[0], *second[0]}) == 4
    assert first[1] == second[1], "the episodes still follow the seed"
    assert "derive it from a parameter simulator_index. The error was: OSError: port" in caplog.text
    with ExitStack() as stack:
        assert start(stack) == first


@pytest.mark.parametrize(("draws", "attempts"), [(False, 1), (True, 3)])
def test_a_constructor_is_retried_only_if_it_drew_and_its_first_error_is_reported(mine, draws, attempts) -> None:
    calls = []

    def create():
        calls.append(draws and random.random())
        raise OSError(f"attempt {len(calls)}")

    mine.Env = create
    with pytest.raises(SimulatorError, match="OSError: attempt 1"):
        make_simulators(describe("mine:Env"), 1, seed=1)
    assert len(calls) == attempts
