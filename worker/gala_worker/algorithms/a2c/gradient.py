"""The gradient of A2C's loss on a whole rollout, by autograd."""

from __future__ import annotations

from typing import NamedTuple

from torch import Tensor

from gala_worker.algorithms.updates.gradient import Gradient
from gala_worker.algorithms.updates.losses import A2CLoss, a2c_loss
from gala_worker.algorithms.updates.returns import Targets
from gala_worker.model.batch import Replay, forward_batch
from gala_worker.rollout import Rollout
from gala_worker.system.hardware.backend import Number


class RolloutTensors(NamedTuple):
    """The tensors of a `Rollout` and of its `Recording`, as a step function takes them."""

    inputs: tuple[Tensor, Tensor | None, Tensor | None] | None
    """The observations [T, B, ...], and a memory's starts [T, B] and first state; None without a recording."""
    actions: Tensor
    valid: Tensor
    outcomes: tuple[Tensor, Tensor, Tensor, Tensor]
    """The rewards, values, terminations and truncations."""
    targets: Targets | None
    """None if they follow from the outcomes alone."""


class A2CGradient(Gradient):
    """Repeats the forward pass on the recorded observations."""

    def load(self, rollout: Rollout) -> RolloutTensors:
        """Return the argument of `differentiate`."""
        inputs, targets = None, None if rollout.reward_scale is None else self._find_targets(rollout, rollout.values)
        if (recording := rollout.recording) is not None:
            starts = None if recording.state is None else recording.starts[:-1]
            inputs = recording.observations[:-1], starts, recording.state
        outcomes = rollout.rewards, rollout.values, rollout.terminated, rollout.truncated
        return RolloutTensors(inputs, rollout.actions, rollout.valid, outcomes, targets)

    def differentiate(self, steps: RolloutTensors, entropy_coefficient: Number) -> A2CLoss:
        """Return the loss, and store its gradient. It is a step function."""
        hyper, distribution = self._hyper, self._policy.actions
        parameters, values = self._forward(steps)
        loss = a2c_loss(
            distribution.log_prob(parameters, steps.actions),
            distribution.entropy(parameters),
            values,
            *steps.targets or self._compute_targets(*steps.outcomes),
            steps.valid,
            value_coefficient=hyper.value_coefficient,
            entropy_coefficient=entropy_coefficient,
            reduction=hyper.loss_reduction,
        )
        self._flat.differentiate(loss.total)
        return loss._replace(total=loss.total.detach())

    def _forward(self, steps: RolloutTensors) -> Replay:
        assert steps.inputs is not None
        return forward_batch(self._policy, *steps.inputs, compute_type=self._backend.compute_type)
