"""GALA-SAC's two Q networks, with everything else that a ring must average along with them."""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from typing import Final

import torch
from torch import Tensor, nn
from torch.nn import functional

NORM_EPSILON: Final = 1e-8
INITIAL_TEMPERATURE: Final = 0.03
OUTPUT_GAIN: Final = 0.1
"""Small first values keep the first targets from drowning the rewards."""


class Critics(nn.Module):
    """Two MLPs from features and an action to a value. Each layer of both is one batched product.

    The hidden layers are normalised (ReLU, then RMSNorm). That bounds the values of actions that the buffer lacks,
    which lets a critic learn from recorded steps and at a high rate (Ball et al. 2023, arXiv 2302.02948).
    """

    reward_scale: Tensor
    """[], the divisor of the rewards that the values are in; 0 until a reward is not 0."""

    def __init__(self, num_inputs: int, hidden_sizes: Sequence[int]) -> None:
        super().__init__()
        self._names = []
        for index, (inputs, outputs) in enumerate(itertools.pairwise([num_inputs, *hidden_sizes, 1])):
            bound = (OUTPUT_GAIN if index == len(hidden_sizes) else 1.0) / math.sqrt(inputs)
            for name, rows, gain in ((f"weight{index}", inputs, math.sqrt(3)), (f"bias{index}", 1, 1.0)):
                values = torch.empty(2, rows, outputs).uniform_(-gain * bound, gain * bound)
                self.register_parameter(name, nn.Parameter(values))
                self.register_buffer(f"target_{name}", values.clone())
                self._names.append(name)
        self.log_temperature = nn.Parameter(torch.tensor(math.log(INITIAL_TEMPERATURE)))
        self.register_buffer("reward_scale", torch.zeros(()))

    @property
    def online(self) -> list[Tensor]:
        """Each layer's weight [2, I, O] and bias [2, 1, O]."""
        return [getattr(self, name) for name in self._names]

    @property
    def target(self) -> list[Tensor]:
        """The moving averages of `online`."""
        return [getattr(self, f"target_{name}") for name in self._names]

    def forward(self, features: Tensor, actions: Tensor, tensors: Sequence[Tensor]) -> Tensor:
        """Return both values [2, N] of features [N, F] and actions [N, D]. `tensors` are like `online`."""
        hidden = torch.cat((features, actions), 1).expand(2, -1, -1)
        for weight, bias in zip(tensors[:-2:2], tensors[1::2], strict=False):
            hidden = functional.rms_norm(torch.baddbmm(bias, hidden, weight).relu(), weight.shape[2:], eps=NORM_EPSILON)
        return torch.baddbmm(tensors[-1], hidden, tensors[-2]).squeeze(-1)
