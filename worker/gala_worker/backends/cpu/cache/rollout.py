"""The activation cache of a whole policy: forward passes from acting, stored for learning.

Parameters do not change within a rollout, so learning can reuse the activations from acting. `act` stores them, and
`replay` returns them as one differentiable batch without running the convolutions again. Both are `PolicyNetwork.run`
with a cache in place of a convolutional trunk. Other trunks and later stages are recomputed, for all steps at once.

`CachingActor` and evaluations act through the cache; `CachedA2CGradient` differentiates its replay.
"""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from gala_worker.backends.cpu.cache.convolution import ConvolutionCache
from gala_worker.backends.cpu.cache.multi_input import MultiInputCache
from gala_worker.model.batch import Replay, split_steps
from gala_worker.model.networks.multi_input import MultiInputTrunk
from gala_worker.model.networks.network import Nature32
from gala_worker.model.policy import EMPTY, Inputs, PolicyNetwork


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
        policy: PolicyNetwork,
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
        self._compute_type = torch.float32 if policy.is_convolutional else compute_type  # `_images` convert their own
        self._step = 0
        self._state = policy.initial_state(num_simulators)
        self._first_state = self._state
        self._starts = torch.ones(rollout_length, num_simulators, dtype=torch.bool, device=policy.device)
        self._images: ConvolutionCache | MultiInputCache | None = None
        self._vectors: list[Tensor] = []
        self._critic_inputs: list[Tensor] = []
        """Empty unless they differ from the actor's."""
        self._masks: list[Tensor] = []
        self._values: list[Tensor] = []
        self._replays = replays
        self._num_slots = rollout_length if replays else 1
        if policy.is_convolutional and isinstance(policy.trunk, Nature32):
            self._images = ConvolutionCache(policy.trunk, self._num_slots * num_simulators, compute_type)
        elif policy.is_convolutional and isinstance(policy.trunk, MultiInputTrunk):
            self._images = MultiInputCache(policy.trunk, self._num_slots * num_simulators, compute_type)

    def begin(self, state: Tensor | None = None) -> None:
        """Start a rollout, picking up any change of the parameters. A `state` [B, H] replaces the last step's."""
        self._step = 0
        self._first_state = self._state = self._state if state is None else state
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
        first = self._step % self._num_slots * self._batch
        self._starts[self._step % self._length] = starts  # a recorded rollout may have become longer
        self._step += 1
        policy, trunk = self._policy, None
        inputs = policy.prepare_inputs(observations)
        if inputs.mask is not None:
            self._masks.append(inputs.mask)
        if self._images is not None:
            trunk = partial(self._convolve, first, only)
        elif inputs.critic is inputs.actor:
            self._vectors.append(inputs.actor.clone() if policy.normalisation is None else inputs.actor)
        else:
            self._vectors.append(inputs.actor.clone())
            self._critic_inputs.append(inputs.critic.clone())
        is_shared = policy.critic_trunk is None  # `compute_values` runs a separate critic on all steps at once
        output = policy.run(inputs, self._state, starts, self._compute_type, trunk=trunk, with_value=is_shared)
        self._values.append(output.value)
        self._state = output.state
        return ActOutput(output.parameters, output.state)

    def _convolve(self, first: int, only: Tensor | None, inputs: Tensor) -> Tensor:
        """Return the features [B, H] of one step, and cache them from row `first`. Rows outside `only` get zeros."""
        assert self._images is not None
        if only is None:
            return self._images.forward(inputs, slice(first, first + self._batch))
        selected = self._images.forward(inputs[only], slice(0, len(only)))
        return selected.new_zeros(self._batch, selected.shape[1]).index_copy_(0, only, selected)

    @torch.no_grad()
    def compute_values(self, observations: Tensor, starts: Tensor) -> Tensor:
        """Return the values [T + 1, B] of the cached steps and, as the bootstrap, of the observations after the last.

        The arguments are as for `act`. Nothing is cached.
        """
        policy, inputs = self._policy, self._policy.prepare_inputs(observations)
        if policy.critic_trunk is not None:
            joined = torch.cat([*(self._critic_inputs or self._vectors), inputs.critic])
            return policy.run_critic(joined, self._compute_type).view(-1, self._batch)
        trunk = None if self._images is None else partial(self._images.forward, slot=None)
        last = policy.run(inputs, self._state, starts, self._compute_type, trunk=trunk).value
        return torch.stack([*self._values, last])

    def cached_inputs(self) -> tuple[Tensor, Tensor | None]:
        """Return the cached inputs [T * B, ...], `EMPTY` for a convolutional trunk, and any action masks [T * B, A]."""
        return _join(self._vectors or [EMPTY]), _join(self._masks) if self._masks else None

    def stacked_vectors(self) -> Tensor:
        """Return the vector part [T, B, D] of the cached trunk inputs. Not for image-only observations."""
        if isinstance(self._images, MultiInputCache):
            return self._images.vectors.view(self._length, self._batch, -1)
        return self._policy.input_vector(torch.unflatten(_join(self._vectors), 0, (-1, self._batch)))

    def replay(self) -> Replay:
        """Return the cached steps as one differentiable batch. Convolutional trunks require `replays=True`."""
        images, (vectors, masks) = self._images, self.cached_inputs()
        assert images is None or self._replays
        inputs = Inputs(vectors, _join(self._critic_inputs) if self._critic_inputs else vectors, masks)
        trunk = None if images is None else lambda _: images.replay()
        output = self._policy.run(inputs, self._first_state, self._starts, self._compute_type, trunk=trunk)
        return split_steps(output, self._starts.shape)


def _join(steps: list[Tensor]) -> Tensor:
    return steps[0] if len(steps) == 1 else torch.cat(steps)
