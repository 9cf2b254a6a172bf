"""A curriculum to copy and change: a callback makes the task harder whenever the policy has mastered it.

Run it with `gala run examples/curriculum.yaml`. See docs/reference/callbacks.md.
"""

import gymnasium as gym
import numpy as np

CODE = (2, 0, 3, 1, 1, 3, 0, 2, 1, 0, 3, 2)


class Lock(gym.Env):
    """Enter the last `level` digits of a code. Only the open lock pays, and a wrong digit ends the episode.

    Chance opens the whole lock once in 17 million attempts, so without the curriculum there is nothing to learn from.
    """

    observation_space = gym.spaces.Box(0.0, 1.0, shape=(len(CODE) + 1,), dtype=np.float32)  # the position, one-hot
    action_space = gym.spaces.Discrete(4)

    def __init__(self):
        self.level = len(CODE)  # callbacks do not reach the evaluation, which therefore plays the whole lock

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.position = len(CODE) - self.level
        return self.observe(), {}

    def step(self, action):
        is_right = action == CODE[self.position]
        self.position += int(is_right)
        is_open = self.position == len(CODE)
        return self.observe(), float(is_open), is_open or not is_right, False, {"is_success": is_open}

    def observe(self):
        return np.eye(len(CODE) + 1, dtype=np.float32)[self.position]


class Curriculum:
    """Adds a digit when enough episodes succeed, and ends the run after the last one. Each learner has its own."""

    def __init__(self, success_rate=0.8, episodes=50):
        self.success_rate, self.episodes = success_rate, episodes
        self.level = 1
        self.successes = []

    def on_start(self, learner):
        learner.set_attr("level", self.level)  # also after a restart, when load_state_dict has set the level

    def on_rollout(self, learner):
        # The last level takes longer, so that the other learners have mastered it too when this one ends the run.
        episodes = self.episodes * (10 if self.level == len(CODE) else 1)
        self.successes = [*self.successes, *(episode.success for episode in learner.episodes)][-episodes:]
        if sum(self.successes) >= self.success_rate * episodes:
            if self.level == len(CODE):
                learner.finish()
            else:
                self.level, self.successes = self.level + 1, []
                learner.set_attr("level", self.level)
        learner.log("level", self.level)

    def state_dict(self):
        return {"level": self.level}

    def load_state_dict(self, state):
        self.level, self.successes = state["level"], []
