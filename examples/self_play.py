"""Self-play: a turn-based game of two players as a Gymnasium environment, whose other side is an earlier model.

Callbacks do not run in evaluations, so these play against random moves, and their scores are comparable over time.
"""

import gymnasium
from pettingzoo.classic.tictactoe import tictactoe


class TicTacToe(gymnasium.Env):
    """One side of the game, chosen anew for each episode, like the opponent. Any AECEnv of two players fits here."""

    def __init__(self):
        self.game = tictactoe.raw_env()
        player = self.game.possible_agents[0]
        self.observation_space, self.action_space = self.game.observation_space(player), self.game.action_space(player)
        self.opponents = [None]  # None moves at random

    def set_opponents(self, models):
        self.opponents = [None, *models]

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.game.reset(seed=seed)
        self.side = self.game.possible_agents[self.np_random.integers(2)]
        self.opponent = self.opponents[self.np_random.integers(len(self.opponents))]
        self._let_opponent_move()
        return self.game.observe(self.side), {}

    def step(self, action):
        self.game.step(action)
        reward = self.game.rewards[self.side] + self._let_opponent_move()
        ended = self.game.terminations[self.side], self.game.truncations[self.side]
        return self.game.observe(self.side), reward, *ended, {"is_success": reward > 0}

    def _let_opponent_move(self):
        """Play until it is the learner's turn or the game is over, and return the learner's reward meanwhile."""
        game, reward = self.game, 0.0
        while game.agent_selection != self.side and not (game.terminations[self.side] or game.truncations[self.side]):
            observation = game.observe(game.agent_selection)
            if self.opponent is None:
                action = self.np_random.choice(observation["action_mask"].nonzero()[0])
            else:
                action, _ = self.opponent.predict(observation, deterministic=False)
            game.step(action)
            reward += game.rewards[self.side]
        return reward


class League:
    """A callback that keeps copies of the learner's latest models as opponents. A restarted learner starts anew."""

    def __init__(self, every_updates=5, size=8):
        self.every_updates, self.size, self.models = every_updates, size, []

    def on_update(self, learner):
        if learner.updates % self.every_updates == 0:
            self.models = [*self.models, learner.snapshot()][-self.size :]
            learner.call("set_opponents", self.models, repeat_on_restart="opponents")
            learner.log("opponents", len(self.models))
