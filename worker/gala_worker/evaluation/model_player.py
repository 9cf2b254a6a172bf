"""A policy's actions in an evaluation."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from gala_worker.backends.cpu.actors import make_forward
from gala_worker.environments import Simulators
from gala_worker.environments.base import Flags, Observations
from gala_worker.environments.pool.remote import RemoteSimulator
from gala_worker.environments.vector import VectorSimulators
from gala_worker.evaluation.checks.batch_dependence import BatchCheck, act_singly
from gala_worker.evaluation.results.result import Mode
from gala_worker.model import PolicyNetwork
from gala_worker.system.user_code.seeding import derive_action_seed

CACHE_STEPS: Final = 16
"""Steps after which the activation cache is reset and static pixels are computed again."""


class ModelPlayer:
    """Acts in B simulators that have just been reset. See `episodes.evaluate` for the arguments."""

    def __init__(
        self,
        policy: PolicyNetwork,
        simulators: Simulators,
        mode: Mode,
        seed: int,
        position: tuple[int, int] | None,
        batch_check: BatchCheck | None,
        observe: Callable[[Tensor], None],
    ) -> None:
        self._policy, self._simulators, self._mode, self._position = policy, simulators, mode, position
        self._batch_check, self._observe = batch_check, observe
        # Other environments keep the plain seed, with which stored models have their recorded scores.
        may_share = isinstance(simulators, VectorSimulators | RemoteSimulator) and simulators.may_use_torch_seed(seed)
        self._generator = torch.Generator(policy.device).manual_seed(derive_action_seed(seed) if may_share else seed)
        self._cache = make_forward(policy, simulators.num_simulators)
        self._state, self._steps = policy.initial_state(simulators.num_simulators), 0
        self._active: Tensor | None = None
        self._blocked = np.zeros(simulators.num_simulators, np.bool_)

    def act(self, observations: Observations, starts: Flags) -> Any:
        """Return the actions [B, ...] for the simulators. `starts` [B] marks the first observations of episodes."""
        actions = self._ask_policy(observations, starts | self._blocked)
        if (guard := self._policy.guard) is not None:
            self._blocked = guard.find_blocked(self._simulators.observation_space, observations)
            actions[self._blocked] = 0
        return actions

    def _ask_policy(self, observations: Observations, starts: Flags) -> Any:
        policy, check, is_start = self._policy, self._batch_check, torch.as_tensor(starts, device=self._policy.device)
        if self._steps % CACHE_STEPS == 0:
            self._cache.begin()
        self._steps += 1
        inputs = policy.encode(observations)
        self._observe(inputs)
        if check is not None:
            check.observe(inputs)
        if check is not None and check.acts_singly:
            output = act_singly(policy, inputs, self._state, is_start)
        else:
            output = self._cache.act(inputs, is_start, only=self._active)
        self._state = output.state
        if self._mode == "greedy":
            return policy.actions.to_environment(policy.actions.mode(output.parameters))
        (place, places), num = self._position or (0, 1), len(starts)
        actions = policy.actions.sample(output.parameters.repeat(places, 1), generator=self._generator)
        return policy.actions.to_environment(actions[place * num : (place + 1) * num])

    def dismiss(self, done: Flags) -> None:
        """Save the work for the rows in the mask [B], whose actions no longer count."""
        self._active = torch.as_tensor(np.flatnonzero(~done), device=self._policy.device)
