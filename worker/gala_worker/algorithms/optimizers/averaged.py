"""Adam on a group of parameters that hold the moving average of its iterates (Polyak averaging).

The iterate is parameters + lead. The lead is the optimiser's own state, so gossip moves the iterate with the average.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import torch
from torch import Tensor

from gala_worker.algorithms.optimizers.adam import Adam

LEAD = "optimizer.lead"
EPSILON = 1e-8


class AveragedAdam:
    """Optimises `parameters`, which approach the iterate by the share `rate` in each step."""

    def __init__(self, parameters: Iterable[Tensor], *, rate: float) -> None:
        self._parameters, self._rate = list(parameters), rate
        self._values = [each.detach() for each in self._parameters]
        self._saved = [torch.empty_like(each) for each in self._values]
        sizes = [each.numel() for each in self._values]
        self._lead = self._values[0].new_zeros(sum(sizes))
        self._leads = [
            part.view_as(each) for part, each in zip(torch.split(self._lead, sizes), self._values, strict=True)
        ]
        self._adam = Adam(self._lead, epsilon=EPSILON)
        self.state = {**self._adam.state, LEAD: self._lead}
        self.finish_steps = self._adam.finish_steps

    def queue_step(self, compute_loss: Callable[[], Tensor], learning_rate: float, max_gradient_norm: float) -> Tensor:
        """Take a step on the loss at the iterate, and return that loss; see `Adam.queue_step`."""
        torch._foreach_copy_(self._saved, self._values)
        torch._foreach_add_(self._values, self._leads)
        try:
            loss = compute_loss()
            gradient = torch.cat([each.flatten() for each in torch.autograd.grad(loss, self._parameters)])
        finally:
            torch._foreach_copy_(self._values, self._saved)
        self._adam.queue_step(gradient, learning_rate=learning_rate, max_gradient_norm=max_gradient_norm)
        torch._foreach_add_(self._values, self._leads, alpha=self._rate)
        self._lead.mul_(1 - self._rate)
        return loss.detach()

    def scale(self, parameters: Iterable[Tensor], factor: float) -> None:
        """Multiply some of the parameters, in the average and in the iterate."""
        chosen = set(map(id, parameters))
        for parameter, value, lead in zip(self._parameters, self._values, self._leads, strict=True):
            if id(parameter) in chosen:
                torch._foreach_mul_([value, lead], factor)
