"""`SacGradient` for the built-in MLP, with a hand-written backward pass on buffers that are allocated once.

A small network's time goes into autograd's bookkeeping and into temporaries. The base class defines the result,
and a test compares the two. N is the size of a minibatch, and D that of an action.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Final

import torch
from torch import Tensor

from gala_worker.algorithms.sac.gradient import SacGradient
from gala_worker.algorithms.sac.minibatch import Minibatch, SacTerms
from gala_worker.algorithms.sac.pull import NOISE_PULL
from gala_worker.algorithms.sac.value_curve import ValueCurve, compute_errors, decode
from gala_worker.model.distributions import HALF_LOG_TAU, MAX_LOG_STD, MIN_LOG_STD
from gala_worker.model.flat import FlatState
from gala_worker.model.networks.critics import NORM_EPSILON
from gala_worker.model.networks.network import Mlp
from gala_worker.model.policy import SoftActorCritic
from gala_worker.system.hardware.backend import Number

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
    """Both critics on N rows. The three passes of a gradient step share these buffers, which stay in the cache."""

    def __init__(self, online: Sequence[Tensor], size: int, action_size: int) -> None:
        new, weights = online[0].new_empty, online[::2]
        self._outputs = [new(2, size, weight.shape[2]) for weight in weights]
        self._inputs = [new(2, size, weights[0].shape[1]), *self._outputs[:-1]]
        self._gradients = [*map(torch.empty_like, self._outputs)]
        self._scales = [new(2, size, 1) for _ in weights[:-1]]
        self._dots, self._by_actions, self._epsilon = (
            new(2, size, 1),
            new(2, size, action_size),
            new(()).fill_(NORM_EPSILON),
        )
        self._features, self._actions = self._inputs[0][..., :-action_size], self._inputs[0][..., -action_size:]
        self._transposed = [weights[0][:, -action_size:].mT, *(each.mT for each in online[1:])]
        self.values, self.by_values = self._outputs[-1][..., 0], self._gradients[-1][..., 0]
        """[2, N], the result of `forward`, and the gradient that `backward` starts from."""

    def forward(self, features: Tensor, actions: Tensor, tensors: Sequence[Tensor]) -> Tensor:
        """Return `Critics.forward`."""
        self._features.copy_(features)
        self._actions.copy_(actions)
        for index, scale in enumerate(self._scales):
            weight, bias = tensors[2 * index : 2 * index + 2]
            hidden = torch.baddbmm(bias, self._inputs[index], weight, out=self._outputs[index]).relu_()
            torch.linalg.vector_norm(hidden, dim=2, keepdim=True, out=scale)
            hidden.mul_(torch.addcmul(self._epsilon, scale, scale, value=1 / hidden.shape[2], out=scale).rsqrt_())
        torch.baddbmm(tensors[-1], self._inputs[-1], tensors[-2], out=self._outputs[-1])
        return self.values

    def backward(self, of_parameters: Sequence[Tensor] | None) -> Tensor:
        """Write the gradients of the online critics' parameters, or else return that of the actions [2, N, D]."""
        for index in reversed(range(len(self._outputs))):
            gradient, inputs = self._gradients[index], self._inputs[index]
            weight, bias = self._transposed[2 * index : 2 * index + 2]
            if of_parameters is not None:
                torch.bmm(inputs.mT, gradient, out=of_parameters[2 * index])
                torch.sum(gradient, 1, keepdim=True, out=of_parameters[2 * index + 1])
            if index == 0:
                break
            # RMSNorm's backward pass needs inputs . earlier, which is gradient . (inputs @ weight). Without the bias,
            # that product would be 0 for a normalised layer, whose result does not depend on its scale.
            earlier, dots = self._gradients[index - 1], self._dots
            if gradient is self._gradients[-1]:
                torch.mul(gradient, weight, out=earlier)
                torch.sub(bias, self._outputs[-1], out=dots).mul_(gradient)
            else:
                torch.bmm(gradient, weight, out=earlier)
                torch.bmm(gradient, bias, out=dots)
            earlier.addcmul_(inputs, dots, value=1 / inputs.shape[2]).mul_(self._scales[index - 1])
            aten.threshold_backward.grad_input(earlier, inputs, 0.0, grad_input=earlier)
        return self._by_actions if of_parameters else torch.bmm(gradient, weight, out=self._by_actions)


class MlpGradient(SacGradient):
    """The gradient of a policy that `is_supported`. The first minibatch decides the size of the buffers."""

    def __init__(self, policy: SoftActorCritic, flat: FlatState, curve: ValueCurve, compute_type: torch.dtype) -> None:
        super().__init__(policy, flat, curve, compute_type)
        self._target, self._size = policy.critics.target, 0
        assert isinstance(policy.trunk, Mlp)
        layers: list[Any] = [*policy.trunk.layers, policy.policy_head]
        self._actor = [(layer.weight.detach(), layer.weight.detach().T, layer.bias.detach()) for layer in layers]
        self._of_actor = [(flat.gradient_of(layer.weight), flat.gradient_of(layer.bias)) for layer in layers]
        self._of_critics = [flat.gradient_of(each) for each in policy.critics.online]
        self._of_temperature = flat.gradient_of(policy.critics.log_temperature)
        self._log_temperature = policy.critics.log_temperature.detach()
        self._is_tanh = policy.trunk.activation is torch.tanh

    def _allocate(self, batch: Minibatch) -> None:
        new = batch.rewards.new_empty
        n, d = batch.actions.shape
        self._size = n
        self._hidden = [new(2 * n, len(bias)) for _, _, bias in self._actor]
        self._by_hidden = [new(n, len(bias)) for _, _, bias in self._actor]
        self._encoded, self._std, self._normal, self._actions, self._terms = new(5, 2 * n, d)
        self._log_probs, self._targets, self._temperature = new(2 * n), new(n), new(())
        self._critics = _CriticPass(self._online, n, d)

    @torch.no_grad()
    def differentiate(self, batch: Minibatch, terms: SacTerms) -> None:
        if len(batch.actions) != self._size:
            self._allocate(batch)
        n, critics, losses, pull = self._size, self._critics, self.losses, terms.pull
        temperature = torch.exp(self._log_temperature, out=self._temperature).mul_(terms.cooling)
        features, next_features = batch.critic_inputs.chunk(2)
        self._act(batch)

        lower = torch.minimum(*critics.forward(next_features, self._actions[n:], self._target), out=self._targets)
        outputs = critics.forward(features, batch.actions, self._online)
        curvature = self._curve.follow(outputs, terms.bend)
        targets = decode(lower, curvature)
        targets.addcmul_(self._log_probs[n:], temperature, value=-1).mul_(batch.discounts).add_(batch.rewards)
        errors = compute_errors(outputs, targets, curvature, out=critics.by_values)
        torch.dot(errors.view(-1), errors.view(-1), out=losses.critic).mul_(1 / (2 * n))
        errors.mul_(1 / n)
        critics.backward(self._of_critics)

        values = critics.forward(features, self._actions[:n], self._online)
        torch.sum(self._log_probs[:n], 0, out=losses.entropy).mul_(-1 / n)
        torch.sum(values, (0, 1), out=losses.actor).mul_(-1 / (2 * n)).addcmul_(temperature, losses.entropy, value=-1)
        critics.by_values.fill_(-1 / (2 * n))
        by_actions, of_second_critic = critics.backward(None)
        by_actions.add_(of_second_critic)
        if pull is not None:
            actions, means = self._actions[:n], self._hidden[-1][:n, : by_actions.shape[1]]
            losses.actor.add_(NOISE_PULL * actions.square().sum() + pull * means.square().sum(), alpha=1 / n)
            by_actions.add_(actions, alpha=2 * NOISE_PULL / n)
        self._backward_actor(batch, by_actions, pull)

        torch.sub(losses.entropy, terms.target_entropy * batch.noise.shape[1], out=self._of_temperature)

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

    def _backward_actor(self, batch: Minibatch, by_actions: Tensor, pull: Number | None) -> None:
        n, d = batch.actions.shape
        gradient, actions = self._by_hidden[-1], self._actions[:n]
        aten.tanh_backward.grad_input(by_actions, actions, grad_input=by_actions)
        gradient[:, :d] = by_actions.addcmul_(actions, self._temperature, value=2 / n)
        if pull is not None:
            gradient[:, :d].add_(self._hidden[-1][:n, :d], alpha=2 * float(pull) / n)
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
