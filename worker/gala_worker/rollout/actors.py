"""The policy as a stepper runs it. `Actor._choose` is the step function of acting, on any device.

Shapes: K of the B simulators act at once. A batch is a tensor, or an array for the CPU's `NumpyActor`.
"""

from __future__ import annotations

import copy
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from gala_worker.environments.base import Flags
from gala_worker.environments.pool.simulators import Rows
from gala_worker.environments.spaces.tensors import is_tensor, map_leaves
from gala_worker.model import PolicyNetwork
from gala_worker.model.distributions import ActionDistribution
from gala_worker.rollout.records import ForwardCache
from gala_worker.system.hardware.backend import Backend
from gala_worker.system.hardware.transfer import download, upload


class ActionChoice(NamedTuple):
    """The policy's outputs for K simulators."""

    actions: Any
    parameters: Any
    values: Any
    """None if `Actor.compute_values` does not need them."""
    states: Tensor | None = None
    """The recurrent states before the step; None if a cache has the segment's first."""


class Actor:
    """Chooses the actions of a segment, and then computes its values. The host waits only for the actions."""

    cache: ForwardCache | None = None
    """The forward passes of a whole rollout, if this actor keeps them. Learning otherwise needs a `Recording`."""
    needs_observations = True
    """Whether `compute_values` reads all of a segment's."""
    downloads_choices = False
    """Whether the wait for the simulators' actions also brings `ActionChoice.parameters`, and both stay arrays."""

    def __init__(
        self,
        policy: PolicyNetwork,
        backend: Backend,
        generator: torch.Generator,
        *,
        num_simulators: int,
        cached_steps: int = 0,
    ) -> None:
        """`cached_steps` is the length of a rollout whose gradient may be computed from `cache`; 0 if none will be."""
        self._policy, self._backend, self._generator = policy, backend, generator
        self._columns = np.arange(num_simulators)
        self.state = policy.initial_state(num_simulators)
        """[B, H], the recurrent state after the last `act`. It is changed in place."""
        self._on_device: ActionDistribution | None = None
        self._choose_step = backend.compile(self._choose, "acting", generator=generator)
        self._value_step = backend.compile(self._estimate, "the critic")

    def keep_actions_on_device(self) -> None:
        """Give the simulators their actions as tensors on the device."""
        moved = self._on_device = copy.copy(self._policy.actions)
        vars(moved).update(map_leaves(lambda it: it.to(self._backend.device) if is_tensor(it) else it, vars(moved)))

    def begin(self, *, is_fixed: bool) -> None:
        """Start a segment. It `is_fixed` if all simulators step together and the parameters do not change."""

    def read(self, observations: Any, cleared: Flags | None) -> Any:
        """Return observations [K, ...] as a batch, with zeros in the `cleared` rows. The next step may overwrite it."""
        return self._backend.receive(observations if cleared is None else clear_rows(observations, cleared))

    def act(self, observations: Any, starts: Flags | Tensor, rows: Rows) -> tuple[ActionChoice, Any]:
        """Sample the actions of some `rows`. The second result has them in the form that the simulators take."""
        distribution, own = self._policy.actions, self._columns[rows]
        noise = distribution.advance_noise(own, len(self._columns), self._generator)
        memory = None if self.state is None else (torch.as_tensor(starts), torch.from_numpy(own))
        if memory is None and not isinstance(rows, slice):
            choice, converted = self._choose_padded(observations, noise), None
        else:
            choice, converted = self._choose_step(observations, memory, noise)
        if converted is not None:
            return choice, converted
        actions, *parameters = download([choice.actions, choice.parameters][: 1 + self.downloads_choices])
        choice = ActionChoice(actions, parameters[0], None) if self.downloads_choices else choice
        return choice, distribution.to_environment(torch.from_numpy(actions))

    def _choose_padded(self, observations: Tensor, noise: Tensor | None) -> ActionChoice:
        """Choose for independent simulators, which answer in any number. A GPU needs a graph for each batch size."""
        num = len(observations)
        if len(order := self._backend.pad(torch.arange(num))) == num:
            return self._choose_step(observations, None, noise)[0]
        order = upload(order, self._backend.device)
        choice, _ = self._choose_step(observations[order], None, None if noise is None else noise[order])
        return ActionChoice(
            choice.actions[:num], choice.parameters[:num], None if choice.values is None else choice.values[:num]
        )

    @torch.no_grad()
    def _choose(
        self, observations: Tensor, memory: tuple[Tensor, Tensor] | None, noise: Tensor | None
    ) -> tuple[ActionChoice, Tensor | None]:
        """A recurrent policy's `memory` has the starts [K] and the rows [K]."""
        policy, before, starts = self._policy, None, None
        inputs = policy.prepare_inputs(observations.clone())  # a user's network may change its input
        if memory is not None and self.state is not None:
            before, starts = self.state.index_select(0, memory[1]), memory[0]
        is_shared = policy.critic_trunk is None
        parameters, value, after = policy.run(inputs, before, starts, self._backend.compute_type, with_value=is_shared)
        if memory is not None and self.state is not None and after is not None:
            self.state.index_copy_(0, memory[1], after)
        actions = policy.actions.sample_with(parameters, noise, self._generator)
        converted = None if self._on_device is None else self._on_device.to_space(actions)
        return ActionChoice(actions, parameters, value if is_shared else None, before), converted

    def compute_values(self, observations: Any, values: Any, last: Tensor, starts: Flags, *, has_last: bool) -> Tensor:
        """Return the segment's values [S + 1, B].

        Args:
            observations, values: [S + 1, B, ...], as far as the collector has stored them.
            last, starts: [B, ...], the inputs after the last step. If it `has_last`, they have been acted on.
        """
        if self._policy.critic_trunk is not None:
            return self._value_step(observations.flatten(0, 1), None).view(-1, len(starts))
        if not has_last:
            values[-1] = self._value_step(last, None if self.state is None else torch.from_numpy(starts))
        return torch.as_tensor(values)

    @torch.no_grad()
    def _estimate(self, observations: Tensor, starts: Tensor | None) -> Tensor:
        """Return the values [N] of observations [N, ...]: any for a separate critic, and otherwise the next ones."""
        policy, compute_type = self._policy, self._backend.compute_type
        inputs = policy.prepare_inputs(observations.clone())
        if policy.critic_trunk is not None:
            return policy.run_critic(inputs.critic, compute_type)
        return policy.run(inputs, self.state, starts, compute_type).value


def clear_rows(batch: Any, rows: Flags) -> Any:
    """Return a copy of an array or a tensor [K, ...] with zeros in the `rows` [K]."""
    if isinstance(batch, Tensor):
        return batch.masked_fill(upload(rows, batch.device).view(-1, *[1] * (batch.ndim - 1)), 0)
    batch = batch.copy()
    batch[rows] = 0
    return batch
