"""The actors of a CPU, which keep a whole rollout's forward passes for A2C's gradient."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from torch import Tensor

from gala_worker.backends.cpu import numpy_mlp
from gala_worker.backends.cpu.cache.rollout import ActivationCache, ActOutput
from gala_worker.backends.cpu.numpy_mlp import NumpyMlp
from gala_worker.environments.base import Flags
from gala_worker.environments.pool.simulators import Rows
from gala_worker.model import PolicyNetwork
from gala_worker.rollout.actors import ActionChoice, Actor, clear_rows
from gala_worker.system.hardware.backend import Backend


class CachingActor(Actor):
    """Acts through an `ActivationCache` in whole rollouts."""

    cache: ActivationCache
    needs_observations = False

    def __init__(
        self, policy: PolicyNetwork, backend: Backend, *args: Any, cached_steps: int = 0, **kwargs: Any
    ) -> None:
        super().__init__(policy, backend, *args, **kwargs)
        size, dtype = len(self._columns), backend.compute_type
        self.cache = ActivationCache(policy, cached_steps or 1, size, dtype, replays=cached_steps > 0)
        self._unused_starts = torch.ones(size, dtype=torch.bool)

    def begin(self, *, is_fixed: bool) -> None:
        self._is_fixed = is_fixed
        if is_fixed:
            self.cache.begin(self.state)
        elif self.state is not None:  # the last rollout refers to it
            self.state = self.state.clone()

    def act(self, observations: Any, starts: Any, rows: Rows) -> tuple[ActionChoice, Any]:
        if not self._is_fixed:
            return super().act(observations, starts, rows)
        parameters, self.state = self.cache.act(observations, self._convert_starts(starts))
        actions = self._policy.actions.sample(parameters, self._generator)
        return ActionChoice(actions, parameters, None), self._policy.actions.to_environment(actions)

    def compute_values(self, observations: Any, values: Any, last: Tensor, starts: Flags, *, has_last: bool) -> Tensor:
        if not self._is_fixed:
            return super().compute_values(observations, values, last, starts, has_last=has_last)
        return self.cache.compute_values(last, self._convert_starts(starts))

    def _convert_starts(self, starts: Flags) -> Tensor:
        return self._unused_starts if self.state is None else torch.tensor(starts)


class MlpInputs:
    """The normalised inputs [T * B, D] and the action masks [T * B, A] with which a `NumpyActor` has acted."""

    def __init__(self, num_simulators: int) -> None:
        self._size, self.inputs = num_simulators, np.zeros((0, 0), np.float32)
        self.masks: Any = None

    def stacked_vectors(self) -> Tensor:
        """See `ForwardCache`."""
        return torch.unflatten(torch.from_numpy(self.inputs), 0, (-1, self._size))


class NumpyActor(Actor):
    """Acts with a `NumpyMlp`, and uses tensors only for its results."""

    cache: MlpInputs

    def __init__(self, policy: PolicyNetwork, *args: Any, **kwargs: Any) -> None:
        super().__init__(policy, *args, **kwargs)
        self._mlp, self.cache = NumpyMlp(policy), MlpInputs(len(self._columns))

    def begin(self, *, is_fixed: bool) -> None:
        self._inputs: list[Any] | None = [] if is_fixed else None

    def read(self, observations: Any, cleared: Flags | None) -> Any:
        batch = observations.numpy() if isinstance(observations, Tensor) else observations
        return batch if cleared is None else clear_rows(batch, cleared)

    def act(self, observations: Any, starts: Any, rows: Rows) -> tuple[ActionChoice, Any]:
        mlp = self._mlp
        mlp.refresh()
        with np.errstate(all="ignore"):  # not around the simulators, whose warnings are the user's
            columns, inputs = mlp.compute_parameters(observations)
            actions = mlp.distribution.sample(columns, self._generator)
        if self._inputs is not None:
            self._inputs.append(inputs)
        return ActionChoice(actions, columns.T, None), mlp.distribution.to_environment(actions)

    @np.errstate(all="ignore")
    def compute_values(self, observations: Any, values: Any, last: Tensor, starts: Flags, *, has_last: bool) -> Tensor:
        mlp, batch = self._mlp, len(starts)
        mlp.refresh()
        inputs, masks = mlp.prepare(observations.reshape(-1, *observations.shape[2:]))
        if self._inputs is not None:  # in the first rollout, each step has had other statistics
            inputs = np.concatenate([*self._inputs, inputs[-batch:]])
            self.cache.inputs, self.cache.masks = inputs[:-batch], None if masks is None else masks[:-batch]
        return torch.from_numpy(mlp.critic.forward(inputs.T)[-1].reshape(-1, batch))


class NumpyForward:
    """A `NumpyMlp` with the methods by which an evaluation acts through an `ActivationCache`."""

    def __init__(self, policy: PolicyNetwork) -> None:
        self._mlp = NumpyMlp(policy)

    def begin(self) -> None:
        """Do nothing: every step reads the present parameters."""

    @np.errstate(all="ignore")
    def act(self, observations: Tensor, starts: Tensor, only: Tensor | None = None) -> ActOutput:
        """Return the outputs for observations [B, ...]."""
        self._mlp.refresh()
        columns, _ = self._mlp.compute_parameters(observations.numpy())
        return ActOutput(torch.from_numpy(np.ascontiguousarray(columns.T)), None)


def make_forward(policy: PolicyNetwork, num_simulators: int) -> NumpyForward | ActivationCache:
    """Return the fastest forward pass for an evaluation's steps."""
    is_mlp = numpy_mlp.is_supported(policy, torch.float32)
    return NumpyForward(policy) if is_mlp else ActivationCache(policy, 1, num_simulators, replays=False)
