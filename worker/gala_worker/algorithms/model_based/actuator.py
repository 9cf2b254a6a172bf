"""The way from a policy's output to the action that the simulator gets, as a function that has gradients."""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn import functional

from gala_worker.environments.creation.control.correction import ACTION_KEY, compute_change
from gala_worker.environments.spaces.packing import EntrySpace
from gala_worker.model.policy import PolicyNetwork


class Actuator:
    """Applies outputs in [-1, 1]: as they are, or with a `reach` as corrections of the controller's action.

    All its actions have -1 and 1 for the environment's bounds.
    """

    def __init__(self, policy: PolicyNetwork, space: object = None, reach: float | None = None) -> None:
        """A correction needs the `space` of the policy's observations."""
        self._policy, self.reach = policy, reach
        if reach is not None:
            assert isinstance(space, EntrySpace)
            self._columns = space.slices[ACTION_KEY]
            bounds = (torch.tensor(each[self._columns], device=policy.device) for each in (space.low, space.high))
            self._low, self._high = bounds
            self._offset, self._gain = self._low.new_zeros(2, len(self._low), dtype=torch.float32)

    def follow_statistics(self) -> None:
        """Read the observation statistics, with which the states of later calls must have been normalised."""
        if self.reach is not None:
            assert self._policy.normalisation is not None
            _, mean, variance = self._policy.normalisation.moments
            half = ((self._high - self._low) / 2).clamp(min=torch.finfo().tiny)
            self._offset.copy_((mean[self._columns] - self._low) / half - 1)
            self._gain.copy_(variance[self._columns].sqrt() / half)

    def compute_change(self, outputs: Tensor) -> Tensor:
        """Return what outputs [..., D] add to the controller's action, before the sum is clipped."""
        return outputs if self.reach is None else compute_change(outputs, 1.0, 2 * self.reach)

    def apply(self, states: Tensor, change: Tensor) -> Tensor:
        """Return the effort [..., 2 D] in states [..., S]: the applied action, and the part of `change` that it has."""
        if self.reach is None:
            return torch.cat((change, change), -1)
        advised = torch.addcmul(self._offset, states[..., self._columns], self._gain)
        applied = functional.hardtanh(advised + change)
        return torch.cat((applied, applied - advised), -1)
