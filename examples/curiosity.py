"""Curiosity to copy and change: random network distillation (Burda et al. 2018, arXiv 1810.12894) in a sparse maze.

Run it with `gala run examples/curiosity.yaml`. See docs/reference/callbacks.md.
"""

import gymnasium as gym
import torch
from torch import nn

MAZE = (
    "S...#.....",
    "###.#.###.",
    "....#.#...",
    ".####.#.##",
    "......#...",
    "#########.",
    "G.........",
)
MOVES = ((-1, 0), (0, 1), (1, 0), (0, -1))


class Maze(gym.Env):
    """Walk from S to G, which takes 42 moves and pays 1. Random moves almost never get there within 100."""

    observation_space = gym.spaces.Discrete(len(MAZE) * len(MAZE[0]))  # the cell, which the policy sees one-hot
    action_space = gym.spaces.Discrete(len(MOVES))

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.row = self.column = self.moves = 0
        return 0, {}

    def step(self, action):
        row, column = self.row + MOVES[action][0], self.column + MOVES[action][1]
        if 0 <= row < len(MAZE) and 0 <= column < len(MAZE[0]) and MAZE[row][column] != "#":
            self.row, self.column = row, column
        self.moves += 1
        is_solved = MAZE[self.row][self.column] == "G"
        cell = self.row * len(MAZE[0]) + self.column
        return cell, float(is_solved), is_solved, self.moves == 100, {"is_success": is_solved}


class Distillation:
    """Adds a bonus for observations on which a predictor has not yet learned to imitate a fixed random network."""

    def __init__(self, inputs=Maze.observation_space.n, weight=1.0, learning_rate=3e-3):
        self.weight = weight
        self.target, self.predictor = (
            nn.Sequential(nn.Linear(inputs, 64), nn.ReLU(), nn.Linear(64, 32)) for _ in range(2)
        )
        self.networks = nn.ModuleList([self.target.requires_grad_(False), self.predictor])
        self.optimizer = torch.optim.Adam(self.predictor.parameters(), learning_rate)

    def training_rewards(self, learner, transitions, rewards):
        """Return the rewards to learn from. Scores and evaluations keep the environment's."""
        seen = transitions.real_next_observations
        self.networks.to(seen.device)
        errors = (self.predictor(seen) - self.target(seen)).square().sum(1)
        self.optimizer.zero_grad()
        errors.mean().backward()
        self.optimizer.step()
        learner.log("bonus", self.weight * errors.mean())
        return rewards + self.weight * errors.detach()

    def state_dict(self):
        return {"networks": self.networks.state_dict(), "optimizer": self.optimizer.state_dict()}

    def load_state_dict(self, state):
        self.networks.load_state_dict(state["networks"])
        self.optimizer.load_state_dict(state["optimizer"])
