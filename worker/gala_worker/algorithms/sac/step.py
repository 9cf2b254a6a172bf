"""The gradient step of soft actor-critic (Haarnoja et al. 2018, arXiv 1812.05905).

The critics, the actor and the temperature are in one vector, and make one step of one Adam together.
`algorithms/README.md` has the reasons for the constants.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import torch

from gala.spec import Hyperparameters
from gala.spec.learning import DEFAULT_TARGET_ENTROPY
from gala_worker.algorithms.optimizers.adam import AVERAGE, Adam
from gala_worker.algorithms.optimizers.rmsprop import SQUARE_AVERAGE
from gala_worker.algorithms.sac.minibatch import Losses, Minibatch
from gala_worker.algorithms.sac.pull import NOISE_PULL
from gala_worker.algorithms.sac.value_curve import ValueCurve
from gala_worker.backends.cpu import mlp_gradient
from gala_worker.model.flat import FlatState
from gala_worker.model.networks.network import Mlp
from gala_worker.model.policy import Inputs, SoftActorCritic

TARGET_RATE: Final = 0.05
"""The share by which the target critics approach the critics in a step (tau)."""
TRUNK_RATE: Final = 0.1
"""The factor on the learning rate of an image or custom network, whose layers need not be normalised."""
USUAL_SQUARE: Final = 1e-3
"""The order of a squared entry of the gradient, with rewards of the size 1."""


class SAC:
    """SAC's losses, with the optimiser of one learner."""

    def __init__(
        self, policy: SoftActorCritic, flat: FlatState, hyper: Hyperparameters, compute_type: torch.dtype
    ) -> None:
        self._policy, self._flat, self._hyper, self._compute_type = policy, flat, hyper, compute_type
        self.pull: float | None = None
        """`Pull.weight` if the policy corrects a controller. It may change between steps."""
        self.curve = ValueCurve()
        self.target_entropy = DEFAULT_TARGET_ENTROPY if hyper.target_entropy is None else hyper.target_entropy
        """For each dimension of an action. It may change between steps."""
        self.cooling = 1.0
        """A factor on the learned temperature, whose own steps could not follow a quickly falling target."""
        self._target, self._online = policy.critics.target, [each.detach() for each in policy.critics.online]
        self.optimizer = Adam(flat.trainable, epsilon=hyper.adam_epsilon)
        trunks = tuple(f"{name}." for name in ("trunk", "critic_trunk") if type(getattr(policy, name)) is not Mlp)
        self._trunks = [policy.get_parameter(it).detach() for it in flat.trainable_names if it.startswith(trunks)]
        self._earlier = [torch.empty_like(each) for each in self._trunks]
        self._checks_moments = hyper.reward_range is not None
        self._differentiate: Callable[[Minibatch], Losses] = self.differentiate
        if mlp_gradient.is_supported(policy, compute_type):
            by_hand = mlp_gradient.MlpGradient(policy, flat, self.curve)
            self._differentiate = lambda it: by_hand.differentiate(it, self.target_entropy, self.pull, self.cooling)

    def step(self, batch: Minibatch, learning_rate: float, rate_factor: float = 1.0) -> Losses:
        """Queue one gradient step; see `Adam.queue_step`. The next one may overwrite the result.

        Args:
            rate_factor: multiplies the learning rate and the rate of the targets.
        """
        losses = self._differentiate(batch)
        # A lower bound would clip just the minibatches with a penalty, and so understate it.
        rate, max_norm = rate_factor * learning_rate, batch.excess * self._hyper.max_gradient_norm
        if self._checks_moments:
            self._forget_outliers(max_norm)
        for earlier, present in zip(self._earlier, self._trunks, strict=True):
            earlier.copy_(present)
        self.optimizer.queue_step(self._flat.gradient, learning_rate=rate, max_gradient_norm=max_norm)
        for earlier, present in zip(self._earlier, self._trunks, strict=True):
            present.lerp_(earlier, 1 - TRUNK_RATE)
        torch._foreach_lerp_(self._target, self._online, rate_factor * TARGET_RATE)
        return losses

    def _forget_outliers(self, max_norm: float) -> None:
        """Replace Adam's moments if they are of rewards beyond `rewardRange`. They would stall the critics for long."""
        self._checks_moments, state = False, self.optimizer.state
        if state[SQUARE_AVERAGE].sum() > max_norm**2:
            state[AVERAGE].zero_()
            state[SQUARE_AVERAGE].clamp_(max=USUAL_SQUARE)

    def differentiate(self, batch: Minibatch) -> Losses:
        """Write the gradient of the three losses to `FlatState.gradient`."""
        critics, curve = self._policy.critics, self.curve
        temperature = critics.log_temperature.detach().exp() * self.cooling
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
            curve.follow(outputs, batch.excess)
            targets = batch.rewards + batch.discounts * (curve.decode(lower) - temperature * next_log_probs)
            errors = curve.compute_errors(outputs, targets)
        critic_loss = (errors + (outputs - outputs.detach())).square().mean()  # an error's slope is 1

        # The actor raises the mean of the critics' outputs, and its entropy.
        actions, log_probs, means = self._act(actor_inputs, noise)
        values = critics(features.detach(), actions, self._online)
        actor_loss = temperature * log_probs.mean() - values.mean()
        if self.pull is not None:
            actor_loss = actor_loss + (NOISE_PULL * actions.square() + self.pull * means.square()).sum(1).mean()

        # The temperature rises while the entropy is below its target.
        entropy = -log_probs.detach().mean()
        temperature_loss = critics.log_temperature * (entropy - self.target_entropy * noise.shape[1])

        self._flat.differentiate(critic_loss + actor_loss + temperature_loss)
        return Losses(critic_loss.detach(), actor_loss.detach(), entropy)

    def _act(self, inputs: torch.Tensor, noise: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        """Return the policy's actions [N, D], their log-densities [N], and their means [N, D] before the tanh."""
        inputs = inputs.clone()  # a user's network may change its input
        output = self._policy.run(Inputs(inputs, inputs, None), compute_type=self._compute_type, with_value=False)
        return *self._policy.actions.reparameterise(output.parameters, noise), output.parameters[:, : noise.shape[1]]

    def _read_features(self, inputs: torch.Tensor) -> torch.Tensor:
        return self._policy.run_critic_trunk(inputs.clone(), self._compute_type)
