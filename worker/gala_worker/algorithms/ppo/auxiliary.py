"""The auxiliary loss of a custom network, which `hyperparameters.auxiliaryCoefficient` adds to PPO's."""

from __future__ import annotations

from typing import Final

from torch import Tensor

from gala.errors import SimulatorError, describe_exception
from gala_worker.model import PolicyNetwork
from gala_worker.model.transitions import select_transitions
from gala_worker.rollout import Rollout

METHOD: Final = "auxiliary_loss"
FIELD: Final = "spec.hyperparameters.auxiliaryCoefficient"


def has_auxiliary_loss(policy: PolicyNetwork) -> bool:
    """Return whether the actor's network is a custom one with the method `METHOD`."""
    return callable(getattr(getattr(policy.trunk, "body", None), METHOD, None))


class AuxiliaryLoss:
    """Calls the network's method on PPO's minibatches."""

    def __init__(self, policy: PolicyNetwork) -> None:
        """Raise SimulatorError if the network has no such method."""
        if not has_auxiliary_loss(policy):
            raise SimulatorError(
                f"{FIELD}: is set, but spec.policy.network has no method {METHOD}; name a custom network with "
                f"`def {METHOD}(self, transitions)`, or remove the field"
            )
        self._policy, self._method = policy, getattr(policy.trunk.body, METHOD)
        self._has_worked = False

    def compute(self, rollout: Rollout, positions: Tensor) -> Tensor:
        """Return the scalar loss of the valid transitions among `positions` [N] of a flattened array [T, B].

        Raises:
            SimulatorError: the result is no differentiable scalar, or the first call fails.
        """
        assert rollout.recording is not None
        outcomes = rollout.recording.outcomes
        assert outcomes is not None
        positions = positions[rollout.valid.flatten()[positions]]
        if not len(positions):
            return rollout.rewards.new_zeros(())
        steps = rollout.recording.observations, rollout.actions, rollout.terminated | rollout.truncated
        try:
            loss = self._method(select_transitions(self._policy, *steps, positions, outcomes, normalised=True))
        except Exception as error:  # user code
            if self._has_worked:
                raise
            raise SimulatorError(f"spec.policy.network: {METHOD} has failed: {describe_exception(error)}") from error
        if not isinstance(loss, Tensor) or loss.ndim or not (loss.requires_grad or self._has_worked):
            found = f"a tensor of shape {list(loss.shape)}" if isinstance(loss, Tensor) else type(loss).__name__
            raise SimulatorError(
                f"spec.policy.network: {METHOD} must return a scalar tensor that requires grad, got {found}; return "
                "the mean over the batch, without item() or detach()"
            )
        self._has_worked = True
        return loss.float()
