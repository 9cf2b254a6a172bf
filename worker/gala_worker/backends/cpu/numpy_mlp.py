"""The built-in MLP policy in NumPy, with a hand-written backward pass.

A small network's time goes into torch's dispatch and autograd's bookkeeping, not into arithmetic, so this module
replaces all stages of `ActorCritic`, to rounding and on views of the same parameters. `NumpyActor` acts with it, and
`NumpyLoss` learns with it. A stage or setting that it does not implement must be listed in `is_supported`.

Shapes: samples are columns, as in inputs [D, N] and parameters [A', N], because NumPy reduces a short last axis slowly.
All numbers are float32. Non-finite values propagate as in torch; callers silence NumPy's warnings about them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from gala_worker.backends.cpu.numpy_distributions import NUMPY_FORMS, Array
from gala_worker.model.distributions import MASKED_LOGIT
from gala_worker.model.networks.network import Mlp
from gala_worker.model.normalisation.vectors import CLIP, EPSILON, MAX_PLAIN_VARIANCE, MISSING, compute_growth
from gala_worker.model.policy import ActorCritic, PolicyNetwork

# OpenBLAS starts threads for products of more than 262,144 multiplications, and in older versions for more than 9,216
# with a vector.
_MAX_MATRIX_PRODUCT: Final = 1 << 18
_MAX_VECTOR_PRODUCT: Final = 1 << 13
_MIN_LARGE_LAYER: Final = 1 << 16
"""The number of activations in a layer from which passes over memory cost more than calls do. Such batches are computed
with torch's fused operations and with samples as rows, in which its matrix products are faster."""


def is_supported(policy: PolicyNetwork, compute_type: torch.dtype) -> bool:
    """Return whether `NumpyMlp` can stand in for `policy`: the feed-forward built-in MLP, in float32 on a CPU."""
    return (
        type(policy) is ActorCritic
        and type(policy.trunk) is type(policy.critic_trunk) is Mlp
        and len(policy.feeds) == 1  # the critic has the actor's inputs
        and policy.device.type == "cpu"
        and policy.memory is None
        and policy.policy_layers is None
        and policy.value_layers is None
        and policy.trunk.activation in (torch.tanh, torch.relu)
        and type(policy.actions) in NUMPY_FORMS
        and compute_type == policy.value_head.weight.dtype == torch.float32
        and all(each.requires_grad or name in policy.frozen_tensors for name, each in policy.named_parameters())
    )


def multiply(left: Array, right: Array, out: Array | None = None) -> Array:
    """Return the matrix product of `left` [M, K] and `right` [K, N]. `out` must be contiguous.

    Larger products go to torch, which keeps to the learner's thread budget. NumPy's BLAS would use threads of its own,
    which spin on cores that the simulators and other learners need.
    """
    rows, columns = len(left), right.shape[1]
    if left.size * columns <= (_MAX_VECTOR_PRODUCT if 1 in (rows, columns) else _MAX_MATRIX_PRODUCT):
        return left.dot(right) if out is None else left.dot(right, out)
    out = np.empty((rows, columns), np.float32) if out is None else out
    torch.mm(torch.from_numpy(left), torch.from_numpy(right), out=torch.from_numpy(out))
    return out


class Layers:
    """A trunk and its head. The arrays are views of their parameters."""

    def __init__(self, trunk: Mlp, head: nn.Linear) -> None:
        layers: list[Any] = [*trunk.layers, head]
        self.parameters: list[Tensor] = [each for layer in layers for each in (layer.weight, layer.bias)]
        """The weight and the bias of each layer, from the input to the head."""
        self._layers = [(layer.weight.detach().numpy(), layer.bias.detach().numpy()[:, None]) for layer in layers]
        self._is_tanh = trunk.activation is torch.tanh
        self._tensors = [(layer.weight.detach(), layer.bias.detach()) for layer in layers]
        self._min_large_batch = _MIN_LARGE_LAYER // max(len(weight) for weight, _ in self._layers)

    def forward(self, inputs: Array) -> list[Array]:
        """Return the activations for inputs [D, N]: the inputs, each hidden layer [H, N], and the head's outputs."""
        if inputs.shape[1] > self._min_large_batch:
            return self._forward_large(inputs)
        activations, hidden = [inputs], inputs
        for weight, bias in self._layers:
            hidden = multiply(weight, hidden)
            hidden += bias
            activations.append(hidden)
            if len(activations) > len(self._layers):
                break
            if self._is_tanh:
                np.tanh(hidden, out=hidden)
            else:
                np.maximum(hidden, 0.0, out=hidden)
        return activations

    def backward(self, activations: Sequence[Array], gradient: Array, out: Sequence[Array]) -> None:
        """Write the gradients of `parameters` to `out`, given the `gradient` of the head's outputs.

        The hidden `activations`, which come from `forward`, are overwritten.
        """
        if gradient.shape[1] > self._min_large_batch:
            self._backward_large(activations, gradient, out)
            return
        for index in range(len(self._layers) - 1, -1, -1):
            inputs = activations[index]
            multiply(gradient, inputs.T, out[2 * index])
            np.add.reduce(gradient, 1, out=out[2 * index + 1])
            if index == 0:
                break
            gradient = multiply(self._layers[index][0].T, gradient)
            if self._is_tanh:
                gradient *= np.subtract(1.0, np.square(inputs, out=inputs), out=inputs)
            else:
                gradient *= inputs > 0.0

    def _forward_large(self, inputs: Array) -> list[Array]:
        activations, hidden = [inputs], torch.from_numpy(inputs.T)
        for weight, bias in self._tensors[:-1]:
            hidden = torch.addmm(bias, hidden, weight.T)
            activations.append(hidden.numpy().T)
            if self._is_tanh:
                np.tanh(activations[-1], out=activations[-1])
            else:
                hidden.relu_()
        weight, bias = self._tensors[-1]
        return [*activations, torch.addmm(bias[:, None], weight, hidden.T).numpy()]

    def _backward_large(self, activations: Sequence[Array], gradient: Array, out: Sequence[Array]) -> None:
        rows, aten = torch.from_numpy(gradient.T), torch.ops.aten
        for index in range(len(self._tensors) - 1, -1, -1):
            inputs = torch.from_numpy(activations[index].T)
            torch.mm(rows.T, inputs, out=torch.from_numpy(out[2 * index]))
            torch.sum(rows, 0, out=torch.from_numpy(out[2 * index + 1]))
            if index == 0:
                break
            rows = rows @ self._tensors[index][0]
            if self._is_tanh:
                aten.tanh_backward.grad_input(rows, inputs, grad_input=rows)
            else:
                aten.threshold_backward.grad_input(rows, inputs, 0.0, grad_input=rows)


class NumpyMlp:
    """A policy for which `is_supported` is true. Changes of its parameters in place take effect at once."""

    def __init__(self, policy: PolicyNetwork) -> None:
        assert isinstance(policy, ActorCritic)
        self.policy = policy
        self.distribution = NUMPY_FORMS[type(policy.actions)](policy.actions)
        self._probe = policy.value_head.weight
        self._address: int | None = None
        self._scaled = b""
        """The variances that the present scale was computed from."""
        self.refresh()

    def refresh(self) -> None:
        """Read the observation statistics again, and follow parameters that `FlatState` has moved since."""
        if self._address != self._probe.data_ptr():
            self._bind()
        if self._statistics is not None and (content := (variance := self._statistics[1]).tobytes()) != self._scaled:
            self._scaled, self._scale = content, 1.0 / np.sqrt(np.minimum(variance, MAX_PLAIN_VARIANCE) + EPSILON)
            if variance.max() > MAX_PLAIN_VARIANCE:
                self._scale *= compute_growth(variance, -0.5)

    def _bind(self) -> None:
        policy = self.policy
        assert isinstance(policy.trunk, Mlp)
        assert isinstance(policy.critic_trunk, Mlp)
        self._address = self._probe.data_ptr()
        self.actor = Layers(policy.trunk, policy.policy_head)
        self.critic = Layers(policy.critic_trunk, policy.value_head)
        self.num_inputs = self.actor.parameters[0].shape[1]
        self._log_std = None if policy.log_std is None else policy.log_std.detach().numpy()[:, None]
        self._statistics = None
        if (normalisation := policy.normalisation) is not None:
            self._statistics = normalisation.mean.numpy(), normalisation.variance.numpy()

    def prepare(self, observations: npt.NDArray[Any]) -> tuple[Array, npt.NDArray[np.bool_] | None]:
        """Split observations [N, ...] into new rows of trunk inputs [N, D] and of legal actions [N, A], if masked."""
        rows, masks = observations.reshape(len(observations), -1), None
        reader = self.policy.reader
        if rows.shape[1] > (size := self.num_inputs if reader is None else reader.num_bytes):
            rows, masks = rows[:, :size], rows[:, size:] != 0
        inputs = rows.astype(np.float32) if reader is None else reader.extract_array(rows)
        if self._statistics is not None:
            inputs -= self._statistics[0]
            inputs *= self._scale
            np.minimum(np.maximum(inputs, -CLIP, out=inputs), CLIP, out=inputs)
            np.copyto(inputs, MISSING, where=np.isnan(inputs))
        return inputs, masks

    def to_parameters(self, outputs: Array, masks: npt.NDArray[np.bool_] | None) -> Array:
        """Return the action-distribution parameters [A', N] for the policy head's outputs and the masks [A, N]."""
        if masks is not None and self.policy.actions.num_switches:
            return np.where(masks[1::2], np.where(masks[::2], outputs, -MASKED_LOGIT), MASKED_LOGIT)
        if masks is not None:
            return np.where(masks, np.maximum(outputs, MASKED_LOGIT / 2), MASKED_LOGIT)
        if self._log_std is None:
            return outputs
        parameters = np.empty((2 * len(outputs), outputs.shape[1]), np.float32)
        parameters[: len(outputs)], parameters[len(outputs) :] = outputs, self._log_std
        return parameters

    def compute_parameters(self, observations: npt.NDArray[Any]) -> tuple[Array, Array]:
        """Return the action-distribution parameters [A', N] and the trunk inputs [N, D] for observations [N, ...]."""
        inputs, masks = self.prepare(observations)
        return self.to_parameters(self.actor.forward(inputs.T)[-1], None if masks is None else masks.T), inputs
