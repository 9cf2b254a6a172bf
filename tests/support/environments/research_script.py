"""An environment and a network in a module with the habits of a research script. It writes into side/PID/.

Naming the sign pays 1, ten times an episode. Import it only in a process of its own.
"""

import argparse
import atexit
import gzip
import logging
import os
import threading
from pathlib import Path

import gymnasium
import numpy as np
from gymnasium import spaces

parser = argparse.ArgumentParser()
parser.add_argument("--length", type=int, default=10)
ARGUMENTS = parser.parse_args()

SIDE = Path("side", str(os.getpid()))
SIDE.mkdir(parents=True, exist_ok=True)
logging.basicConfig(filename=SIDE / "debug.log", level=logging.DEBUG, format="%(message)s")
EPISODES = (SIDE / "episodes.csv").open("w")
COMPRESSED = gzip.open(SIDE / "episodes.gz", "wt")  # noqa: SIM115
atexit.register((SIDE / "exited").touch)
threading.Thread(target=threading.Event().wait).start()


class Signs(gymnasium.Env):
    observation_space = spaces.Box(-1, 1, (1,))
    action_space = spaces.Discrete(2)
    has_paused = False

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.clock = 0
        return self.observe(), {}

    def observe(self):
        self.is_up = int(self.np_random.integers(2))
        return np.array([2 * self.is_up - 1], np.float32)

    def step(self, action):
        reward = float(action == self.is_up)
        self.clock += 1
        if self.clock == ARGUMENTS.length:
            for file in (EPISODES, COMPRESSED):
                file.write("episode\n")
            logging.debug("episode")
            if not Signs.has_paused:
                Signs.has_paused = True
                breakpoint()
        return self.observe(), reward, self.clock == ARGUMENTS.length, False, {}


def network(space):
    from torch import nn

    class Network(nn.Linear):
        def forward(self, observations):
            return super().forward(observations).tanh()

    return Network(1, 8)
