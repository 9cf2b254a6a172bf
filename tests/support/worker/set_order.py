"""Environments that follow the hash seed of their process. This module does not import torch."""

import os
from pathlib import Path

import gymnasium
import numpy as np
from gymnasium import spaces

ITEMS = {"bolts", "nuts", "washers", "screws", "rivets", "pins"}


class Orders(gymnasium.Env):
    """Shows the place of an item in a set. Each of five steps pays a number that identifies the hash seed."""

    observation_space = spaces.Box(0, 1, (len(ITEMS),))
    action_space = spaces.Discrete(2)

    def __init__(self, is_sorted=False, is_noisy=False):
        self.columns = sorted(ITEMS) if is_sorted else list(ITEMS)
        self.pay = 0 if is_sorted else hash("pay") % 2**21
        self.noise = np.random.default_rng().random() if is_noisy else 0.0

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.clock = 0
        return self.observe(), {}

    def observe(self):
        return np.array([column == sorted(ITEMS)[self.clock] for column in self.columns], np.float32)

    def step(self, action):
        self.clock += 1
        return self.observe(), self.pay + self.noise, self.clock == 5, False, {}


class Mastered(Orders):
    """Pays 1 under the hash seed of the learner, and 0 under any other, as a model that has learned the order would."""

    def __init__(self, record):
        super().__init__()
        if "GALA_RANK" in os.environ:
            Path(record).write_text(str(hash("pay")))
        self.pay = float(Path(record).exists() and Path(record).read_text() == str(hash("pay")))
