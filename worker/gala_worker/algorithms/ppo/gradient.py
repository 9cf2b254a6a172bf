"""The gradient of PPO's loss on minibatches of a recorded rollout, by autograd."""

from __future__ import annotations

from typing import Any, NamedTuple, SupportsFloat

import torch
from torch import Tensor

from gala_worker.algorithms.ppo.auxiliary import AuxiliaryLoss
from gala_worker.algorithms.ppo.sequences import replay_steps
from gala_worker.algorithms.updates.gradient import Gradient
from gala_worker.algorithms.updates.losses import (
    a2c_loss,
    compute_explained_variance,
    make_clipped_objective,
    measure_divergence,
    normalise_advantages,
)
from gala_worker.model import PolicyNetwork
from gala_worker.model.batch import Replay, forward_batch
from gala_worker.rollout import Rollout
from gala_worker.system.hardware.backend import Number
from gala_worker.system.hardware.transfer import read_numbers


class Objective(NamedTuple):
    """The scheduled settings of PPO's loss."""

    clip_range: Number
    entropy_coefficient: Number
    advantage_scale: Number | None = None
    """The divisor of normalised advantages; None for each minibatch's standard deviation."""
    advantage_centre: Number | None = None
    """The number that is subtracted from them; None for each minibatch's mean."""


class Terms(NamedTuple):
    """The measures of one PPO minibatch: numbers, or scalar tensors on the learner's device."""

    total: SupportsFloat
    policy: SupportsFloat
    value: SupportsFloat
    entropy: SupportsFloat
    kl: SupportsFloat
    """The approximate KL divergence from the policy that acted, on `Rollout.recent` steps; 0 without any."""
    clip_fraction: SupportsFloat
    steps: SupportsFloat
    """The number of valid transitions."""
    auxiliary: SupportsFloat = 0.0
    """A custom network's auxiliary loss, without its coefficient."""


class Chosen(NamedTuple):
    """A minibatch of the loaded samples."""

    indices: Tensor
    """int64 [n]"""
    size: Number | None = None
    """If the indices are padded, the number of those that count."""


class _Samples(NamedTuple):
    """The loaded transitions [N, ...], time first; or [T, B, ...], for a whole rollout with memory."""

    observations: Tensor
    actions: Tensor
    parameters: Tensor
    values: Tensor
    returns: Tensor
    advantages: Tensor
    valid: Tensor
    recent: Tensor
    starts: Tensor | None = None
    state: Tensor | None = None


class PPOGradient(Gradient):
    """Repeats the forward pass on the recorded observations of each minibatch."""

    def __init__(self, policy: PolicyNetwork, *args: Any) -> None:
        super().__init__(policy, *args)
        self._auxiliary = None if self._hyper.auxiliary_coefficient is None else AuxiliaryLoss(policy)
        self._samples: _Samples | None = None
        self.obstacle = ""
        """The reason why `differentiate` is no step function for the loaded rollout, if it is none."""

    def load(self, rollout: Rollout, *, recompute_values: bool) -> int:
        """Make a recorded rollout the source of minibatches, and compute its returns and advantages.

        Args:
            recompute_values: use the present critic's values instead of those from acting.

        Returns: the number of samples: transitions, time first; or columns, for a whole rollout with memory.
        """
        self._rollout, recording = rollout, rollout.recording
        assert recording is not None
        self._targets = self._find_targets(
            rollout, self._compute_values(rollout) if recompute_values else rollout.values
        )
        recent = rollout.valid if rollout.recent is None else rollout.valid & rollout.recent
        steps = recording.observations[:-1], rollout.actions, recording.parameters, rollout.values[:-1]
        parts = *steps, *self._targets, rollout.valid, recent
        if takes_columns := self._policy.memory is not None and recording.firsts is None:
            samples = _Samples(*parts, recording.starts[:-1], recording.state)
        else:
            samples = _Samples(*(each.flatten(0, 1) for each in parts))
        self._samples = self._backend.hold(samples, self._samples, any_length=not takes_columns)
        self.obstacle = "" if recording.firsts is None else "a memory's sequences in a rolling window vary in shape"
        self.obstacle = self.obstacle if self._auxiliary is None else "auxiliary_loss gets batches of any size"
        return rollout.valid.shape[1] if takes_columns else rollout.valid.numel()

    def choose(self, indices: Tensor) -> Chosen:
        """Return the minibatch with these indices [n] on the host."""
        if self.obstacle or self._policy.memory is not None:
            return Chosen(indices)
        padded = self._backend.pad(indices)
        return Chosen(padded, None if padded is indices else float(len(indices)))

    def differentiate(self, chosen: Chosen, objective: Objective) -> Terms:
        """Return the measures of a minibatch, and store its gradient. It is a step function."""
        hyper, distribution, samples, indices = self._hyper, self._policy.actions, self._samples, chosen.indices
        assert samples is not None

        def select(steps: Tensor) -> Tensor:
            """Return the minibatch's part: transitions [1, n, ...], or whole sequences [T, n, ...]."""
            return steps.index_select(0, indices)[None] if samples.starts is None else steps.index_select(1, indices)

        if (recording := self._rollout.recording) is not None and recording.firsts is not None:
            parameters, values = replay_steps(self._policy, recording, indices, self._backend.compute_type)
        else:
            parameters, values = forward_batch(
                self._policy,
                select(samples.observations),
                None if samples.starts is None else select(samples.starts),
                None if samples.state is None else samples.state[indices],
                compute_type=self._backend.compute_type,
            )
        actions, valid, advantages = select(samples.actions), select(samples.valid), select(samples.advantages)
        if chosen.size is not None:
            valid = valid & (torch.arange(len(indices), device=indices.device) < chosen.size)
        log_prob = distribution.log_prob(parameters, actions)
        behaviour_log_prob = distribution.log_prob(select(samples.parameters), actions)
        if (bound := hyper.value_clip_range) is not None:
            acted = select(samples.values)
            values = values.clamp(acted - bound, acted + bound)
        loss = a2c_loss(
            log_prob,
            distribution.entropy(parameters),
            values,
            select(samples.returns),
            normalise_advantages(advantages, valid, objective.advantage_scale, objective.advantage_centre)
            if hyper.normalize_advantages
            else advantages,
            valid,
            objective=make_clipped_objective(behaviour_log_prob, valid, objective.clip_range),
            value_coefficient=hyper.value_coefficient,
            entropy_coefficient=objective.entropy_coefficient,
            reduction=hyper.loss_reduction,
        )
        total, auxiliary = loss.total, loss.total.new_zeros(())
        if self._auxiliary is not None:
            positions = torch.arange(self._rollout.valid.numel(), device=indices.device)
            positions = positions if samples.starts is None else positions.view_as(samples.starts)
            auxiliary = self._auxiliary.compute(self._rollout, select(positions).flatten())
            total = total + (hyper.auxiliary_coefficient or 0.0) * auxiliary
        self._flat.differentiate(total)
        _, clip_fraction = measure_divergence(log_prob, behaviour_log_prob, valid, objective.clip_range)
        kl, _ = measure_divergence(log_prob, behaviour_log_prob, valid & select(samples.recent), 1.0)
        steps = valid.sum(dtype=torch.float32)
        return Terms(
            total.detach(), loss.policy, loss.value, loss.entropy, kl, clip_fraction, steps, auxiliary.detach()
        )

    def explain_variance(self) -> Tensor:
        """Return the share of the loaded returns' variance that the values explain."""
        return compute_explained_variance(*self._targets, self._rollout.valid)

    def measure_advantages(self) -> tuple[float, float]:
        """Return the mean and the variance of the loaded advantages, or 0 twice without any. This waits for a GPU."""
        advantages, valid = self._targets.advantages.flatten(), self._rollout.valid.flatten()
        count = valid.sum().clamp(min=1)  # with masked sums, the host waits for a GPU only once
        centre = torch.where(valid, advantages, 0.0).sum() / count
        squares = torch.where(valid, advantages - centre, 0.0).square().sum()
        mean, variance = read_numbers((centre, squares / count))
        return mean, variance

    def average(self, terms: list[Terms]) -> Terms:
        """Return the means of at least one result of `differentiate`, as tensors."""
        return Terms(
            *torch.stack([torch.as_tensor(each) for row in terms for each in row]).view(len(terms), -1).mean(0)
        )

    @torch.no_grad()
    def _compute_values(self, rollout: Rollout) -> Tensor:
        """Return the present critic's values [T + 1, B], computed in parts of about a minibatch's size."""
        simulators = rollout.valid.shape[1]
        size = max(1, simulators // self._hyper.minibatches)
        parts = [slice(first, first + size) for first in range(0, simulators, size)]
        return torch.cat([replay(self._policy, rollout, part, self._backend.compute_type).values for part in parts], 1)


def replay(policy: PolicyNetwork, rollout: Rollout, simulators: slice, compute_type: torch.dtype) -> Replay:
    """Return the policy's present outputs [T + 1, b] for some simulators of a recorded rollout."""
    recording = rollout.recording
    assert recording is not None
    if recording.firsts is not None:
        positions = torch.arange(recording.starts.numel(), device=policy.device).view_as(recording.starts)[
            :, simulators
        ]
        parameters, values = replay_steps(policy, recording, positions.flatten(), compute_type)
        return Replay(parameters.view(*positions.shape, -1), values.view_as(positions))
    state = None if recording.state is None else recording.state[simulators]
    observations, starts = recording.observations[:, simulators], recording.starts[:, simulators]
    return forward_batch(policy, observations, starts, state, compute_type=compute_type)
