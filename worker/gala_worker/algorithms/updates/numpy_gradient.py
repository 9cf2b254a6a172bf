"""The targets, losses and gradients of A2C and PPO for the built-in MLP, in NumPy and without autograd.

The results equal those of `returns`, `losses` and `ppo.ppo_loss` to rounding; those modules define them, and serve all
other networks. Invalid transitions are left out instead of masked.

Shapes: N transitions, which are rows here and columns within `gala_worker.model.numpy.numpy_mlp`.
"""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

import numpy as np
import torch

from gala.spec import Hyperparameters
from gala_worker.algorithms.updates.losses import NORMALISATION_EPSILON, A2CLoss
from gala_worker.flat import FlatState
from gala_worker.model.distributions import MASKED_LOGIT
from gala_worker.model.numpy.numpy_distributions import Array
from gala_worker.model.numpy.numpy_mlp import NumpyMlp
from gala_worker.rollout import Rollout

Losses = tuple[float, float, float, float]
"""The fields of `A2CLoss` as numbers."""


class Transitions(NamedTuple):
    """The T * B transitions of a rollout, time first."""

    inputs: Array
    """[N, D], the trunks' inputs."""
    masks: Array | None
    """bool [N, A], the legal actions."""
    actions: Array
    returns: Array
    advantages: Array
    valid: Array
    behaviour_log_prob: Array | None = None
    """For PPO only."""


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


def to_loss(losses: Losses | Array) -> A2CLoss:
    """Return the losses as tensors without a graph."""
    return A2CLoss(*[torch.from_numpy(np.array(loss, np.float32)) for loss in losses])


class NumpyGradient:
    """Writes the gradient of one policy's loss to `flat.gradient`. Callers silence NumPy's floating-point warnings."""

    def __init__(self, mlp: NumpyMlp, flat: FlatState, hyperparameters: Hyperparameters) -> None:
        """`flat` holds the parameters of `mlp.policy`."""
        mlp.refresh()
        self.mlp = mlp
        self.divergence = 0.0, 0.0
        """The approximate KL and the clip fraction of the last `differentiate`; see `ppo.measure_divergence`."""
        self._hyper = hyperparameters
        self._gradient = flat.gradient.numpy()
        self._of_actor = [flat.gradient_of(parameter).numpy() for parameter in mlp.actor.parameters]
        self._of_critic = [flat.gradient_of(parameter).numpy() for parameter in mlp.critic.parameters]
        self._of_log_std = None if mlp.policy.log_std is None else flat.gradient_of(mlp.policy.log_std).numpy()

    def read_cached(self, rollout: Rollout) -> Transitions:
        """Return a rollout's transitions with the inputs that acting saw, for A2C."""
        inputs, masks = rollout.cache.cached_inputs()
        return self._read(rollout, inputs.numpy(), None if masks is None else masks.numpy())

    def read_recorded(self, rollout: Rollout) -> Transitions:
        """Return a recorded rollout's transitions, normalised with the current statistics, for PPO."""
        assert rollout.recording is not None
        self.mlp.refresh()
        transitions = self._read(rollout, *self.mlp.prepare(_flatten(rollout.recording.observations.numpy()[:-1])))
        behaviour = np.ascontiguousarray(_flatten(rollout.recording.parameters.numpy()).T)
        log_prob = self.mlp.distribution.evaluate(behaviour, transitions.actions).log_prob
        return transitions._replace(behaviour_log_prob=log_prob)

    def _read(self, rollout: Rollout, inputs: Array, masks: Array | None) -> Transitions:
        returns, advantages = compute_targets(rollout, self._hyper.discount, self._hyper.gae_lambda)
        actions, valid = _flatten(rollout.actions.numpy()), rollout.valid.numpy().ravel()
        return Transitions(inputs, masks, actions, returns.ravel(), advantages.ravel(), valid)

    def recompute_targets(self, transitions: Transitions, rollout: Rollout) -> Transitions:
        """Return the transitions of a recorded rollout with the returns and advantages of the present critic."""
        assert rollout.recording is not None
        inputs = np.concatenate((transitions.inputs, self.mlp.prepare(rollout.recording.observations.numpy()[-1])[0]))
        values = torch.from_numpy(self.mlp.critic.forward(inputs.T)[-1].reshape(rollout.values.shape))
        returns, advantages = compute_targets(
            replace(rollout, values=values), self._hyper.discount, self._hyper.gae_lambda
        )
        return transitions._replace(returns=returns.ravel(), advantages=advantages.ravel())

    def differentiate(
        self,
        transitions: Transitions,
        chosen: Array,
        clip_range: float | None = None,
        entropy_coefficient: float | None = None,
    ) -> Losses:
        """Compute the loss and the gradient of the valid transitions with the indices `chosen`.

        With a `clip_range`, the objective is PPO's, and advantages are normalised if the hyperparameters say so.
        `entropy_coefficient` replaces that of the hyperparameters.
        """
        mlp, hyper, count = self.mlp, self._hyper, len(chosen)
        entropy_coefficient = hyper.entropy_coefficient if entropy_coefficient is None else entropy_coefficient
        self.divergence = 0.0, 0.0
        if count == 0:
            self._gradient.fill(0.0)
            return 0.0, 0.0, 0.0, 0.0
        weight = 1.0 if hyper.loss_reduction == "sum" else 1.0 / count
        inputs = transitions.inputs.take(chosen, 0).T
        masks = None if transitions.masks is None else transitions.masks.take(chosen, 0).T

        activations = mlp.actor.forward(inputs)
        parameters = mlp.to_parameters(activations[-1], masks)
        log_prob, entropy, backward = mlp.distribution.evaluate(parameters, transitions.actions.take(chosen, 0))
        advantages = transitions.advantages.take(chosen)
        if clip_range is None:
            objective, by_log_prob = log_prob * advantages, advantages
        else:
            assert transitions.behaviour_log_prob is not None
            if hyper.normalize_advantages and count > 1:
                advantages -= _sum(advantages) / count
                advantages /= (_sum(np.square(advantages)) / (count - 1)) ** 0.5 + NORMALISATION_EPSILON
            log_ratio = log_prob - transitions.behaviour_log_prob.take(chosen)
            ratio = np.exp(log_ratio)
            clipped = np.minimum(np.maximum(ratio, 1.0 - clip_range), 1.0 + clip_range)
            self.divergence = _sum(ratio - 1.0 - log_ratio) / count, np.count_nonzero(clipped != ratio) / count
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
        errors = activations[-1] - transitions.returns.take(chosen)
        mlp.critic.backward(activations, (2.0 * weight * hyper.value_coefficient) * errors, self._of_critic)

        policy, value, mean_entropy = -_sum(objective) / count, _sum(np.square(errors)) / count, _sum(entropy) / count
        total = policy + hyper.value_coefficient * value - entropy_coefficient * mean_entropy
        return total * count * weight, policy, value, mean_entropy


def _sum(numbers: Array) -> float:
    return float(np.add.reduce(numbers, None))


def _flatten(array: Array) -> Array:
    """Reshape [T, B, ...] to [T * B, ...]."""
    return array.reshape(-1, *array.shape[2:])
