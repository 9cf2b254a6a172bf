"""Proximal policy optimisation: several epochs over one recorded rollout (Schulman et al. 2017, arXiv 1707.06347).

PPO is an alternative to `a2c` as GALA's local learner. It revisits a rollout after the parameters have changed, so it
needs a `Recording` instead of cached activations. `PPO.update` learns from a whole rollout, alone or synchronously;
`rolling` arranges the same steps around a window. `PPO._learn` is the step function of one minibatch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cache
from typing import Final, NamedTuple, SupportsFloat

import torch
from torch import Tensor

from gala.formats.mode import Batch
from gala.spec import Hyperparameters
from gala_worker.algorithms.optimizers.adam import Adam
from gala_worker.algorithms.optimizers.outer_momentum import OuterMomentum
from gala_worker.algorithms.optimizers.rmsprop import Step
from gala_worker.algorithms.ppo.centre import MIN_EPISODES
from gala_worker.algorithms.ppo.gradient import Chosen, Objective, PPOGradient, Terms, replay
from gala_worker.algorithms.ppo.weighing import Weighing
from gala_worker.algorithms.updates.losses import A2CLoss, measure_divergence
from gala_worker.algorithms.updates.result import Update
from gala_worker.algorithms.updates.schedules import (
    scheduled_entropy_coefficient,
    scheduled_learning_rate,
    scheduled_value,
)
from gala_worker.model import PolicyNetwork
from gala_worker.model.flat import FlatState
from gala_worker.rollout import Collector, Rollout
from gala_worker.system.hardware.backend import Backend, Number
from gala_worker.system.hardware.transfer import read_numbers

STOPPING_FACTOR: Final = 1.5
"""An update ends at this multiple of the target KL, as in Stable-Baselines3."""
ADAPTATION_FACTOR: Final = 1.5
ADAPTIVE_RATES: Final = (1e-5, 1e-2)
"""The factor of one adaptation and the bounds of the adaptive rate are those of rsl_rl."""
MAX_UPDATE_KL: Final = 2.0
"""The largest KL of an update with momentum, as a multiple of the target KL or else of the squared clip range. An
update that moves every probability ratio to the edge of the clip range has a KL of half that square."""

Average = Callable[[float, float], tuple[float, float]]
"""Takes a minibatch's valid steps and its KL, averages `flat.gradient` over all ranks, and returns their mean KL and
`RunningScales.excess`."""


def adapt_learning_rate(rate: float, kl: float, target: float, factor: float = ADAPTATION_FACTOR) -> float:
    """Return the rate for the next step: lower above twice the target KL, and higher below half of it."""
    if kl > 2.0 * target:
        return max(rate / factor, min(rate, ADAPTIVE_RATES[0]))
    if kl < target / 2.0:
        return min(rate * factor, max(rate, ADAPTIVE_RATES[1]))
    return rate


class Guidance(NamedTuple):
    """The settings of some optimiser steps that depend on where their minibatches come from."""

    learning_rate: float
    """An adaptive schedule ignores it."""
    adaptation_factor: float = ADAPTATION_FACTOR
    is_fresh: bool = True
    """Whether the update began with the parameters that acted, so that its first KL is only rounding."""
    has_old_steps: bool = False
    """Whether a minibatch may have no `Rollout.recent` step, so that its KL of 0 is no measurement."""


class _AdamStride(NamedTuple):
    """The keyword arguments of `Adam.step`."""

    learning_rate: Number
    max_gradient_norm: Number


@dataclass(slots=True)
class UpdateState:
    """An update in progress. Only `PPO` changes it."""

    objective: Objective
    before: Tensor | None
    """The parameters [P] at its start, if the change is needed."""
    terms: list[Terms] = field(default_factory=list)
    gradient_norms: list[SupportsFloat] = field(default_factory=list)

    def read_norms(self) -> list[float]:
        """Return the norms of its gradients so far. The host waits for a GPU if there are new ones."""
        self.gradient_norms[:] = norms = read_numbers(self.gradient_norms)
        return norms


class PPO:
    """The PPO update rule, with the Adam optimiser of one learner."""

    def __init__(
        self,
        policy: PolicyNetwork,
        flat: FlatState,
        hyperparameters: Hyperparameters,
        backend: Backend,
        *,
        seed: int = 0,
    ) -> None:
        """Create the optimiser. `seed` seeds the minibatch order."""
        self.policy, self._flat, self._backend = policy, flat, backend
        self.hyperparameters, self._base_rate = hyperparameters, hyperparameters.learning_rate
        """The run's hyperparameters with this learner's part of the batch, and the run's rate."""
        self._batch: Batch | None = None
        self.generator = torch.Generator().manual_seed(seed)
        """The source of the minibatches' order."""
        self.weighing = Weighing()
        self.scales = self.weighing.scales
        self.gradient = backend.build(PPOGradient, policy, flat, hyperparameters, self.scales, backend)
        self.optimizer = backend.build(Adam, flat.trainable, epsilon=hyperparameters.adam_epsilon)
        self.learning_rate = hyperparameters.learning_rate
        """The rate of the last step. An adaptive one is not stored, since it finds its level within a few updates."""
        self.momentum: OuterMomentum | None = None
        """Extends every `update`, if it is set. Its owner prepares it before an update, and stores its state."""
        self._learn_step = cache(lambda why: backend.compile(self._learn, "the gradient step", obstacle=why))
        self._gradient_step = cache(
            lambda why: backend.compile(self.gradient.differentiate, "the gradient", obstacle=why)
        )
        """Both by `PPOGradient.obstacle`."""
        self._optimizer_step = backend.compile(self._descend, "the optimiser")

    @property
    def horizon(self) -> int:
        """The rollout that one learner would have with the whole batch."""
        return self.hyperparameters.rollout_length if self._batch is None else self._batch.horizon

    def set_batch(self, batch: Batch | None, collector: Collector) -> bool:
        """Take the sizes of a `batch`, if any, between two updates. Return whether they have changed."""
        if batch is None or batch == self._batch:
            return False
        rate = self._base_rate * batch.rate_weight
        changes = {"rollout_length": batch.rollout_length, "minibatches": batch.minibatches, "learning_rate": rate}
        self._batch, self.hyperparameters = batch, self.hyperparameters.model_copy(update=changes)
        collector.set_rollout_length(batch.rollout_length)
        return True

    def update(
        self, rollout: Rollout, progress: float, *, measure_update: bool = False, average: Average | None = None
    ) -> Update:
        """Make `epochs` passes over a recorded rollout with one step per minibatch, updating `flat.trainable`.

        The returned losses, KL and gradient norm are means over the minibatches; the update norm is that of the total
        change. Without a target KL or `average`, the host waits for a GPU once, and for statistics of the rollout.

        Args:
            progress: the fraction of the run's total steps in [0, 1], which drives the schedules.
            average: called before every step, for ranks that train synchronously.
        """
        hyper = self.hyperparameters
        momentum = self.momentum if self.momentum is not None and self.momentum.weight else None
        state = self.begin_update(progress, keep_parameters=measure_update or momentum is not None)
        samples = self.gradient.load(rollout, recompute_values=False)
        details = {"explainedVariance": self.gradient.explain_variance()}
        guidance = Guidance(scheduled_learning_rate(hyper, progress))
        self.weighing.begin_update()
        # A small part of a minibatch often lacks a rare penalty, and would be scaled up as if there were none. With
        # memory a minibatch has whole columns, and centring on few of them takes the better action's lead away.
        has_few_columns = self.policy.memory is not None and hyper.minibatches > max(1, samples / MIN_EPISODES)
        is_split = self._batch is not None and self._batch.is_split
        for epoch in range(hyper.epochs):
            if epoch and hyper.recompute_advantages:
                self.gradient.load(rollout, recompute_values=True)
            if (has_few_columns or is_split) and (not epoch or hyper.recompute_advantages):
                self.weighing.add_part(self.gradient.measure_advantages(), rollout.valid.shape[1], is_split=is_split)
            if not self.descend(self.shuffle(samples, hyper.minibatches), state, guidance, average):
                break
        if momentum is not None and state.before is not None:
            momentum.extend_(self._flat.trainable, state.before)
            details["updateKl"] = self._limit_divergence(rollout, state.before)
        return self.end_update(state, details, measure_update=measure_update)

    def begin_update(self, progress: float, *, keep_parameters: bool) -> UpdateState:
        """Return the state of a new update, with the loss's schedules at `progress` in [0, 1]."""
        hyper = self.hyperparameters
        clip_range = scheduled_value(hyper.clip_range, hyper.clip_range_schedule, progress)
        objective = Objective(clip_range, scheduled_entropy_coefficient(hyper, progress))
        return UpdateState(objective, self._flat.trainable.clone() if keep_parameters else None)

    def shuffle(self, samples: int | Tensor, minibatches: int) -> tuple[Tensor, ...]:
        """Return the indices of each minibatch of one epoch, which covers the `samples` once, in random order.

        `samples` is their number, or their indices [N]. All are on the host.
        """
        count = samples if isinstance(samples, int) else len(samples)
        order = torch.randperm(count, generator=self.generator)
        return tuple((order if isinstance(samples, int) else samples[order]).tensor_split(min(minibatches, count)))

    def descend(
        self, minibatches: Iterable[Tensor], state: UpdateState, guidance: Guidance, average: Average | None = None
    ) -> bool:
        """Queue an optimiser step for each minibatch of loaded samples. Return False if the target KL stops them."""
        hyper, target, numbers = self.hyperparameters, self.hyperparameters.target_kl, self.weighing.choose()
        if numbers.restarts_optimizer and average is None:  # synchronous ranks' moments must stay equal
            for tensor in self.optimizer.state.values():
                tensor.zero_()
        objective = state.objective._replace(advantage_scale=numbers.scale, advantage_centre=numbers.centre)
        if not (is_adaptive := hyper.learning_rate_schedule == "adaptive"):
            self.learning_rate = guidance.learning_rate
        for chosen in map(self.gradient.choose, minibatches):
            if average is None and target is None:
                stride = self._choose_stride(self.scales.excess, numbers.least_limit)
                terms, norm = self._learn_step(self.gradient.obstacle)(chosen, objective, stride)
                state.terms.append(terms)
            else:  # the host decides between the step's halves
                state.terms.append(terms := self._gradient_step(self.gradient.obstacle)(chosen, objective))
                steps, kl = read_numbers((terms.steps, terms.kl))
                kl, excess = (kl, self.scales.excess) if average is None else average(steps, kl)
                is_on_policy = guidance.is_fresh and not state.gradient_norms
                if target is not None and not is_on_policy and not (guidance.has_old_steps and kl == 0):
                    if is_adaptive:
                        factor = guidance.adaptation_factor
                        self.learning_rate = adapt_learning_rate(self.learning_rate, kl, target, factor)
                    elif kl > STOPPING_FACTOR * target:
                        return False
                norm = self._optimizer_step(self._choose_stride(excess, numbers.least_limit))
            state.gradient_norms.append(norm)
        return True

    def _choose_stride(self, excess: float, least_limit: float) -> _AdamStride:
        return _AdamStride(self.learning_rate, max(excess * self.hyperparameters.max_gradient_norm, least_limit))

    def _learn(self, chosen: Chosen, objective: Objective, stride: _AdamStride) -> tuple[Terms, SupportsFloat]:
        return self.gradient.differentiate(chosen, objective), self._descend(stride)

    def _descend(self, stride: _AdamStride) -> SupportsFloat:
        return self.optimizer.step(self._flat.gradient, **stride._asdict())

    def end_update(self, state: UpdateState, further: Mapping[str, SupportsFloat], *, measure_update: bool) -> Update:
        """Return the result of an update that has seen at least one minibatch, with `further` details."""
        means, norms = self.gradient.average(state.terms), state.read_norms()
        details = {**further, "approxKl": means.kl, "clipFraction": means.clip_fraction}
        if self.policy.log_std is not None:
            details["actionStd"] = self.policy.log_std.detach().exp().mean()
        change = None
        if measure_update and state.before is not None:
            change = float(torch.linalg.vector_norm(self._flat.trainable - state.before))
        loss = A2CLoss(*map(torch.as_tensor, (means.total, means.policy, means.value, means.entropy)))
        measures = {} if self.hyperparameters.auxiliary_coefficient is None else {"auxiliaryLoss": means.auxiliary}
        return Update(loss, Step(sum(norms) / max(1, len(norms)), change), self.learning_rate, details, measures)

    @torch.no_grad()
    def _limit_divergence(self, rollout: Rollout, before: Tensor) -> Tensor:
        """Shorten the whole change since `before` [P] if its KL is too large, and return that KL before shortening.

        Momentum moves the policy after the last minibatch, where the clipped objective no longer restrains it. The KL
        grows with the square of the change. It is measured on a quarter of the simulators.
        """
        assert rollout.recording is not None
        hyper, distribution = self.hyperparameters, self.policy.actions
        chosen = slice(max(1, rollout.valid.shape[1] // 4))
        actions, behaviour = rollout.actions[:, chosen], rollout.recording.parameters[:, chosen]
        parameters = replay(self.policy, rollout, chosen, self._backend.compute_type).parameters[:-1]
        log_prob = distribution.log_prob(parameters, actions)
        kl, _ = measure_divergence(log_prob, distribution.log_prob(behaviour, actions), rollout.valid[:, chosen], 1.0)
        limit = MAX_UPDATE_KL * (hyper.clip_range**2 if hyper.target_kl is None else hyper.target_kl)
        # Without a finite measure, keep half.
        kept = torch.where(kl.isfinite(), (limit / kl.clamp(min=limit)).sqrt(), 0.5)
        self._flat.trainable.lerp_(before, 1.0 - kept)
        return kl
