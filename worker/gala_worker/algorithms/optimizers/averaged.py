"""Adam on a group of parameters that hold the moving average of its iterates (Polyak averaging).

The iterate is parameters + lead. The lead is the optimiser's own state, so gossip moves the iterate with the average.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import SupportsFloat

import torch
from torch import Tensor

from gala_worker.algorithms.optimizers.adam import Adam
from gala_worker.model.flat import merge_views
from gala_worker.system.hardware.backend import Backend, Number

LEAD = "optimizer.lead"
EPSILON = 1e-8


class AveragedAdam:
    """Optimises `parameters`, which approach the iterate by the share `rate` in each step."""

    def __init__(self, parameters: Iterable[Tensor], backend: Backend, *, rate: float) -> None:
        self._parameters, self._rate = list(parameters), rate
        values = merge_views(self._parameters)
        self._lead = values[0].new_zeros(sum(map(len, values)))
        leads = torch.split(self._lead, [*map(len, values)])
        self._spans = [(each, lead, torch.empty_like(each)) for each, lead in zip(values, leads, strict=True)]
        """The average, the lead and room for a copy, for each stretch of parameters in memory."""
        parts = torch.split(self._lead, [each.numel() for each in self._parameters])
        self._views = {id(each): (each.detach(), part) for each, part in zip(self._parameters, parts, strict=True)}
        """Each parameter's average and lead."""
        self._adam = backend.build(Adam, self._lead, epsilon=EPSILON)
        self.state = {**self._adam.state, LEAD: self._lead}

    def step(
        self, compute_loss: Callable[[], Tensor], learning_rate: Number, max_gradient_norm: Number
    ) -> tuple[Tensor, SupportsFloat]:
        """Take a step on the loss at the iterate. Return that loss and its gradient's norm; see `Adam.step`."""
        for values, lead, saved in self._spans:
            saved.copy_(values)
            values.add_(lead)
        try:
            loss = compute_loss()
            gradient = torch.cat([each.flatten() for each in torch.autograd.grad(loss, self._parameters)])
        finally:
            for values, _, saved in self._spans:
                values.copy_(saved)
        norm = self._adam.step(gradient, learning_rate=learning_rate, max_gradient_norm=max_gradient_norm)
        for values, lead, _ in self._spans:
            values.add_(lead, alpha=self._rate)
        self._lead.mul_(1 - self._rate)
        return loss.detach(), norm

    def scale(self, parameters: Iterable[Tensor], factor: Number) -> None:
        """Multiply some of the parameters, in the average and in the iterate."""
        torch._foreach_mul_([view for each in parameters for view in self._views[id(each)]], factor)
