"""PettingZoo's parallel environments, with one policy for all agents."""

from __future__ import annotations

from contextlib import closing
from typing import Any

import gymnasium
import numpy as np
import pytest
import torch
from pettingzoo import AECEnv
from pettingzoo.utils import BaseParallelWrapper, parallel_to_aec

from batched_environments import describe, make_collector, make_spec, train_and_score
from gala.errors import SimulatorError
from gala.spec import Policy
from gala_worker.environments import Episode, make_simulators
from gala_worker.environments.check import check_environment
from gala_worker.environments.rendering import make_rendered_simulator
from gala_worker.evaluation.evaluators import Player
from gala_worker.inference.snapshots import take_snapshot
from gala_worker.model import make_policy
from gala_worker.model.flat import FlatState
from game_environments import Echo, Unequal

pytestmark = pytest.mark.usefixtures("one_compute_thread", "registered_environments")

ECHO, RELAY = "game_environments:Echo", "game_environments:Relay"


class SuperSuitVector(gymnasium.vector.VectorEnv):
    """A game in the form of SuperSuit's vector environments: one agent's spaces, a list of infos, same-step resets."""

    __module__ = "supersuit.vector.markov_vector_wrapper"

    def __init__(self) -> None:
        self.par_env, self.num_envs = Echo(), 2
        self.observation_space, self.action_space = self.par_env.observation_space("a"), self.par_env.action_space("a")

    def reset(self, seed=None, options=None):
        return np.stack(list(self.par_env.reset(seed)[0].values())), [{}, {}]

    def step(self, actions):
        results = self.par_env.step(dict(zip("ab", actions, strict=True)))
        shown, rewards, over, cut = (np.stack(list(each.values())) for each in results[:4])
        infos = [{"terminal_observation": row} if over.all() else {} for row in shown]
        return self.reset()[0] if over.all() else shown, rewards, over.astype(np.uint8), cut.astype(np.uint8), infos


@pytest.mark.slow
@pytest.mark.parametrize(
    "creator", [Echo, lambda: parallel_to_aec(Echo()), lambda: SuperSuitVector(), lambda num_envs: SuperSuitVector()]
)
def test_a_shared_policy_scores_the_best_return_of_one_player(mine, creator) -> None:
    mine.Game = creator
    assert train_and_score(make_spec({"id": "mine:Game", "simulators": 4}), updates=10) == 10


@pytest.mark.parametrize("mode", ["sync", "async"])
def test_agents_leave_and_join(mode) -> None:
    environment = describe(RELAY, {"infoKeys": ["time"], "infoSums": ["time"]}, vectorization_mode=mode)
    with closing(make_simulators(environment, 2)) as simulators:
        simulators.reset(0)
        assert simulators.num_simulators == 8
        rows = []
        for _ in range(6):
            step = simulators.step(np.zeros((8, 2), np.float32))
            flags = np.stack([step.valid, step.terminated, step.truncated, step.starts], 1)[4:]
            rows.append(["".join(letter for letter, flag in zip("vtcs", row, strict=True) if flag) for row in flags])
            assert step.rewards.tolist() == step.valid.tolist()
            assert (step.observations[step.truncated] == 4).all()
        assert rows == [
            ["vt", "v", "t", "t"],
            ["t", "v", "s", "t"],
            ["t", "v", "v", "t"],
            ["t", "vc", "vc", "t"],
            ["s", "s", "t", "t"],
            ["vt", "v", "t", "t"],
        ]
        first, second = simulators.pop_episodes()
    assert first == second
    assert (first.return_, first.steps) == (pytest.approx((1 + 4 + 2) / 3), 4)
    assert first.info == pytest.approx({"time": (1 + 4 + 4) / 3, "time/sum": (1 + 10 + 7) / 3})


def test_a_step_is_one_agents_action_and_idle_rows_are_not_observed() -> None:
    with closing(make_simulators(describe(RELAY), 1)) as simulators:
        policy = make_policy(simulators.observation_space, simulators.action_space, Policy(), seed=1)
        assert make_collector(simulators, policy, 4).collect().num_steps == 7
    assert float(policy.normalisation.mean) == pytest.approx(np.mean([1, 2, 3, 4, 2, 3, 4]))


def test_a_time_limit_from_the_kwargs_truncates_the_agents_that_are_left() -> None:
    with closing(make_simulators(describe(RELAY, {"infoKeys": ["time"]}, max_episode_steps=3), 1)) as simulators:
        simulators.reset(0)
        steps = [simulators.step(np.zeros((4, 2), np.float32)) for _ in range(4)]
        assert steps[2].truncated.tolist() == [False, True, True, False]
        assert not steps[3].valid.any()
        assert simulators.pop_episodes() == [Episode(pytest.approx(5 / 3), 3, None, {"time": pytest.approx(7 / 3)})]


@pytest.mark.parametrize("masks", ["info", "observation"])
def test_masks_hold_in_training_and_evaluation_while_an_agent_has_left(masks) -> None:
    spec = make_spec({"id": ECHO, "kwargs": {"masks": masks}})
    with closing(make_simulators(spec.environment, 2)) as simulators:
        policy = make_policy(simulators.observation_space, simulators.action_space, Policy(), seed=1)
        collector = make_collector(simulators, policy, 21)
        collector.collect()
        assert collector.stepper.simulators.pop_episodes() == [Episode((4 + 10) / 2, 10)] * 4
    with Player(spec, 3) as player:
        result = player.evaluate(mode="sampled", seed=1)
    assert (result.returns, result.episode_steps) == ((7, 7, 7), (10, 10, 10))


def test_attributes_are_set_in_the_game_behind_its_wrappers(mine) -> None:
    mine.wrap = BaseParallelWrapper
    with closing(make_simulators(describe(ECHO, {"wrappers": [{"id": "mine:wrap"}]}), 2)) as simulators:
        simulators.set_attr("length", [1, 2])
        simulators.reset(0)
        assert simulators.step(np.zeros(4, np.int64)).terminated.tolist() == [True, True, False, False]


def test_a_game_is_recorded() -> None:
    simulator = source = make_rendered_simulator(describe(ECHO))
    with closing(simulator):
        simulator.reset(0)
        simulator.step(np.zeros(2, np.int64))
        assert source.frame().tolist() == np.ones((4, 6, 3)).tolist()


def vary(**members: Any) -> type:
    return type("Game", (Echo,), members)


@pytest.mark.parametrize(
    ("creator", "expected"),
    [
        (Unequal, r"a has the action space Discrete\(2\) and b has Discrete\(3\); .*supersuit:pad_action_space_v0"),
        (AECEnv, r"turn-based game \(AECEnv\), which is not supported; .*gala init self-play"),
        (vary(possible_agents=[]), "has no possible_agents"),
        (vary(step=lambda self, actions: ({}, {}, {}, {})), r"step\(\) must return `observations, rewards, term"),
        (vary(show=lambda self, names: ({}, {})), "no observation for 'a'"),
        (vary(show=lambda self, names: ({"a": [0, 0]}, {})), r"observation of shape \[2\], .* has shape \[1\]"),
        (lambda: gymnasium.make_vec("CartPole-v1", 2), "returns a vector environment but has no parameter num_envs"),
    ],
)
def test_a_game_that_cannot_be_trained_is_refused_with_a_remedy(mine, creator, expected) -> None:
    mine.Game = creator
    with pytest.raises(SimulatorError, match=expected):
        check_environment(describe("mine:Game"))


def test_a_snapshot_plays_like_the_policy_and_no_longer_follows_it() -> None:
    spec = make_spec({"id": ECHO})
    with closing(make_simulators(spec.environment, 1)) as simulators:
        policy = make_policy(simulators.observation_space, simulators.action_space, spec.policy, seed=7)
        flat, models = FlatState(policy, policy.gossiped_buffers()), []
        for action in (1, 0):
            policy.policy_head.bias.data.copy_(10 * torch.eye(2)[action])
            models.append(take_snapshot(spec, simulators, flat))
    assert [model.predict([0.0])[0] for model in models] == [1, 0]


def play_perfectly(**kwargs: Any) -> tuple[list[Episode], list[str]]:
    """Play ten moves of `Respawning`, and return its episodes and the flags of the first agent at each move."""
    with closing(make_simulators(describe("game_environments:Respawning", **kwargs), 1)) as simulators:
        observations, flags = simulators.reset(0), []
        for _ in range(10):
            masks = simulators.action_masks
            step = simulators.step(observations[:, 0].astype(np.int64) if masks is None else masks.argmax(1))
            observations = step.observations
            flags.append("v" * int(step.valid[0]) + "t" * int(step.terminated[0]) + "s" * int(step.starts[0]))
        return simulators.pop_episodes(), flags


@pytest.mark.parametrize("masks", ["", "info", "observation"])
def test_an_agent_that_respawns_at_once_plays_every_move(masks, caplog) -> None:
    episodes, flags = play_perfectly(deaths={"a": [2, 4, 5, 8], "b": [1, 3, 8]}, masks=masks)
    assert episodes == [Episode(10, 10)]
    assert flags == ["v", "vts", "v", "vts", "vts", "v", "v", "vts", "v", "vt"]
    assert not caplog.text


@pytest.mark.slow
def test_agents_that_respawn_at_once_are_trained_and_scored() -> None:
    deaths = {"a": [2, 4, 6, 8], "b": [1, 3, 5, 7, 9]}
    spec = make_spec({"id": "game_environments:Respawning", "simulators": 4, "kwargs": {"deaths": deaths}})
    assert train_and_score(spec, updates=10) == 10


def test_a_dead_agent_that_stays_in_the_game_is_idle_and_the_last_death_ends_it(caplog) -> None:
    episodes, flags = play_perfectly(deaths={"a": [2]}, stay_dead=True)
    assert episodes == [Episode((2 + 10) / 2, 10)]
    assert flags == ["v", "vts"] + ["t"] * 8
    assert caplog.text.count("empty `agents`") == 1
