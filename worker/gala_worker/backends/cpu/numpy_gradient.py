"""The targets, losses and gradients of A2C and PPO for the built-in MLP, in NumPy and without autograd.

The results equal those of `A2CGradient` and `PPOGradient` to rounding; those define them, and serve all
other networks. Invalid transitions are left out instead of masked.

Shapes: N transitions, which are rows here and columns within `gala_worker.backends.cpu.numpy_mlp`.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from gala.spec import Hyperparameters
from gala_worker.algorithms.a2c.gradient import A2CGradient
from gala_worker.algorithms.ppo.gradient import Chosen, PPOGradient, Terms
from gala_worker.algorithms.updates.losses import NORMALISATION_EPSILON, A2CLoss, compute_explained_variance
from gala_worker.algorithms.updates.scales import RunningScales
from gala_worker.backends.cpu.actors import MlpInputs
from gala_worker.backends.cpu.numpy_distributions import Array
from gala_worker.backends.cpu.numpy_mlp import NumpyMlp
from gala_worker.model import PolicyNetwork
from gala_worker.model.distributions import MASKED_LOGIT
from gala_worker.model.flat import FlatState
from gala_worker.rollout import Rollout


class FlatRollout(NamedTuple):
    """The T * B transitions of a rollout, time first."""

    inputs: Array
    """[N, D], the trunks' inputs."""
    masks: Array | None
    """bool [N, A], the legal actions."""
    actions: Array
    returns: Array
    advantages: Array
    valid: Array
    values: Array
    """Those from acting."""
    behaviour_log_prob: Array | None = None
    """For PPO only."""
    recent: Array | None = None


def compute_targets(rollout: Rollout, discount: float, gae_lambda: float | None) -> tuple[Array, Array]:
    """Return the returns and advantages [T, B] of `returns.compute_targets`."""
    rewards, values, terminated = rollout.rewards.numpy(), rollout.values.numpy(), rollout.terminated.numpy()
    ended = terminated | rollout.truncated.numpy()
    baseline, bootstrap = values[:-1], np.where(terminated, 0.0, discount * values[1:])
    if gae_lambda is None:
        ended[-1] = True
        returns = _accumulate(rewards + np.where(ended, bootstrap, 0.0), ended, discount)
        return returns, returns - baseline
    advantages = _accumulate(rewards - baseline + bootstrap, ended, discount * gae_lambda)
    return advantages + baseline, advantages


def _accumulate(terms: Array, ended: Array, factor: float) -> Array:
    """Replace terms [T, B] with their discounted sums up to the next end, and return them."""
    continues, following = ~ended, terms[-1]
    for t in range(len(terms) - 2, -1, -1):
        row = terms[t]
        following = np.add(row, factor * following, out=row, where=continues[t])
    return terms


class NumpyLoss:
    """The losses of a policy whose parameters are in `flat`."""

    def __init__(
        self, policy: PolicyNetwork, flat: FlatState, hyperparameters: Hyperparameters, scales: RunningScales
    ) -> None:
        mlp = self.mlp = NumpyMlp(policy)
        self._hyper, self._scales = hyperparameters, scales
        self._gradient = flat.gradient.numpy()
        self._of_actor = [flat.gradient_of(parameter).numpy() for parameter in mlp.actor.parameters]
        self._of_critic = [flat.gradient_of(parameter).numpy() for parameter in mlp.critic.parameters]
        self._of_log_std = None if mlp.policy.log_std is None else flat.gradient_of(mlp.policy.log_std).numpy()

    def read(self, rollout: Rollout, valued: Rollout, inputs: Array, masks: Array | None) -> FlatRollout:
        """Return the transitions of `rollout`, with the targets that follow from the values of `valued`."""
        returns, advantages = compute_targets(valued, self._hyper.discount, self._hyper.gae_lambda)
        actions, valid = _flatten(rollout.actions.numpy()), rollout.valid.numpy().ravel()
        values = rollout.values.numpy()[:-1].ravel()
        advantages = self._scales.add(rollout, returns.ravel(), advantages.ravel(), valid, lambda: inputs)
        return FlatRollout(inputs, masks, actions, returns.ravel(), advantages, valid, values)

    def differentiate(
        self,
        transitions: FlatRollout,
        chosen: Array,
        clip_range: float | None,
        entropy_coefficient: float,
        scale: float | None = None,
        centre: float | None = None,
    ) -> Terms:
        """Differentiate on the valid transitions `chosen`: PPO's loss with a `clip_range`, and otherwise A2C's."""
        mlp, hyper, count = self.mlp, self._hyper, len(chosen)
        if count == 0:
            self._gradient.fill(0.0)
            return Terms(0.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0)
        weight = 1.0 if hyper.loss_reduction == "sum" else 1.0 / count
        inputs = transitions.inputs.take(chosen, 0).T
        masks = None if transitions.masks is None else transitions.masks.take(chosen, 0).T

        activations = mlp.actor.forward(inputs)
        parameters = mlp.to_parameters(activations[-1], masks)
        log_prob, entropy, backward = mlp.distribution.evaluate(parameters, transitions.actions.take(chosen, 0))
        advantages = transitions.advantages.take(chosen)
        if clip_range is None:
            objective, by_log_prob, kl, clip_fraction = log_prob * advantages, advantages, 0.0, 0.0
        else:
            assert transitions.behaviour_log_prob is not None
            if hyper.normalize_advantages and count > 1:
                advantages -= _sum(advantages) / count if centre is None else centre
                advantages /= (scale or (_sum(np.square(advantages)) / (count - 1)) ** 0.5) + NORMALISATION_EPSILON
            log_ratio = log_prob - transitions.behaviour_log_prob.take(chosen)
            ratio = np.exp(log_ratio)
            clipped = np.minimum(np.maximum(ratio, 1.0 - clip_range), 1.0 + clip_range)
            divergences = ratio - 1.0 - log_ratio
            if transitions.recent is not None:
                divergences = divergences[transitions.recent.take(chosen)]
            kl, clip_fraction = _sum(divergences) / max(1, len(divergences)), np.count_nonzero(clipped != ratio) / count
            unclipped, objective = ratio * advantages, clipped * advantages
            by_log_prob = unclipped * (unclipped <= objective)  # a product, so that NaN reaches the gradient
            np.minimum(unclipped, objective, out=objective)
        gradient = backward(-weight * by_log_prob, -weight * entropy_coefficient)
        if masks is not None:
            gradient *= parameters > MASKED_LOGIT / 2
        if self._of_log_std is not None:
            np.add.reduce(gradient[len(self._of_log_std) :], 1, out=self._of_log_std)
        mlp.actor.backward(activations, gradient[: len(activations[-1])], self._of_actor)

        activations = mlp.critic.forward(inputs)
        slope: Any
        values, slope = activations[-1], 2.0 * weight * hyper.value_coefficient
        if clip_range is not None and (bound := hyper.value_clip_range) is not None:
            acted = transitions.values.take(chosen)
            values = np.clip(values, acted - bound, acted + bound)
            slope = np.float32(slope) * (values == activations[-1])
        errors = values - transitions.returns.take(chosen)
        mlp.critic.backward(activations, slope * errors, self._of_critic)

        policy, value, mean_entropy = -_sum(objective) / count, _sum(np.square(errors)) / count, _sum(entropy) / count
        total = policy + hyper.value_coefficient * value - entropy_coefficient * mean_entropy
        return Terms(total * count * weight, policy, value, mean_entropy, kl, clip_fraction, count)


class NumpyA2CGradient(A2CGradient):
    """Learns from the inputs with which a `NumpyActor` has acted."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._loss = NumpyLoss(self._policy, self._flat, self._hyper, self._scales)

    @np.errstate(all="ignore")
    def load(self, rollout: Rollout) -> Any:
        assert isinstance(rollout.cache, MlpInputs)
        return self._loss.read(rollout, rollout, rollout.cache.inputs, rollout.cache.masks)

    @np.errstate(all="ignore")
    def differentiate(self, steps: Any, entropy_coefficient: Any) -> A2CLoss:
        terms = self._loss.differentiate(steps, steps.valid.nonzero()[0], None, entropy_coefficient)
        return A2CLoss(*[torch.from_numpy(np.array(loss, np.float32)) for loss in terms[: len(A2CLoss._fields)]])


class NumpyPPOGradient(PPOGradient):
    """Prepares a rollout's inputs once for all its minibatches."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._loss = NumpyLoss(self._policy, self._flat, self._hyper, self._scales)

    @np.errstate(all="ignore")
    def load(self, rollout: Rollout, *, recompute_values: bool) -> int:
        mlp, recording, valued, count = self._loss.mlp, rollout.recording, rollout, rollout.valid.numel()
        assert recording is not None
        mlp.refresh()
        inputs, masks = mlp.prepare(_flatten(recording.observations.numpy()))
        if recompute_values:
            values = mlp.critic.forward(inputs.T)[-1].reshape(rollout.values.shape)
            valued = replace(rollout, values=torch.from_numpy(values))
        transitions = self._loss.read(rollout, valued, inputs[:count], None if masks is None else masks[:count])
        behaviour = np.ascontiguousarray(_flatten(recording.parameters.numpy()).T)
        log_prob = mlp.distribution.evaluate(behaviour, transitions.actions).log_prob
        recent = None if rollout.recent is None else rollout.recent.numpy().ravel()
        self._loaded = transitions._replace(behaviour_log_prob=log_prob, recent=recent)
        return count

    @np.errstate(all="ignore")
    def differentiate(self, chosen: Chosen, objective: Any) -> Terms:
        indices = chosen.indices.numpy()
        return self._loss.differentiate(self._loaded, indices[self._loaded.valid[indices]], *objective)

    def explain_variance(self) -> Tensor:
        loaded = self._loaded
        return compute_explained_variance(*map(torch.from_numpy, (loaded.returns, loaded.advantages, loaded.valid)))

    @np.errstate(all="ignore")
    def measure_advantages(self) -> tuple[float, float]:
        advantages = self._loaded.advantages[self._loaded.valid]
        return (float(advantages.mean()), float(advantages.var())) if len(advantages) else (0.0, 0.0)

    @np.errstate(all="ignore")
    def average(self, terms: list[Terms]) -> Terms:
        return Terms(*torch.from_numpy(np.mean(np.array(terms), 0, dtype=np.float32)).unbind())


def _sum(numbers: Array) -> float:
    return float(np.add.reduce(numbers, None))


def _flatten(array: Array) -> Array:
    """Reshape [T, B, ...] to [T * B, ...]."""
    return array.reshape(-1, *array.shape[2:])
