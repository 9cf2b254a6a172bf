"""The manual's loop for games plays a model with a memory as it was trained."""

from pathlib import Path

import gymnasium
import numpy as np
import pettingzoo
import pytest

import gala
from network_cases import model_of, train

PAGE = Path(__file__).parents[2] / "docs/reference/environments.md"


class Pair(pettingzoo.ParallelEnv):
    """Each agent sees a side of its own once, and is paid 1 for naming it at the third move. Chance earns 0.5."""

    def __init__(self):
        self.metadata, self.possible_agents, self.render_mode = {"name": "pair"}, ["a", "b"], None
        self.rng = np.random.default_rng(0)

    def observation_space(self, agent):
        return gymnasium.spaces.Box(-1, 1, (1,), np.float32)

    def action_space(self, agent):
        return gymnasium.spaces.Discrete(2)

    def reset(self, seed=None, options=None):
        self.rng = self.rng if seed is None else np.random.default_rng(seed)
        self.moves, self.agents, self.sides = 0, ["a", "b"], {agent: self.rng.integers(2) for agent in "ab"}
        return {agent: np.float32([2 * self.sides[agent] - 1]) for agent in "ab"}, {"a": {}, "b": {}}

    def step(self, actions):
        self.moves += 1
        self.agents = [] if (is_over := self.moves == 3) else self.agents
        rewards = {agent: float(is_over and actions[agent] == self.sides[agent]) for agent in "ab"}
        blank = dict.fromkeys("ab", np.zeros(1, np.float32))
        return blank, rewards, dict.fromkeys("ab", is_over), dict.fromkeys("ab", False), {"a": {}, "b": {}}


@pytest.mark.learning
@pytest.mark.usefixtures("one_compute_thread")
def test_each_agent_remembers_its_own_side(tmp_path):
    settings = {
        "environment": {"id": f"{__name__}:Pair", "simulators": 4},
        "policy": {"memory": {"id": "gru"}},
        "hyperparameters": {"rolloutLength": 16, "epochs": 4, "minibatches": 1, "learningRate": 0.005},
    }
    game = Pair()
    variables, earned = {"game": game, "model": gala.load(model_of(train(tmp_path, "", 2500, **settings)), game)}, []
    loop = PAGE.read_text().partition('gala.load("runs/spread", game)\n')[2].partition("```")[0]
    for _ in range(30):
        exec(loop, variables)
        earned += variables["rewards"].values()
    assert earned == [1] * 60
