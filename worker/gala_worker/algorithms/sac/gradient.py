"""The three losses of soft actor-critic and their gradient, by autograd. A backend may build a faster subclass."""

from __future__ import annotations

import torch

from gala_worker.algorithms.sac.minibatch import Losses, Minibatch, SacTerms
from gala_worker.algorithms.sac.pull import NOISE_PULL
from gala_worker.algorithms.sac.value_curve import ValueCurve, compute_errors, decode
from gala_worker.model.flat import FlatState
from gala_worker.model.policy import Inputs, SoftActorCritic


class SacGradient:
    """Differentiates the losses of one learner's policy."""

    def __init__(self, policy: SoftActorCritic, flat: FlatState, curve: ValueCurve, compute_type: torch.dtype) -> None:
        self._policy, self._flat, self._curve, self._compute_type = policy, flat, curve, compute_type
        self._online = [each.detach() for each in policy.critics.online]
        self._losses = flat.gradient.new_zeros(len(Losses._fields))
        self.losses = Losses(*self._losses)
        """Those of the last minibatch. The next one overwrites them."""

    def differentiate(self, batch: Minibatch, terms: SacTerms) -> None:
        """Write the gradient of the three losses to `FlatState.gradient`. It is a step function."""
        critics = self._policy.critics
        temperature = critics.log_temperature.detach().exp() * terms.cooling
        actor_inputs, next_actor_inputs = batch.actor_inputs.chunk(2)
        critic_inputs, next_critic_inputs = batch.critic_inputs.chunk(2)
        with torch.no_grad():
            next_parameters = self._run_actor(next_actor_inputs)
        parameters, action_size = self._run_actor(actor_inputs), batch.actions.shape[1]
        sampled = self._policy.actions.reparameterise(torch.cat((parameters, next_parameters)), batch.noise)
        (actions, next_actions), (log_probs, next_log_probs) = (each.chunk(2) for each in sampled)

        # The critics approach the reward plus the soft value of the next observation.
        with torch.no_grad():
            lower = critics(self._read_features(next_critic_inputs), next_actions, critics.target).amin(0)
        features = self._read_features(critic_inputs)
        outputs = critics(features, batch.actions, critics.online)
        with torch.no_grad():
            curvature = self._curve.follow(outputs, terms.bend)
            targets = batch.rewards + batch.discounts * (decode(lower, curvature) - temperature * next_log_probs)
            errors = compute_errors(outputs, targets, curvature)
        critic_loss = (errors + (outputs - outputs.detach())).square().mean()  # an error's slope is 1

        # The actor raises the mean of the critics' outputs, and its entropy.
        values = critics(features.detach(), actions, self._online)
        log_prob = log_probs.mean()
        actor_loss = temperature * log_prob - values.mean()
        if terms.pull is not None:
            means = parameters[:, :action_size]
            actor_loss = actor_loss + (NOISE_PULL * actions.square() + terms.pull * means.square()).sum(1).mean()

        # The temperature rises while the entropy is below its target.
        entropy = -log_prob.detach()
        temperature_loss = critics.log_temperature * (entropy - terms.target_entropy * action_size)

        self._flat.differentiate(critic_loss + actor_loss + temperature_loss)
        torch.stack((critic_loss.detach(), actor_loss.detach(), entropy), out=self._losses)

    def _run_actor(self, inputs: torch.Tensor) -> torch.Tensor:
        """Return the parameters [N, 2 D] of the actions' distributions."""
        inputs = inputs.clone()  # a user's network may change its input
        return self._policy.run(Inputs(inputs, inputs, None), compute_type=self._compute_type, with_value=False)[0]

    def _read_features(self, inputs: torch.Tensor) -> torch.Tensor:
        return self._policy.run_critic_trunk(inputs.clone(), self._compute_type)
