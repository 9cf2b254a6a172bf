"""The activation cache of a whole policy: forward passes from acting, stored for learning.

Parameters do not change within a rollout, so learning can reuse the activations from acting. `act` stores them, and
`replay` returns them as one differentiable batch without running the convolutions again. The heads, the GRU and the
small trunks of vector policies are cheap, so they are recomputed for all steps at once. `compute_values` gives the
values for the rollout's returns.

`gala_worker.rollout` and `evaluation` act through the cache; `algorithms.a2c` differentiates its replay.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from gala_worker.model.batch import Replay, unroll_recurrent
from gala_worker.model.cache.convolution import ConvolutionCache
from gala_worker.model.cache.multi_input import MultiInputCache
from gala_worker.model.networks.multi_input import MultiInputTrunk
from gala_worker.model.networks.network import Nature32
from gala_worker.model.numpy import numpy_mlp
from gala_worker.model.policy import ActorCritic


class ActOutput(NamedTuple):
    """The policy's outputs for one acting step."""

    parameters: Tensor
    """[B, A'], the parameters of the action distributions, with the action mask applied."""
    state: Tensor | None
    """[B, H], the recurrent state after the step; None for a feed-forward policy."""


class ActivationCache:
    """Caches one rollout of T steps in B simulators; the next rollout overwrites it. Owned by the learner thread."""

    def __init__(
        self,
        policy: ActorCritic,
        rollout_length: int,
        num_simulators: int,
        compute_type: torch.dtype = torch.float32,
        *,
        replays: bool = True,
    ) -> None:
        """Allocate the cache. `compute_type` is the precision of the trunks, float32 or bfloat16.

        With `replays=False`, only the current step's image activations are stored, which saves 106 KB per image in
        float32.
        """
        self._policy = policy
        self._length = rollout_length
        self._batch = num_simulators
        self._compute_type = compute_type
        self._device = policy.device
        self._step = 0
        self._state = policy.initial_state(num_simulators)
        self._first_state = self._state
        self._starts = torch.ones(rollout_length, num_simulators, dtype=torch.bool, device=self._device)
        self._images: ConvolutionCache | MultiInputCache | None = None
        self._vectors: list[Tensor] = []
        self._critic_inputs: list[Tensor] = []
        """Empty unless they differ from the actor's."""
        self._masks: list[Tensor] = []
        self._values: list[Tensor] = []
        self._replays = replays
        self._num_slots = rollout_length if replays else 1
        self.numpy_mlp = numpy_mlp.NumpyMlp(policy) if numpy_mlp.is_supported(policy, compute_type) else None
        """The policy in NumPy, if it has such a form. A collector acts with it directly, and calls `store_inputs`."""
        if policy.is_convolutional and isinstance(policy.trunk, Nature32):
            self._images = ConvolutionCache(policy.trunk, self._num_slots * num_simulators, compute_type)
        elif policy.is_convolutional and isinstance(policy.trunk, MultiInputTrunk):
            self._images = MultiInputCache(policy.trunk, self._num_slots * num_simulators, compute_type)

    def begin(self) -> None:
        """Start a rollout, picking up any change of the parameters since the last one."""
        self._step = 0
        self._first_state = self._state
        self._vectors.clear()
        self._critic_inputs.clear()
        self._masks.clear()
        self._values.clear()
        if self._images is not None:
            self._images.load_weights()

    @torch.no_grad()
    def act(self, observations: Tensor, starts: Tensor, only: Tensor | None = None) -> ActOutput:
        """Run and cache one step for observations [B, ...] and starts bool [B]. The caller may then reuse both tensors.

        With `replays=False`, `only` (int64 [K]) may select the rows that matter; the other rows' images are skipped.
        """
        index = self._step % self._num_slots
        self._starts[self._step % self._length] = starts  # a recorded rollout may have become longer
        self._step += 1
        policy = self._policy
        if (mask := policy.extract_mask(observations)) is not None:
            self._masks.append(mask)
        if self.numpy_mlp is not None:
            self.numpy_mlp.refresh()
            with np.errstate(all="ignore"):
                columns, prepared = self.numpy_mlp.compute_parameters(observations.numpy())
            self._vectors.append(torch.from_numpy(prepared))
            return ActOutput(torch.from_numpy(np.ascontiguousarray(columns.T)), None)
        with self._autocast():
            inputs, critic_inputs = policy.prepare_both(observations)
            if self._images is None:
                is_new = policy.normalisation is not None and critic_inputs is inputs
                self._vectors.append(inputs if is_new else inputs.clone())
                features = policy.trunk(inputs)
                if policy.critic_trunk is not None:  # `compute_values` runs the critic on all steps at once
                    if critic_inputs is not inputs:
                        self._critic_inputs.append(critic_inputs.clone())
                    if policy.memory is not None:
                        features = self._state = policy.advance_state(features, self._state, starts)
                    return ActOutput(policy.apply_mask(policy.compute_action_parameters(features), mask), self._state)
            elif only is not None:
                selected = self._images.forward(inputs[only], slice(0, len(only)))
                features = selected.new_zeros(self._batch, selected.shape[1]).index_copy_(0, only, selected)
            else:
                slot = slice(index * self._batch, (index + 1) * self._batch)
                features = self._images.forward(inputs, slot)
            output = policy.apply_heads(features, None, self._state, starts)
        self._values.append(output.value)
        self._state = output.state
        return ActOutput(policy.apply_mask(output.parameters, mask), output.state)

    @torch.no_grad()
    def compute_values(self, observations: Tensor, starts: Tensor) -> Tensor:
        """Return the values [T + 1, B] of the cached steps and, as the bootstrap, of the observations after the last.

        The arguments are as for `act`. Nothing is cached.
        """
        policy = self._policy
        with self._autocast():
            inputs, critic_inputs = policy.prepare_both(observations)
            if self._images is not None:
                features = self._images.forward(inputs, None)
            else:
                if policy.critic_trunk is not None:
                    joined = torch.cat([*(self._critic_inputs or self._vectors), critic_inputs])
                    return policy.compute_values(policy.critic_trunk(joined)).view(-1, self._batch)
                features = policy.trunk(inputs)
            last = policy.apply_heads(features, None, self._state, starts).value
        return torch.stack([*self._values, last])

    def store_inputs(self, inputs: Tensor, masks: Tensor | None) -> None:
        """Cache all steps of a feed-forward MLP at once, instead of `act`. See `cached_inputs` for the shapes."""
        self._vectors = [inputs]
        self._masks = [] if masks is None else [masks]

    def cached_inputs(self) -> tuple[Tensor, Tensor | None]:
        """Return the cached inputs [T * B, D] of an MLP, and the action masks [T * B, A], if any."""
        return _join(self._vectors), _join(self._masks) if self._masks else None

    def stacked_vectors(self) -> Tensor:
        """Return the vector part [T, B, D] of the cached trunk inputs. Not for image-only observations."""
        if isinstance(self._images, MultiInputCache):
            return self._images.vectors.view(self._length, self._batch, -1)
        return self._policy.input_vector(torch.unflatten(_join(self._vectors), 0, (-1, self._batch)))

    def replay(self) -> Replay:
        """Return the cached steps as one differentiable batch. Convolutional trunks require `replays=True`."""
        policy = self._policy
        critic_features: Tensor | None = None
        with self._autocast():
            if self._images is not None:
                assert self._replays
                features = self._images.replay()
            else:
                inputs = _join(self._vectors)
                features = policy.trunk(inputs)
                if policy.critic_trunk is not None:
                    critic_features = policy.critic_trunk(_join(self._critic_inputs) if self._critic_inputs else inputs)
            if policy.memory is None:
                output = policy.apply_heads(features, critic_features, None, None)
                parameters, values = output.parameters, output.value
            else:
                features = features.reshape(self._length, self._batch, -1)
                parameters, values = unroll_recurrent(
                    policy, features, self._starts, self._first_state, critic_features
                )
        shape = (self._length, self._batch)
        masks = _join(self._masks).view(*shape, -1) if self._masks else None
        return Replay(policy.apply_mask(parameters.reshape(*shape, -1), masks), values.reshape(shape))

    def _autocast(self) -> AbstractContextManager[object]:
        """Return the autocast context for the layers left to autograd.

        The layers after a convolutional trunk are too small to gain from bfloat16.
        """
        if self._compute_type == torch.float32 or self._images is not None:
            return nullcontext()
        return torch.autocast(self._device.type, self._compute_type)


def _join(steps: list[Tensor]) -> Tensor:
    return steps[0] if len(steps) == 1 else torch.cat(steps)
