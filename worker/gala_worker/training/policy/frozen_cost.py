"""The notice that a custom network spends most of an update in frozen layers, which an encoder would run only once.

Nothing is attached to the user's modules. The backward pass of a layer that needs one takes at least as long as its
forward pass, so the rest of the forward pass is in layers before the first trained one.
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Final

import torch
from torch import Tensor

from gala.formats.notices import Kind
from gala_worker.model import ActorCritic
from gala_worker.model.networks import encoders
from gala_worker.system.notices import notify

MIN_PARAMETERS: Final = 250_000
MIN_SHARE: Final = 0.6
MEASUREMENTS: Final = 3


class FrozenCostCheck:
    """Times a few forward and backward passes of a policy that has many frozen parameters."""

    def __init__(self, policy: ActorCritic) -> None:
        self._policy = policy
        frozen = {name for name in policy.frozen_tensors if not name.startswith(encoders.PREFIX)}
        num_frozen = sum(each.numel() for name, each in policy.named_parameters() if name in frozen)
        self._remaining = MEASUREMENTS if num_frozen >= MIN_PARAMETERS else 0
        self._forward = self._backward = float("inf")
        """The least CPU seconds so far."""

    def measure(self, observations: Tensor) -> bool:
        """Time one pass for observations [B, ...], unless there have been enough. Return whether it has run."""
        if not self._remaining:
            return False
        self._remaining -= 1
        trained = [each for each in self._policy.parameters() if each.requires_grad]
        with suppress(Exception), torch.enable_grad():  # training reports the errors of a user's network
            start = self._read_clock()
            output = self._policy.forward(observations.clone())
            middle = self._read_clock()
            torch.autograd.grad(output.parameters.sum() + output.value.sum(), trained, allow_unused=True)
            self._backward = min(self._backward, self._read_clock() - middle)
            self._forward = min(self._forward, middle - start)
            share = (self._forward - self._backward) / (self._forward + self._backward)
            if not self._remaining and share >= MIN_SHARE:
                notify(
                    f"spec.policy.network: about {100 * share:.0f} % of its time in an update goes to frozen layers, "
                    "which compute the same features again; move them into a module of their own, and list it in "
                    f"{encoders.FIELD}",
                    Kind.FROZEN_LAYERS_RECOMPUTED,
                )
        return True

    def _read_clock(self) -> float:
        if self._policy.device.type == "cuda":
            torch.cuda.synchronize()  # it spins, so the GPU's time counts
        return time.process_time()
