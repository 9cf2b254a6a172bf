"""The policy as a stepper runs it: in NumPy for the built-in MLP on a CPU, and otherwise in torch.

Shapes: K of the B simulators act at once. A batch is an array for `NumpyActor`, and a tensor for `TorchActor`.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from gala_worker.environments.base import Flags
from gala_worker.environments.pool.simulators import Rows
from gala_worker.environments.spaces.tensors import is_tensor, map_leaves
from gala_worker.model import ActorCritic
from gala_worker.model.cache.rollout import ActivationCache
from gala_worker.model.numpy.numpy_mlp import NumpyMlp


class ActionChoice(NamedTuple):
    """The policy's outputs for K simulators."""

    actions: Any
    parameters: Any
    values: Any
    """None if `Actor.compute_values` does not need them."""
    states: Tensor | None = None
    """The recurrent states before the step; None in a fixed segment, which needs only its first."""


class Actor(Protocol):
    """Chooses the actions of a segment, and then computes its values."""

    state: Tensor | None
    """[B, H], the recurrent state after the last `act`."""

    def begin(self, *, is_fixed: bool) -> None:
        """Start a segment. It `is_fixed` if all simulators step together and the parameters do not change.

        Its forward passes are then stored in the `ActivationCache`.
        """

    def read(self, observations: Any, cleared: Flags | None) -> Any:
        """Return observations [K, ...] as a batch, with zeros in the `cleared` rows. It may be a view of them."""

    def act(self, observations: Any, starts: Flags, rows: Rows) -> tuple[ActionChoice, Any]:
        """Sample the actions of some `rows`. The second result has them in the form that the simulators take."""

    def compute_values(self, observations: Any, values: Any, last: Tensor, starts: Flags) -> Tensor:
        """Return the segment's values [S + 1, B].

        Args:
            observations, values: [S + 1, B, ...], as far as the collector has stored them.
            last, starts: [B, ...], the inputs after the last step.
        """


def to_device(array: npt.NDArray[Any] | Tensor, device: torch.device, *, copy: bool = True) -> Tensor:
    """Return `array` on the device. If it is there already, `copy=False` shares its memory.

    Transfers to a GPU go through pinned memory, which torch's allocator caches, so that the host does not block.
    """
    if isinstance(array, Tensor):
        return array.to(device, copy=copy)
    if device.type == "cuda":
        return torch.from_numpy(array).pin_memory().to(device, non_blocking=True)
    return torch.from_numpy(array.copy(order="K") if copy else array)


class NumpyActor:
    """An `Actor` that uses tensors only for its results."""

    state: Tensor | None = None

    def __init__(self, mlp: NumpyMlp, cache: ActivationCache, generator: torch.Generator) -> None:
        self._mlp, self._cache, self._generator = mlp, cache, generator

    def begin(self, *, is_fixed: bool) -> None:
        self._inputs: list[Any] | None = [] if is_fixed else None

    def read(self, observations: Any, cleared: Flags | None) -> Any:
        batch = observations.numpy() if isinstance(observations, Tensor) else observations
        if cleared is not None:
            batch = batch.copy()
            batch[cleared] = 0
        return batch

    def act(self, observations: Any, starts: Flags, rows: Rows) -> tuple[ActionChoice, Any]:
        mlp = self._mlp
        mlp.refresh()
        with np.errstate(all="ignore"):  # not around the simulators, whose warnings are the user's
            columns, inputs = mlp.compute_parameters(observations)
            actions = mlp.distribution.sample(columns, self._generator)
        if self._inputs is not None:
            self._inputs.append(inputs)
        return ActionChoice(actions, columns.T, None), mlp.distribution.to_environment(actions)

    @np.errstate(all="ignore")
    def compute_values(self, observations: Any, values: Any, last: Tensor, starts: Flags) -> Tensor:
        mlp, batch = self._mlp, len(starts)
        mlp.refresh()
        inputs, masks = mlp.prepare(observations.reshape(-1, *observations.shape[2:]))
        if self._inputs is not None:  # in the first rollout, each step has had other statistics
            inputs = np.concatenate([*self._inputs, inputs[-batch:]])
            legal = None if masks is None else torch.from_numpy(masks[:-batch])
            self._cache.store_inputs(torch.from_numpy(inputs[:-batch]), legal)
        return torch.from_numpy(mlp.critic.forward(inputs.T)[-1].reshape(-1, batch))


class TorchActor:
    """An `Actor` for any policy and device. Nothing but `to_environment` makes the host wait for a GPU."""

    def __init__(
        self,
        policy: ActorCritic,
        cache: ActivationCache,
        generator: torch.Generator,
        *,
        num_simulators: int,
        compute_type: torch.dtype,
        steps_on_device: bool,
    ) -> None:
        """With `steps_on_device`, the simulators take their actions as tensors on the GPU."""
        self._policy, self._cache, self._generator, self._compute_type = policy, cache, generator, compute_type
        self._device, self._columns = policy.device, np.arange(num_simulators)
        self.state = policy.initial_state(num_simulators)
        self._unused_starts = torch.ones(num_simulators, dtype=torch.bool, device=self._device)
        self._convert: Callable[[Tensor], Any] = policy.actions.to_environment
        if steps_on_device:
            moved = copy.copy(policy.actions)
            vars(moved).update(map_leaves(lambda each: each.to(self._device) if is_tensor(each) else each, vars(moved)))
            self._convert = moved.to_space

    def begin(self, *, is_fixed: bool) -> None:
        self._is_fixed = is_fixed
        if is_fixed:
            self._cache.begin(self.state)

    def read(self, observations: Any, cleared: Flags | None) -> Any:
        batch = to_device(observations, self._device, copy=False)
        if cleared is None:
            return batch
        return batch.masked_fill(to_device(cleared, self._device).view(-1, *[1] * (batch.ndim - 1)), 0)

    @torch.no_grad()
    def act(self, observations: Any, starts: Flags, rows: Rows) -> tuple[ActionChoice, Any]:
        policy, values, before = self._policy, None, None
        if self._is_fixed:
            parameters, self.state = self._cache.act(observations, self._upload_starts(starts))
        else:
            inputs = policy.prepare_inputs(observations.clone())  # a user's network may change its input
            trunk, is_shared = self._run_padded if self._device.type == "cuda" else None, policy.critic_trunk is None
            if self.state is not None:
                own = to_device(self._columns[rows], self._device)
                before = self.state.index_select(0, own)
            parameters, value, after = policy.run(
                inputs, before, self._upload_starts(starts), self._compute_type, trunk=trunk, with_value=is_shared
            )
            if self.state is not None and after is not None:
                self.state = self.state.index_copy(0, own, after)
            values = value if is_shared else None
        actions = policy.actions.sample_rows(parameters, self._columns[rows], len(self._columns), self._generator)
        return ActionChoice(actions, parameters, values, before), self._convert(actions)

    @torch.no_grad()
    def compute_values(self, observations: Any, values: Any, last: Tensor, starts: Flags) -> Tensor:
        policy = self._policy
        if self._is_fixed:
            return self._cache.compute_values(last, self._upload_starts(starts))
        if policy.critic_trunk is None:
            return torch.as_tensor(values)
        inputs = policy.prepare_inputs(observations.flatten(0, 1).clone())
        return policy.run_critic(inputs.critic, self._compute_type).view(-1, len(starts))

    def _run_padded(self, inputs: Tensor) -> Tensor:
        """Run the trunk with rows repeated up to a power of two or B.

        cuDNN and `torch.compile` prepare each batch size anew, while the simulators wait.
        """
        num = len(inputs)
        size = min(1 << (num - 1).bit_length(), len(self._columns))
        features: Tensor = self._policy.trunk(inputs if size == num else torch.cat((inputs, inputs[: size - num])))
        return features[:num]

    def _upload_starts(self, starts: Flags) -> Tensor:
        return self._unused_starts if self.state is None else to_device(starts, self._device)
