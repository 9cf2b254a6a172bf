"""A custom trainer for supervised learning: classify the points of two spirals, of which each learner sees one part.

Run it with `gala run examples/spirals.yaml`. See docs/reference/trainers.md.
"""

import math

import torch
from torch import nn

TURNS = 1.0


def sample_points(positions):
    """Return points [N, 2] and their labels [N] at `positions` [N], from 0 (the centre) to 1 (the outer end)."""
    spiral = torch.randint(2, positions.shape)
    angle = 2 * math.pi * TURNS * positions + math.pi * spiral
    radius = 0.1 + 0.9 * positions
    clean = torch.stack([radius * angle.cos(), radius * angle.sin()], dim=1)
    return clean + 0.02 * torch.randn_like(clean), spiral


class Spirals:
    """The trainer. Each learner creates one."""

    def __init__(self, task, parts=3, batch=64):
        self.device, self.part, self.parts, self.batch = task.device, task.rank % parts, parts, batch
        self.model = nn.Sequential(
            nn.Linear(2, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 2)
        ).to(task.device)
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=2e-3)

    def update(self, progress):
        """Take one gradient step on a batch from this learner's part of the spirals."""
        positions = (self.part + torch.rand(self.batch)) / self.parts
        inputs, labels = (tensor.to(self.device) for tensor in sample_points(positions))
        for group in self.optimizer.param_groups:
            group["lr"] = 2e-3 * (1 - progress)
        loss = nn.functional.cross_entropy(self.model(inputs), labels)
        self.optimizer.zero_grad()
        loss.backward()
        self.optimizer.step()
        return {"steps": self.batch, "loss": loss}

    def evaluate(self):
        """Return the accuracy in percent over the full length of both spirals."""
        inputs, labels = (tensor.to(self.device) for tensor in sample_points(torch.linspace(0, 1, 2000)))
        return 100 * (self.model(inputs).argmax(1) == labels).float().mean()

    def state_dict(self):
        """Return the state that a checkpoint stores in addition to the model."""
        return self.optimizer.state_dict()

    def load_state_dict(self, state):
        """Restore the result of `state_dict`."""
        self.optimizer.load_state_dict(state)
