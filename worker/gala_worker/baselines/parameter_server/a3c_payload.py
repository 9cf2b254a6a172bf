"""The wire format of an A3C contribution: a gradient, observation moments and the loss terms.

The payload is little-endian float32, concatenated in this order: gradient [P]; moments (weight, mean [D], variance [D])
if the policy normalises observations; policy loss, value loss, entropy.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import torch
from torch import Tensor

from gala_worker.algorithms.updates.losses import A2CLoss
from gala_worker.model import PolicyNetwork
from gala_worker.model.normalisation.vectors import Moments
from gala_worker.transport.codec import as_bytes, is_finite
from gala_worker.transport.messages import Reason, Refusal

_NUM_LOSSES: Final = 3


class A3CPayload(NamedTuple):
    """A decoded contribution. The gradient and the moments are views into the payload."""

    gradient: Tensor
    """[P], not clipped."""
    moments: Moments | None
    """The moments of the observations since the last push; None if the policy does not normalise."""
    loss: A2CLoss


class PayloadLayout:
    """Encodes, decodes and validates contributions. All ranks of a run derive the same layout from the policy."""

    def __init__(self, policy: PolicyNetwork) -> None:
        normalisation = policy.normalisation
        self._num_parameters = sum(
            each.numel() for name, each in policy.named_parameters() if name not in policy.frozen_tensors
        )
        self._num_features = 0 if normalisation is None else normalisation.mean.numel()
        self._num_moments = 0 if normalisation is None else 1 + 2 * self._num_features
        self.num_bytes = 4 * (self._num_parameters + self._num_moments + _NUM_LOSSES)
        """The size of every contribution."""

    def encode(self, gradient: Tensor, moments: Moments | None, loss: A2CLoss) -> list[memoryview]:
        """Return the buffers of a contribution.

        On a CPU the first is a view of `gradient`: send it before it changes.
        """
        losses = torch.stack((loss.policy, loss.value, loss.entropy)).to(torch.float32)
        tail = (
            losses if moments is None else torch.cat((moments.weight.view(1), moments.mean, moments.variance, losses))
        )
        return [as_bytes(tensor.detach().to("cpu")) for tensor in (gradient, tail)]

    def decode(self, payload: memoryview) -> A3CPayload:
        """Split a payload without copying the gradient."""
        values = torch.frombuffer(payload, dtype=torch.float32)
        gradient, rest = values[: self._num_parameters], values[self._num_parameters :]
        policy, value, entropy = rest[self._num_moments :].clone()
        moments = None
        if self._num_moments:
            variance = self._num_features + 1
            moments = Moments(rest[0], rest[1:variance], rest[variance : self._num_moments])
        return A3CPayload(gradient, moments, A2CLoss(torch.zeros(()), policy, value, entropy))

    def inspect(self, payload: memoryview) -> Refusal | None:
        """Return the reason to reject a payload, or None.

        One bad value would destroy the parameters of the whole run.
        """
        if not is_finite(torch.frombuffer(payload, dtype=torch.float32)):
            return Refusal(Reason.NOT_FINITE)
        moments = self.decode(payload).moments
        if moments is not None and not moments.is_valid():
            return Refusal(Reason.MALFORMED, "invalid observation count, mean or variance")
        return None
