"""`SAC.differentiate` for the built-in MLP, with a hand-written backward pass that allocates no tensors.

A small network's time goes into autograd's bookkeeping and into temporaries. `SAC.differentiate` defines the result,
and a test compares the two. N is the size of a minibatch, and D that of an action.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Final

import torch
from torch import Tensor

from gala_worker.algorithms.replay.minibatch import Losses, Minibatch
from gala_worker.model.distributions import HALF_LOG_TAU, MAX_LOG_STD, MIN_LOG_STD
from gala_worker.model.flat import FlatState
from gala_worker.model.networks.critics import NORM_EPSILON
from gala_worker.model.networks.network import Mlp
from gala_worker.model.policy import SoftActorCritic

aten: Final = torch.ops.aten
_HALF_RANGE: Final = (MAX_LOG_STD - MIN_LOG_STD) / 2


def is_supported(policy: SoftActorCritic, compute_type: torch.dtype) -> bool:
    """Return whether `MlpGradient` implements the policy."""
    return (
        type(policy.trunk) is type(policy.critic_trunk) is Mlp
        and policy.trunk.activation in (torch.tanh, torch.relu)
        and policy.policy_layers is None
        and compute_type == torch.float32
        and all(each.requires_grad or name in policy.frozen_tensors for name, each in policy.named_parameters())
    )


class _CriticPass:
    """The forward pass of both critics on fixed inputs [2, R, I], with its activations."""

    def __init__(self, inputs: Tensor, tensors: Sequence[Tensor]) -> None:
        self.layers = list(zip(tensors[::2], tensors[1::2], strict=True))
        rows = inputs.shape[1]
        self.normalised = [inputs.new_empty(2, rows, weight.shape[2]) for weight, _ in self.layers[:-1]]
        self.scales = [inputs.new_empty(2, rows, 1) for _ in self.normalised]
        self.inputs = [inputs, *map(torch.empty_like, self.normalised)]
        """Those of each layer."""
        self.values = inputs.new_empty(2, rows, 1)
        self._epsilon = inputs.new_full((), NORM_EPSILON)

    def forward(self) -> None:
        for index, (hidden, scale) in enumerate(zip(self.normalised, self.scales, strict=True)):
            weight, bias = self.layers[index]
            torch.baddbmm(bias, self.inputs[index], weight, out=hidden)
            torch.linalg.vector_norm(hidden, dim=2, keepdim=True, out=scale)
            hidden.mul_(torch.addcmul(self._epsilon, scale, scale, value=1 / hidden.shape[2], out=scale).rsqrt_())
            torch.clamp_min(hidden, 0.0, out=self.inputs[index + 1])
        torch.baddbmm(self.layers[-1][1], self.inputs[-1], self.layers[-1][0], out=self.values)


class MlpGradient:
    """The gradient of a policy that `is_supported`. The first minibatch decides the size of the buffers."""

    def __init__(self, policy: SoftActorCritic, flat: FlatState, target_entropy: float) -> None:
        self._policy, self._target_entropy, self._size = policy, target_entropy, 0
        assert isinstance(policy.trunk, Mlp)
        layers: list[Any] = [*policy.trunk.layers, policy.policy_head]
        self._actor = [(layer.weight.detach(), layer.weight.detach().T, layer.bias.detach()) for layer in layers]
        self._of_actor = [(flat.gradient_of(layer.weight), flat.gradient_of(layer.bias)) for layer in layers]
        self._of_critics = [flat.gradient_of(each) for each in policy.critics.online]
        self._of_temperature = flat.gradient_of(policy.critics.log_temperature)
        self._log_temperature = policy.critics.log_temperature.detach()
        self._is_tanh = policy.trunk.activation is torch.tanh

    def _allocate(self, batch: Minibatch) -> None:
        new, critics = batch.rewards.new_empty, self._policy.critics
        n, d = self._size, _ = batch.actions.shape
        self._hidden = [new(2 * n, len(bias)) for _, _, bias in self._actor]
        self._by_hidden = [new(n, len(bias)) for _, _, bias in self._actor]
        self._encoded, self._std, self._normal, self._actions, self._terms = new(5, 2 * n, d)
        self._log_probs, self._targets, self._temperature = new(2 * n), new(n), new(())
        self._losses = Losses(new(()), new(()), new(()))
        self._features = features = batch.critic_inputs.shape[1]
        self._rows = new(2, 3 * n, features + d)
        """The stored steps, then the policy's actions at their observations, and then at the next ones."""
        self._online = _CriticPass(self._rows[:, : 2 * n], [each.detach() for each in critics.online])
        self._target = _CriticPass(self._rows[:, 2 * n :], critics.target)
        self._by_critic = [*map(torch.empty_like, self._online.normalised), new(2, 2 * n, 1)]
        self._by_critic[-1][:, n:] = -1 / (2 * n)  # the actor's loss
        self._dots, self._by_actions = new(2, 2 * n, 1), new(2, n, d)

    @torch.no_grad()
    def differentiate(self, batch: Minibatch) -> Losses:
        """See `SAC.differentiate`. The next call overwrites the result."""
        if len(batch.actions) != self._size:
            self._allocate(batch)
        n, rows, features, losses = self._size, self._rows, self._features, self._losses
        temperature = torch.exp(self._log_temperature, out=self._temperature)
        self._act(batch)
        rows[:, :n, :features], rows[:, :n, features:] = batch.critic_inputs[:n], batch.actions
        rows[:, n:, :features], rows[:, n:, features:] = batch.critic_inputs, self._actions
        self._online.forward()
        self._target.forward()

        targets = torch.amin(self._target.values[..., 0], 0, out=self._targets)
        targets.addcmul_(self._log_probs[n:], temperature, value=-1).mul_(batch.discounts).add_(batch.rewards)
        values = self._online.values[..., 0]
        errors = torch.sub(values[:, :n], targets, out=self._by_critic[-1][:, :n, 0])
        torch.linalg.vector_norm(errors, out=losses.critic).square_().div_(2 * n)
        errors.div_(n)
        torch.sum(self._log_probs[:n], 0, out=losses.entropy).div_(-n)
        torch.sum(values[:, n:], (0, 1), out=losses.actor).div_(-2 * n).addcmul_(temperature, losses.entropy, value=-1)
        torch.sub(losses.entropy, self._target_entropy, out=self._of_temperature)
        self._backward_critics()
        self._backward_actor(batch)
        return losses

    def _act(self, batch: Minibatch) -> None:
        """Compute `SquashedGaussian.reparameterise` for all 2 N inputs."""
        inputs, d = batch.actor_inputs, batch.actions.shape[1]
        for (_, transposed, bias), hidden in zip(self._actor, self._hidden, strict=True):
            inputs = torch.addmm(bias, inputs, transposed, out=hidden)
            if hidden is not self._hidden[-1]:
                hidden.tanh_() if self._is_tanh else hidden.relu_()
        encoded, terms = torch.tanh(inputs[:, d:], out=self._encoded), self._terms
        log_std = torch.mul(encoded, _HALF_RANGE, out=terms).add_(MIN_LOG_STD + _HALF_RANGE)
        normal = torch.addcmul(inputs[:, :d], torch.exp(log_std, out=self._std), batch.noise, out=self._normal)
        torch.tanh(normal, out=self._actions)
        terms.addcmul_(batch.noise, batch.noise, value=0.5).sub_(normal, alpha=2)
        terms.sub_(aten.softplus.out(normal, -2, 20, out=normal), alpha=-4)  # it gives softplus(-2 x) / -2
        torch.sum(terms, 1, out=self._log_probs).neg_().sub_(d * (HALF_LOG_TAU + 2 * math.log(2)))

    def _backward_critics(self) -> None:
        """Pass the first N rows' gradient to the critics' parameters, and the other rows' to the actions."""
        n, online = self._size, self._online
        for index in reversed(range(len(online.layers))):
            gradient, (weight, _), inputs = self._by_critic[index], online.layers[index], online.inputs[index]
            torch.bmm(inputs[:, :n].mT, gradient[:, :n], out=self._of_critics[2 * index])
            torch.sum(gradient[:, :n], 1, keepdim=True, out=self._of_critics[2 * index + 1])
            if index == 0:
                torch.bmm(gradient[:, n:], weight[:, self._features :].mT, out=self._by_actions)
                break
            earlier, normalised = self._by_critic[index - 1], online.normalised[index - 1]
            (torch.mul if weight.shape[2] == 1 else torch.bmm)(gradient, weight.mT, out=earlier)
            torch.sum(inputs.mul_(earlier), 2, keepdim=True, out=self._dots)  # the inputs are not needed again
            aten.threshold_backward.grad_input(earlier, normalised, 0.0, grad_input=earlier)
            earlier.addcmul_(normalised, self._dots, value=-1 / earlier.shape[2]).mul_(online.scales[index - 1])

    def _backward_actor(self, batch: Minibatch) -> None:
        n, d = batch.actions.shape
        gradient, actions, by_actions = self._by_hidden[-1], self._actions[:n], self._by_actions[0]
        by_actions.add_(self._by_actions[1])
        aten.tanh_backward.grad_input(by_actions, actions, grad_input=by_actions)
        gradient[:, :d] = by_actions.addcmul_(actions, self._temperature, value=2 / n)
        by_actions.mul_(self._std[:n]).mul_(batch.noise[:n]).sub_(self._temperature, alpha=1 / n).mul_(_HALF_RANGE)
        gradient[:, d:] = aten.tanh_backward.grad_input(by_actions, self._encoded[:n], grad_input=by_actions)
        for index in reversed(range(len(self._actor))):
            inputs = (self._hidden[index - 1] if index else batch.actor_inputs)[:n]
            torch.mm(gradient.T, inputs, out=self._of_actor[index][0])
            torch.sum(gradient, 0, out=self._of_actor[index][1])
            if index:
                gradient = torch.mm(gradient, self._actor[index][0], out=self._by_hidden[index - 1])
                if self._is_tanh:
                    aten.tanh_backward.grad_input(gradient, inputs, grad_input=gradient)
                else:
                    aten.threshold_backward.grad_input(gradient, inputs, 0.0, grad_input=gradient)
