"""A network for CartPole that gives a notice just before it raises."""

import torch

from gala_worker.system.notices import notify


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
