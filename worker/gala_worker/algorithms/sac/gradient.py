"""The three losses of soft actor-critic and their gradient, by autograd. A backend may build a faster subclass."""

from __future__ import annotations

import torch

from gala_worker.algorithms.sac.minibatch import Losses, Minibatch, Terms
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

    def differentiate(self, batch: Minibatch, terms: Terms) -> None:
        """Write the gradient of the three losses to `FlatState.gradient`. It is a step function."""
        critics = self._policy.critics
        temperature = critics.log_temperature.detach().exp() * terms.cooling
        actor_inputs, next_actor_inputs = batch.actor_inputs.chunk(2)
        critic_inputs, next_critic_inputs = batch.critic_inputs.chunk(2)
        noise, next_noise = batch.noise.chunk(2)

        # The critics approach the reward plus the soft value of the next observation.
        with torch.no_grad():
            next_actions, next_log_probs, _ = self._act(next_actor_inputs, next_noise)
            lower = critics(self._read_features(next_critic_inputs), next_actions, critics.target).amin(0)
        features = self._read_features(critic_inputs)
        outputs = critics(features, batch.actions, critics.online)
        with torch.no_grad():
            curvature = self._curve.follow(outputs, terms.bend)
            targets = batch.rewards + batch.discounts * (decode(lower, curvature) - temperature * next_log_probs)
            errors = compute_errors(outputs, targets, curvature)
        critic_loss = (errors + (outputs - outputs.detach())).square().mean()  # an error's slope is 1

        # The actor raises the mean of the critics' outputs, and its entropy.
        actions, log_probs, means = self._act(actor_inputs, noise)
        values = critics(features.detach(), actions, self._online)
        actor_loss = temperature * log_probs.mean() - values.mean()
        if terms.pull is not None:
            actor_loss = actor_loss + (NOISE_PULL * actions.square() + terms.pull * means.square()).sum(1).mean()

        # The temperature rises while the entropy is below its target.
        entropy = -log_probs.detach().mean()
        temperature_loss = critics.log_temperature * (entropy - terms.target_entropy * noise.shape[1])

        self._flat.differentiate(critic_loss + actor_loss + temperature_loss)
        torch.stack((critic_loss.detach(), actor_loss.detach(), entropy), out=self._losses)

    def _act(self, inputs: torch.Tensor, noise: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        """Return the policy's actions [N, D], their log-densities [N], and their means [N, D] before the tanh."""
        inputs = inputs.clone()  # a user's network may change its input
        output = self._policy.run(Inputs(inputs, inputs, None), compute_type=self._compute_type, with_value=False)
        return *self._policy.actions.reparameterise(output.parameters, noise), output.parameters[:, : noise.shape[1]]

    def _read_features(self, inputs: torch.Tensor) -> torch.Tensor:
        return self._policy.run_critic_trunk(inputs.clone(), self._compute_type)
