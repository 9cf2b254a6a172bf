"""The vector environment that steps its simulators one after another in the learner's process."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import gymnasium
import numpy as np
from gymnasium.vector import SyncVectorEnv
from gymnasium.vector.utils import concatenate, create_empty_array

from gala.errors import ONE_PER_PROCESS
from gala_worker.environments.creation.batched import FINAL_KEY, LAST_KEY
from gala_worker.environments.creation.native import stack_rows
from gala_worker.environments.creation.readiness import is_outage
from gala_worker.environments.spaces.masks import MASK_KEY
from gala_worker.environments.spaces.tensors import select_action


class SerialVectorEnv(SyncVectorEnv):
    """A `SyncVectorEnv` with a shorter `step`, for environments in a `SafeEnvWrapper`.

    Gymnasium's `step` dispatches on the spaces and writes every number to an array separately, which takes half as long
    as CartPole itself. The wrapper has already given each observation its space's shape and dtype.
    """

    def __init__(self, makers: Sequence[Callable[[], gymnasium.Env[Any, Any]]], simulators: int = 0) -> None:
        """`simulators` is the number of those in all processes of the learner, for the advice on an error."""
        self._advice = f"{ONE_PER_PROCESS}: {max(simulators, len(makers))}" if len(makers) > 1 else ""
        with self._advising():
            super().__init__(makers, copy=False)  # the learner copies observations anyway
        self._is_box = isinstance(self.single_observation_space, gymnasium.spaces.Box)
        self._batch: Any = create_empty_array(self.single_observation_space, self.num_envs)
        self._has_ended = [False] * self.num_envs
        self.resets_at_once = False
        """Whether episodes restart within their last step, with the infos of a SAME_STEP `SafeVectorEnv`."""
        self.keeps_last = False
        self.on_result: Callable[[int, Any], None] | None = None
        """Called with an index and the result of its step, or None after its reset, unless nothing else follows."""

    def reset(self, *, seed: Any = None, options: dict[str, Any] | None = None) -> Any:
        """Reset all environments."""
        self._has_ended = [False] * self.num_envs
        with self._advising():
            result: Any = super().reset(seed=seed, options=options)
        self._advice = ""
        return result

    @contextmanager
    def _advising(self) -> Iterator[None]:
        """Name the likely cause of an error at the start: the check before training has passed with one simulator."""
        try:
            yield
        except Exception as error:  # a custom environment can raise anything
            if self._advice and not is_outage(error):
                error.add_note(self._advice)
            raise

    def step(self, actions: Any) -> Any:
        """Execute a batch of `actions` [B, ...], or reset the environments that ended in the previous step instead."""
        if isinstance(actions, dict | tuple):
            actions = [select_action(actions, index) for index in range(self.num_envs)]
        if len(actions) != self.num_envs:
            raise ValueError(f"expected actions for {self.num_envs} simulators, got {len(actions)}")
        results, has_ended, final, every_last = [], self._has_ended, [], []
        infos: dict[str, Any] = {}
        on_result = self.on_result
        for index, env in enumerate(self.envs):
            if has_reset := has_ended[index]:
                observation, info = env.reset()
                result: Any = observation, 0.0, False, False, info
            else:
                result = env.step(actions[index])
            has_ended[index] = result[2] or result[3]
            if has_ended[index] and self.resets_at_once:
                if on_result:
                    on_result(index, result)
                has_reset, (last, reward, terminated, truncated, numbers) = True, result
                if not terminated:
                    final.append(copy.deepcopy(last))  # the environment may reuse its array
                if self.keeps_last:
                    every_last.append(copy.deepcopy(last))
                numbers.pop(MASK_KEY, None)
                observation, info = env.reset()
                result, has_ended[index] = (observation, reward, terminated, truncated, numbers | info), False
            if on_result and index + 1 < self.num_envs:
                on_result(index, None if has_reset else result)
            results.append(result)
            if result[4]:
                infos = self._add_info(infos, result[4], index)
        if final:
            infos[FINAL_KEY] = stack_rows(self.single_observation_space, final)
        if every_last:
            infos[LAST_KEY] = stack_rows(self.single_observation_space, every_last)
        observations, rewards, terminated, truncated, _ = zip(*results, strict=True)
        if self._is_box:
            self._batch[...] = observations
        else:
            self._batch = concatenate(self.single_observation_space, observations, self._batch)
        return self._batch, np.array(rewards, np.float64), np.array(terminated), np.array(truncated), infos
