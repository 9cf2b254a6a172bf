"""A network and an environment that give notices."""

import logging
import os

import torch
from gymnasium.envs.classic_control import CartPoleEnv

from gala_worker.system.notices import notify

_IMPORTER = os.getpid()


class Doomed(torch.nn.Linear):
    """Fails while the policy is built or, if it `trains`, in the first update."""

    def __init__(self, space, trains):
        super().__init__(4, 8)
        self.trains = trains

    def forward(self, observations):
        if not self.trains or (torch.is_grad_enabled() and len(observations) > 16):
            notify("this explains the error")
            raise KeyError("order")
        return super().forward(observations)


class Quiet(CartPoleEnv):
    """Gives a notice that no handler of `logging` sees, and only in a process of its own."""

    def __init__(self):
        super().__init__()
        if os.getpid() != _IMPORTER:
            logging.getLogger(__name__).disabled = True
            notify("from a simulator", source=__name__)
