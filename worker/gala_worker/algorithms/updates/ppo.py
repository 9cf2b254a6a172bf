"""Proximal policy optimisation: several epochs over one recorded rollout (Schulman et al. 2017, arXiv 1707.06347).

PPO is an alternative to `a2c` as GALA's local learner. It revisits a rollout after the parameters have changed, so it
needs a `Recording` instead of cached activations. For the built-in MLP on a CPU, `numpy_gradient` computes the
gradients.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final, Literal, NamedTuple, SupportsFloat

import numpy as np
import torch
from torch import Tensor

from gala.spec import Hyperparameters
from gala_worker.algorithms.optimizers.adam import Adam
from gala_worker.algorithms.optimizers.outer_momentum import OuterMomentum
from gala_worker.algorithms.optimizers.rmsprop import Step
from gala_worker.algorithms.updates.a2c import (
    Update,
    scheduled_entropy_coefficient,
    scheduled_learning_rate,
    scheduled_value,
)
from gala_worker.algorithms.updates.losses import NORMALISATION_EPSILON, A2CLoss, a2c_loss
from gala_worker.algorithms.updates.numpy_gradient import NumpyGradient
from gala_worker.algorithms.updates.returns import Targets, compute_targets
from gala_worker.flat import FlatState
from gala_worker.model import ActorCritic
from gala_worker.model.batch import Replay, forward_batch
from gala_worker.model.numpy import numpy_mlp
from gala_worker.rollout import Rollout

STOPPING_FACTOR: Final = 1.5
"""An update ends at this multiple of the target KL, as in Stable-Baselines3."""
ADAPTATION_FACTOR: Final = 1.5
ADAPTIVE_RATES: Final = (1e-5, 1e-2)
"""The factor of one adaptation and the bounds of the adaptive rate are those of rsl_rl."""
MAX_UPDATE_KL: Final = 2.0
"""The largest KL of an update with momentum, as a multiple of the target KL or else of the squared clip range. An
update that moves every probability ratio to the edge of the clip range has a KL of half that square."""

Average = Callable[[float, float], float]
"""Takes a minibatch's valid steps and its KL, averages `flat.gradient` over all ranks, and returns their mean KL."""


class _Terms(NamedTuple):
    """The measures of one minibatch: numbers, or scalar tensors on the learner's device."""

    total: SupportsFloat
    policy: SupportsFloat
    value: SupportsFloat
    entropy: SupportsFloat
    kl: SupportsFloat
    clip_fraction: SupportsFloat
    steps: SupportsFloat


class _Minibatch(NamedTuple):
    """Part of a rollout: whole sequences [T, b], or shuffled transitions [1, b]."""

    observations: Tensor
    actions: Tensor
    behaviour: Tensor
    """The action-distribution parameters of the behaviour policy."""
    returns: Tensor
    advantages: Tensor
    valid: Tensor
    starts: Tensor | None
    state: Tensor | None


def ppo_loss(
    log_prob: Tensor,
    behaviour_log_prob: Tensor,
    entropy: Tensor,
    values: Tensor,
    returns: Tensor,
    advantages: Tensor,
    valid: Tensor,
    *,
    clip_range: float,
    value_coefficient: float,
    entropy_coefficient: float,
    reduction: Literal["mean", "sum"] = "mean",
) -> A2CLoss:
    """Compute `a2c_loss` with the clipped objective (equation 7). Values are not clipped; advantages are used as given.

    policy = -mean(min(ratio * A, clip(ratio, 1 - clip_range, 1 + clip_range) * A)),
    where ratio = exp(log_prob - behaviour_log_prob).
    """
    if behaviour_log_prob.shape != valid.shape:
        raise ValueError(f"behaviour_log_prob must be {list(valid.shape)}, got {list(behaviour_log_prob.shape)}")

    def clipped(log_prob: Tensor, advantages: Tensor) -> Tensor:
        ratio = torch.exp(log_prob - torch.where(valid, behaviour_log_prob.detach(), 0.0))
        return torch.minimum(ratio * advantages, ratio.clamp(1.0 - clip_range, 1.0 + clip_range) * advantages)

    return a2c_loss(
        log_prob,
        entropy,
        values,
        returns,
        advantages,
        valid,
        value_coefficient=value_coefficient,
        entropy_coefficient=entropy_coefficient,
        reduction=reduction,
        objective=clipped,
    )


def normalise_advantages(advantages: Tensor, valid: Tensor) -> Tensor:
    """Standardise advantages of any shape by the mean and standard deviation of the valid entries.

    With fewer than two valid entries, the advantages are returned unchanged.
    """
    # Masked sums, because selecting the valid entries would make the host wait for a GPU.
    count = valid.sum()
    centred = advantages - torch.where(valid, advantages, 0.0).sum() / count
    deviation = (torch.where(valid, centred, 0.0).square().sum() / (count - 1)).sqrt()
    return torch.where(count < 2, advantages, centred / (deviation + NORMALISATION_EPSILON))


def measure_divergence(
    log_prob: Tensor, behaviour_log_prob: Tensor, valid: Tensor, clip_range: float
) -> tuple[Tensor, Tensor]:
    """Return the approximate KL from the behaviour policy, and the share of ratios outside the clip range.

    The KL is the mean of ratio - 1 - log(ratio) over the valid transitions, which is unbiased and never negative.
    """
    log_ratio, count = torch.where(valid, log_prob.detach() - behaviour_log_prob, 0.0), valid.sum().clamp(min=1)
    excess = log_ratio.expm1()
    return (excess - log_ratio).sum() / count, (excess.abs() > clip_range).sum() / count


def compute_explained_variance(returns: Tensor, advantages: Tensor, valid: Tensor) -> Tensor:
    """Return 1 - Var(returns - values) / Var(returns) over the valid entries; not finite if the returns are equal."""

    def sum_of_squares(numbers: Tensor) -> Tensor:
        centred = numbers - torch.where(valid, numbers, 0.0).sum() / valid.sum()
        return torch.where(valid, centred, 0.0).square().sum()

    return 1.0 - sum_of_squares(advantages) / sum_of_squares(returns)


def adapt_learning_rate(rate: float, kl: float, target: float) -> float:
    """Return the rate for the next step: lower above twice the target KL, and higher below half of it."""
    if kl > 2.0 * target:
        return max(rate / ADAPTATION_FACTOR, min(rate, ADAPTIVE_RATES[0]))
    if kl < target / 2.0:
        return min(rate * ADAPTATION_FACTOR, max(rate, ADAPTIVE_RATES[1]))
    return rate


class PPO:
    """The PPO update rule, with the Adam optimiser of one learner."""

    def __init__(
        self,
        policy: ActorCritic,
        flat: FlatState,
        hyperparameters: Hyperparameters,
        *,
        compute_type: torch.dtype,
        seed: int = 0,
    ) -> None:
        """Create the optimiser. `compute_type` is the precision of the trunks; `seed` seeds the minibatch order."""
        self._policy = policy
        self._flat = flat
        self._hyper = hyperparameters
        self._compute_type = compute_type
        self._shuffle = torch.Generator().manual_seed(seed)
        self._numpy: NumpyGradient | None = None
        if numpy_mlp.is_supported(policy, compute_type):
            self._numpy = NumpyGradient(numpy_mlp.NumpyMlp(policy), flat, hyperparameters)
        self.optimizer = Adam(flat.trainable, epsilon=hyperparameters.adam_epsilon)
        self.learning_rate = hyperparameters.learning_rate
        """The rate of the next step. An adaptive one is not stored, since it finds its level within one update."""
        self.momentum: OuterMomentum | None = None
        """Extends every update, if it is set. Its owner prepares it before an update, and stores its state."""

    def update(
        self, rollout: Rollout, progress: float, *, measure_update: bool = False, average: Average | None = None
    ) -> Update:
        """Make `epochs` passes over the rollout with one gradient step per minibatch, updating `flat.trainable`.

        The returned losses, KL and gradient norm are means over the minibatches; the update norm is that of the total
        change. Without a target KL or `average`, the host waits for a GPU only once.

        Args:
            progress: the fraction of the run's total steps in [0, 1], which drives the schedules.
            average: called before every step, for ranks that train synchronously.

        Raises:
            ValueError: the rollout was not recorded.
        """
        if rollout.recording is None:
            raise ValueError("PPO learns from recorded rollouts: Collector(record=True)")
        hyper, parameters = self._hyper, self._flat.trainable
        momentum = self.momentum if self.momentum is not None and self.momentum.weight else None
        before = parameters.clone() if measure_update or momentum else None
        if hyper.learning_rate_schedule != "adaptive":
            self.learning_rate = scheduled_learning_rate(hyper, progress)
        clip_range = scheduled_value(hyper.clip_range, hyper.clip_range_schedule, progress)
        details: dict[str, SupportsFloat] = {}
        differentiate = self._differentiate_in_torch if self._numpy is None else self._differentiate_in_numpy
        minibatches = differentiate(rollout, clip_range, scheduled_entropy_coefficient(hyper, progress), details)
        seen: list[_Terms] = []
        with np.errstate(all="ignore"):
            norms = self.optimizer.run(
                self._control_steps(minibatches, seen, average),
                learning_rate=lambda: self.learning_rate,
                max_gradient_norm=hyper.max_gradient_norm,
            )
            if self._numpy is None:
                means = torch.stack([torch.stack([torch.as_tensor(each) for each in terms]) for terms in seen]).mean(0)
            else:
                means = torch.from_numpy(np.mean(np.array(seen), 0, dtype=np.float32))
        details |= {"approxKl": means[4], "clipFraction": means[5]}
        if momentum and before is not None:
            momentum.extend_(parameters, before)
            details["updateKl"] = self._limit_divergence(rollout, before)
        if self._policy.log_std is not None:
            details["actionStd"] = self._policy.log_std.detach().exp().mean()
        change = float(torch.linalg.vector_norm(parameters - before)) if measure_update and before is not None else None
        return Update(A2CLoss(*means[:4].unbind()), Step(sum(norms) / len(norms), change), self.learning_rate, details)

    def _control_steps(
        self, minibatches: Iterator[_Terms], seen: list[_Terms], average: Average | None
    ) -> Iterator[Tensor]:
        """Yield the gradient of each minibatch that gets a step, apply the target KL, and append to `seen`."""
        target = self._hyper.target_kl
        for terms in minibatches:
            seen.append(terms)
            kl = terms.kl if average is None else average(float(terms.steps), float(terms.kl))
            if target is not None and len(seen) > 1:  # before the first step, the KL is only rounding
                if self._hyper.learning_rate_schedule == "adaptive":
                    self.learning_rate = adapt_learning_rate(self.learning_rate, float(kl), target)
                elif float(kl) > STOPPING_FACTOR * target:
                    return
            yield self._flat.gradient

    @torch.no_grad()
    def _limit_divergence(self, rollout: Rollout, before: Tensor) -> Tensor:
        """Shorten the whole change since `before` [P] if its KL is too large, and return that KL before shortening.

        Momentum moves the policy after the last minibatch, where the clipped objective no longer restrains it. The KL
        grows with the square of the change. It is measured on a quarter of the simulators.
        """
        assert rollout.recording is not None
        hyper, distribution = self._hyper, self._policy.actions
        chosen = slice(max(1, rollout.valid.shape[1] // 4))
        actions, behaviour = rollout.actions[:, chosen], rollout.recording.parameters[:, chosen]
        log_prob = distribution.log_prob(self._replay(rollout, chosen).parameters[:-1], actions)
        kl, _ = measure_divergence(log_prob, distribution.log_prob(behaviour, actions), rollout.valid[:, chosen], 1.0)
        limit = MAX_UPDATE_KL * (hyper.clip_range**2 if hyper.target_kl is None else hyper.target_kl)
        # Without a finite measure, keep half.
        kept = torch.where(kl.isfinite(), (limit / kl.clamp(min=limit)).sqrt(), 0.5)
        self._flat.trainable.lerp_(before, 1.0 - kept)
        return kl

    def _replay(self, rollout: Rollout, simulators: slice) -> Replay:
        """Return the present policy's outputs [T + 1, b] for some simulators of a rollout."""
        recording = rollout.recording
        assert recording is not None
        return forward_batch(
            self._policy,
            recording.observations[:, simulators],
            recording.starts[:, simulators],
            None if recording.state is None else recording.state[simulators],
            compute_type=self._compute_type,
        )

    def _differentiate_in_torch(
        self, rollout: Rollout, clip_range: float, entropy_coefficient: float, details: dict[str, SupportsFloat]
    ) -> Iterator[_Terms]:
        """Write the gradient of each minibatch in turn to `flat.gradient`. Add the explained variance to `details`."""
        hyper, distribution = self._hyper, self._policy.actions
        for epoch in range(hyper.epochs):
            if epoch == 0:
                targets = self._compute_targets(rollout, rollout.values)
                details["explainedVariance"] = compute_explained_variance(*targets, rollout.valid)
            elif hyper.recompute_advantages:
                targets = self._compute_targets(rollout, self._compute_values(rollout))
            for batch in self._minibatches(rollout, targets):
                parameters, values = forward_batch(
                    self._policy, batch.observations, batch.starts, batch.state, compute_type=self._compute_type
                )
                log_probs = [distribution.log_prob(each, batch.actions) for each in (parameters, batch.behaviour)]
                advantages = batch.advantages
                loss = ppo_loss(
                    log_probs[0],
                    log_probs[1],
                    distribution.entropy(parameters),
                    values,
                    batch.returns,
                    normalise_advantages(advantages, batch.valid) if hyper.normalize_advantages else advantages,
                    batch.valid,
                    clip_range=clip_range,
                    value_coefficient=hyper.value_coefficient,
                    entropy_coefficient=entropy_coefficient,
                    reduction=hyper.loss_reduction,
                )
                self._flat.differentiate(loss.total)
                divergence = measure_divergence(log_probs[0], log_probs[1], batch.valid, clip_range)
                yield _Terms(loss.total.detach(), *loss[1:], *divergence, batch.valid.sum())

    def _differentiate_in_numpy(
        self, rollout: Rollout, clip_range: float, entropy_coefficient: float, details: dict[str, SupportsFloat]
    ) -> Iterator[_Terms]:
        """Do what `_differentiate_in_torch` does, with the same minibatches."""
        numpy = self._numpy
        assert numpy is not None
        transitions = numpy.read_recorded(rollout)
        measured = transitions.returns, transitions.advantages, transitions.valid
        details["explainedVariance"] = compute_explained_variance(*map(torch.from_numpy, measured))
        for epoch in range(self._hyper.epochs):
            if epoch and self._hyper.recompute_advantages:
                transitions = numpy.recompute_targets(transitions, rollout)
            for indices in self._shuffled(len(transitions.valid), self._flat.gradient.device):
                chosen = indices.numpy()
                chosen = chosen[transitions.valid[chosen]]
                losses = numpy.differentiate(transitions, chosen, clip_range, entropy_coefficient)
                yield _Terms(*losses, *numpy.divergence, len(chosen))

    def _compute_targets(self, rollout: Rollout, values: Tensor) -> Targets:
        ends, hyper = (rollout.terminated, rollout.truncated), self._hyper
        return compute_targets(rollout.rewards, values, *ends, discount=hyper.discount, gae_lambda=hyper.gae_lambda)

    @torch.no_grad()
    def _compute_values(self, rollout: Rollout) -> Tensor:
        """Return the present critic's values [T + 1, B], computed in parts of about a minibatch's size."""
        simulators = rollout.valid.shape[1]
        size = max(1, simulators // self._hyper.minibatches)
        parts = [self._replay(rollout, slice(first, first + size)).values for first in range(0, simulators, size)]
        return torch.cat(parts, 1)

    def _minibatches(self, rollout: Rollout, targets: Targets) -> Iterator[_Minibatch]:
        """Yield the minibatches of one epoch, which covers every transition once, in random order.

        A minibatch holds whole sequences [T, b] for a recurrent policy, and arbitrary transitions [1, b] otherwise.
        """
        recording = rollout.recording
        assert recording is not None
        steps, simulators = rollout.rewards.shape
        sequences = [recording.observations[:-1], rollout.actions, recording.parameters, *targets, rollout.valid]
        recurrent = self._policy.memory is not None
        if not recurrent:
            sequences = [tensor.flatten(0, 1).unsqueeze(0) for tensor in sequences]
        count = simulators if recurrent else steps * simulators
        for chosen in self._shuffled(count, rollout.rewards.device):
            starts = recording.starts[:-1, chosen] if recurrent else None
            state = None if recording.state is None else recording.state[chosen]
            yield _Minibatch._make([*(tensor[:, chosen] for tensor in sequences), starts, state])

    def _shuffled(self, count: int, device: torch.device) -> tuple[Tensor, ...]:
        """Return the indices of each minibatch of one epoch, out of `count` transitions or sequences."""
        order = torch.randperm(count, generator=self._shuffle)
        if device.type == "cuda":
            order = order.pin_memory().to(device, non_blocking=True)
        return tuple(order.tensor_split(min(self._hyper.minibatches, count)))
