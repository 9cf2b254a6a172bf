"""The gradients of A2C and PPO by autograd, for every policy and device. Whole rollouts never wait for a GPU."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from gala.spec import Hyperparameters
from gala_worker.algorithms.updates.auxiliary import AuxiliaryLoss
from gala_worker.algorithms.updates.gradient import Objective, Terms
from gala_worker.algorithms.updates.losses import (
    A2CLoss,
    a2c_loss,
    compute_explained_variance,
    make_clipped_objective,
    measure_divergence,
    normalise_advantages,
)
from gala_worker.algorithms.updates.returns import Targets, compute_targets
from gala_worker.algorithms.updates.scales import RunningScales
from gala_worker.algorithms.updates.sequences import replay_steps
from gala_worker.environments.spaces.tensors import upload
from gala_worker.model import ActorCritic
from gala_worker.model.batch import Replay, forward_batch
from gala_worker.model.flat import FlatState
from gala_worker.model.numpy.numpy_distributions import Array
from gala_worker.rollout import Rollout


class TorchGradient:
    """A `Gradient` for any policy. `compute_type` is the precision of the trunks."""

    def __init__(
        self,
        policy: ActorCritic,
        flat: FlatState,
        hyperparameters: Hyperparameters,
        scales: RunningScales,
        compute_type: torch.dtype = torch.float32,
    ) -> None:
        self._scales = scales
        self._policy, self._flat, self._hyper, self._compute_type = policy, flat, hyperparameters, compute_type
        self._auxiliary = None if hyperparameters.auxiliary_coefficient is None else AuxiliaryLoss(policy)

    def differentiate_rollout(self, rollout: Rollout, entropy_coefficient: float) -> A2CLoss:
        hyper, distribution = self._hyper, self._policy.actions
        parameters, values = rollout.cache.replay()
        loss = a2c_loss(
            distribution.log_prob(parameters, rollout.actions),
            distribution.entropy(parameters),
            values,
            *self._weigh(rollout, self._compute_targets(rollout, rollout.values)),
            rollout.valid,
            value_coefficient=hyper.value_coefficient,
            entropy_coefficient=entropy_coefficient,
            reduction=hyper.loss_reduction,
        )
        self._flat.differentiate(loss.total)
        return loss

    def load(self, rollout: Rollout, *, recompute_values: bool) -> int:
        self._rollout = rollout
        values = self._compute_values(rollout) if recompute_values else rollout.values
        self._targets = self._weigh(rollout, self._compute_targets(rollout, values))
        return rollout.valid.shape[1] if self._takes_columns else rollout.valid.numel()

    @property
    def _takes_columns(self) -> bool:
        recording = self._rollout.recording
        return self._policy.memory is not None and recording is not None and recording.firsts is None

    def differentiate(self, chosen: Tensor, objective: Objective) -> Terms:
        hyper, distribution, rollout = self._hyper, self._policy.actions, self._rollout
        recording, takes_columns = rollout.recording, self._takes_columns
        assert recording is not None

        def select(steps: Tensor) -> Tensor:
            """Return the minibatch's part of [T, B, ...]: whole sequences [T, b, ...], or transitions [1, b, ...]."""
            return steps[:, chosen] if takes_columns else steps.flatten(0, 1)[chosen].unsqueeze(0)

        if recording.firsts is not None:
            parameters, values = replay_steps(self._policy, recording, chosen, self._compute_type)
        else:
            parameters, values = forward_batch(
                self._policy,
                select(recording.observations[:-1]),
                select(recording.starts[:-1]) if takes_columns else None,
                None if recording.state is None else recording.state[chosen],
                compute_type=self._compute_type,
            )
        actions, valid, advantages = select(rollout.actions), select(rollout.valid), select(self._targets.advantages)
        log_prob = distribution.log_prob(parameters, actions)
        behaviour_log_prob = distribution.log_prob(select(recording.parameters), actions)
        if (bound := hyper.value_clip_range) is not None:
            acted = select(rollout.values[:-1])
            values = values.clamp(acted - bound, acted + bound)
        ranges = objective.clip_range * (torch.where(valid, advantages, 0.0).abs() / objective.outlier).clamp(min=1.0)
        loss = a2c_loss(
            log_prob,
            distribution.entropy(parameters),
            values,
            select(self._targets.returns),
            normalise_advantages(advantages, valid, objective.advantage_scale, objective.advantage_centre)
            if hyper.normalize_advantages
            else advantages,
            valid,
            objective=make_clipped_objective(behaviour_log_prob, valid, ranges),
            value_coefficient=hyper.value_coefficient,
            entropy_coefficient=objective.entropy_coefficient,
            reduction=hyper.loss_reduction,
        )
        total, auxiliary = loss.total, loss.total.new_zeros(())
        if objective.kl_coefficient:
            log_ratio = torch.where(valid, log_prob - behaviour_log_prob, 0.0)
            count = valid.sum().clamp(min=1) if hyper.loss_reduction == "mean" else 1
            total = total + objective.kl_coefficient * (log_ratio.expm1() - log_ratio).sum() / count
        if self._auxiliary is not None:
            positions = torch.arange(rollout.valid.numel(), device=chosen.device).view_as(rollout.valid)
            auxiliary = self._auxiliary.compute(rollout, select(positions).flatten())
            total = total + (hyper.auxiliary_coefficient or 0.0) * auxiliary
        self._flat.differentiate(total)
        kl, clip_fraction = measure_divergence(log_prob, behaviour_log_prob, valid, ranges)
        if rollout.recent is not None:
            kl, _ = measure_divergence(log_prob, behaviour_log_prob, valid & select(rollout.recent), 1.0)
        return Terms(
            total.detach(), loss.policy, loss.value, loss.entropy, kl, clip_fraction, valid.sum(), auxiliary.detach()
        )

    def explain_variance(self) -> Tensor:
        return compute_explained_variance(*self._targets, self._rollout.valid)

    def measure_advantages(self) -> tuple[float, float]:
        advantages, valid = self._targets.advantages.flatten(), self._rollout.valid.flatten()
        count = valid.sum().clamp(min=1)  # with masked sums, the host waits for a GPU only once
        centre = torch.where(valid, advantages, 0.0).sum() / count
        squares = torch.where(valid, advantages - centre, 0.0).square().sum()
        mean, variance = torch.stack((centre, squares / count)).tolist()
        return mean, variance

    def average(self, terms: list[Terms]) -> Terms:
        rows = [torch.stack([torch.as_tensor(each) for each in row]) for row in terms]
        return Terms(*torch.stack(rows).mean(0).unbind())

    def _compute_targets(self, rollout: Rollout, values: Tensor) -> Targets:
        ends, gae_lambda = (rollout.terminated, rollout.truncated), self._hyper.gae_lambda
        return compute_targets(rollout.rewards, values, *ends, discount=self._hyper.discount, gae_lambda=gae_lambda)

    def _weigh(self, rollout: Rollout, targets: Targets) -> Targets:
        """Pass the advantages through the running scales. The host waits for a GPU, unless rewards are clipped."""
        if rollout.reward_scale is None:
            return targets

        def read_inputs() -> Array | None:
            vectors: Tensor | None
            if rollout.recording is None:
                vectors = rollout.cache.cached_inputs()[0]
            else:
                vectors = self._policy.extract_vector(rollout.recording.observations[:-1].flatten(0, 1))
            return None if vectors is None or vectors.ndim != 2 else vectors.float().cpu().numpy()

        returns, advantages, valid = torch.stack((*targets, rollout.valid)).flatten(1).cpu().numpy()
        with np.errstate(all="ignore"):
            weighed = self._scales.add(rollout, returns, advantages, valid > 0, read_inputs)
        if weighed is advantages:
            return targets
        return Targets(targets.returns, upload(weighed, rollout.valid.device).view_as(rollout.valid))

    @torch.no_grad()
    def _compute_values(self, rollout: Rollout) -> Tensor:
        """Return the present critic's values [T + 1, B], computed in parts of about a minibatch's size."""
        simulators = rollout.valid.shape[1]
        size = max(1, simulators // self._hyper.minibatches)
        parts = [slice(first, first + size) for first in range(0, simulators, size)]
        return torch.cat([replay(self._policy, rollout, part, self._compute_type).values for part in parts], 1)


def replay(policy: ActorCritic, rollout: Rollout, simulators: slice, compute_type: torch.dtype) -> Replay:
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
