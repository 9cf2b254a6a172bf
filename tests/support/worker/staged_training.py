"""A network with a frozen layer, and a game that unfreezes it from outside after some steps."""

from torch import nn

from network_cases import Bit

BUILT = []


def network(space):
    BUILT.append(nn.Sequential(nn.Linear(1, 32).requires_grad_(False), nn.Tanh()))
    return BUILT[-1]


class Staged(Bit):
    steps = 0

    def step(self, action):
        self.steps += 1
        if self.steps == 40:
            for parameter in BUILT[-1].parameters():
                parameter.requires_grad = True
        return super().step(action)
