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


class Attending(nn.Module):
    """Has dropout in all its forms, a frozen GRU behind a trained layer, and a count of its calls in training mode."""

    class Functional(nn.Module):
        def forward(self, inputs):
            return nn.functional.dropout(inputs, 0.5, self.training)

    def __init__(self, space):
        super().__init__()
        block = nn.TransformerEncoderLayer(8, 2, 16, 0.5, batch_first=True)
        self.layers = nn.Sequential(nn.Linear(1, 16), self.Functional(), nn.Unflatten(1, (2, 8)), block)
        self.frozen = nn.ModuleList([nn.GRU(8, 8, 2, batch_first=True, dropout=0.5), nn.BatchNorm1d(2)])
        self.frozen.requires_grad_(False)
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, inputs):
        self.calls.add_(self.training)
        return self.frozen[1](self.frozen[0](self.layers(inputs))[0]).flatten(1)


class Shaken(nn.Linear):
    def __init__(self, space):
        super().__init__(1, 32)

    def forward(self, inputs):
        return super().forward(inputs + torch.randn_like(inputs))


class RandomFeatures(nn.Module):
    """A frozen projection without a seed, drawn in the constructor or at import."""

    def __init__(self, space, at_import=False):
        super().__init__()
        drawn = torch.tensor(np.random.default_rng().normal(size=(1, 32)), dtype=torch.float32)
        self.projection = nn.Parameter(AT_IMPORT.clone() if at_import else drawn, requires_grad=False)
        RandomFeatures.latest = self

    def forward(self, inputs):
        return (inputs @ self.projection).tanh()


class Shuffled(nn.Linear):
    """Has integers that differ between processes."""

    def __init__(self, space):
        super().__init__(1, 32)
        self.register_buffer("order", AT_IMPORT.flatten().argsort())

    def forward(self, inputs):
        return super().forward(inputs)[:, self.order]


class SaveAtEnd:
    """A callback that stores the projection which its learner ends with. The actors of a hub write no model."""

    def on_end(self, learner):
        torch.save(RandomFeatures.latest.projection.detach().clone(), learner.directory / "projection.pt")
