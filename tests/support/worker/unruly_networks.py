"""Custom networks that keep state or draw random numbers in ways that a learner must support or report."""

import numpy as np
import torch
from gymnasium import spaces
from torch import nn

from network_cases import Bit

AT_IMPORT = torch.tensor(np.random.default_rng().normal(size=(1, 32)), dtype=torch.float32)
"""Differs between processes, whatever is seeded while the network is built."""


class Offset(Bit):
    """The bit is shown as 50 or 52, which saturates a network that does not centre it."""

    observation_space = spaces.Box(0, 60, (1,))

    def draw(self):
        return 50 + 2 * super().draw()


class Assigned(nn.Module):
    def __init__(self, space):
        super().__init__()
        self.register_buffer("centre", torch.zeros(1))
        self.layer = nn.Linear(1, 32)

    def forward(self, inputs):
        if self.training:
            self.centre.data = self.centre.lerp(inputs.mean(0), 0.02)
        return self.layer(inputs - self.centre).tanh()


class Unregistered(Assigned):
    def __init__(self, space):
        super().__init__(space)
        del self.centre
        self.centre = torch.zeros(1)


class Global(nn.Module):
    def __init__(self, space):
        super().__init__()

    def forward(self, inputs):
        return (inputs @ AT_IMPORT).tanh()


class BatchCentred(nn.Module):
    def __init__(self, space):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(1, 32), nn.BatchNorm1d(32, track_running_stats=False), nn.Tanh())

    def forward(self, inputs):
        return self.layers(inputs)


def dropout(space, frozen=False):
    backbone = nn.Sequential(nn.Linear(1, 32), nn.ReLU(), nn.Dropout(0.3), nn.Linear(32, 32))
    return nn.Sequential(backbone.requires_grad_(False) if frozen else backbone, nn.LayerNorm(32))


class RandomFeatures(nn.Module):
    """A frozen projection without a seed, drawn in the constructor or at import."""

    def __init__(self, space, at_import=False):
        super().__init__()
        drawn = torch.tensor(np.random.default_rng().normal(size=(1, 32)), dtype=torch.float32)
        self.projection = nn.Parameter(AT_IMPORT.clone() if at_import else drawn, requires_grad=False)
        RandomFeatures.latest = self

    def forward(self, inputs):
        return (inputs @ self.projection).tanh()


class SaveAtEnd:
    """A callback that stores the projection which its learner ends with. The actors of a hub write no model."""

    def on_end(self, learner):
        torch.save(RandomFeatures.latest.projection.detach().clone(), learner.directory / "projection.pt")
