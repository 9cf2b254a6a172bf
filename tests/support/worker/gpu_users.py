"""Simulators and networks of a user with a GPU."""

import gymnasium
import numpy as np
import torch
from torch import nn

from gala_worker.gpu_check.lamp import Lamp, Lamps

seen = []
"""What the simulators have noted at each step."""


def read_arithmetic():
    """Return the process-wide settings that change a result. The last is whether denormal numbers exist."""
    cudnn = torch.backends.cudnn
    tiny = np.float32(1e-30) * np.float32(1e-10)
    return torch.backends.cuda.matmul.allow_tf32, cudnn.allow_tf32, cudnn.benchmark, cudnn.deterministic, bool(tiny)


class NotingLamps(Lamps):
    def step(self, actions):
        seen.append(read_arithmetic())
        return super().step(actions)


class Denormals(gymnasium.Wrapper):
    """Pays 1 at each step at which denormal numbers exist."""

    def __init__(self):
        super().__init__(Lamp())

    def step(self, action):
        observation, _, *rest = super().step(action)
        return observation, float(read_arithmetic()[-1]), *rest


class LeftOnCpu(nn.Module):
    """Has a constant that is neither a parameter nor a buffer. Plain torch fails with it on a GPU."""

    def __init__(self, space):
        super().__init__()
        self.scale, self.layer = torch.ones(space.shape), nn.Linear(space.shape[0], 8)

    def forward(self, observations):
        return self.layer(observations * self.scale)


class MovedByHand(LeftOnCpu):
    """Works in plain torch once it has been moved to the GPU."""

    def __init__(self, space):
        super().__init__(space)
        self.scale = self.scale.to("cuda")
