"""The base of the gradients of A2C and PPO: a policy, its flat vector, and the targets of a rollout."""

from __future__ import annotations

from torch import Tensor

from gala.spec import Hyperparameters
from gala_worker.algorithms.updates.returns import Targets, compute_targets
from gala_worker.algorithms.updates.scales import RunningScales
from gala_worker.model import PolicyNetwork
from gala_worker.model.flat import FlatState
from gala_worker.rollout import Rollout
from gala_worker.system.hardware.backend import Backend


class Gradient:
    """Computes one policy's loss, and writes its gradient to `flat.gradient` [P]."""

    def __init__(
        self, policy: PolicyNetwork, flat: FlatState, hyper: Hyperparameters, scales: RunningScales, backend: Backend
    ) -> None:
        self._policy, self._flat, self._hyper, self._scales, self._backend = policy, flat, hyper, scales, backend
        self._targets_step = backend.compile(self._compute_targets, "the returns")

    def _compute_targets(self, rewards: Tensor, values: Tensor, terminated: Tensor, truncated: Tensor) -> Targets:
        hyper = self._hyper
        return compute_targets(
            rewards, values, terminated, truncated, discount=hyper.discount, gae_lambda=hyper.gae_lambda
        )

    def _find_targets(self, rollout: Rollout, values: Tensor) -> Targets:
        """Return the targets for `values` [T + 1, B], after the running scales."""
        targets = self._targets_step(rollout.rewards, values, rollout.terminated, rollout.truncated)
        return self._scales.weigh(rollout, targets, lambda: self._read_vectors(rollout))

    def _read_vectors(self, rollout: Rollout) -> Tensor | None:
        """Return the observed vectors [T * B, D], if there are any."""
        assert rollout.recording is not None
        return self._policy.extract_vector(rollout.recording.observations[:-1].flatten(0, 1))
