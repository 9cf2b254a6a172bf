"""Simulators for every environment except Atari, on a Gymnasium vector environment (`registry`).

A `SpaceAdapter` converts observations, action masks and actions to the few kinds that policies support.

The vector environment uses NEXT_STEP autoreset. With SAME_STEP, the observation at a time limit would be the next
episode's first, and the return would be bootstrapped from the wrong state.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping
from functools import partial
from typing import Any, Final

import gymnasium
import numpy as np
import numpy.typing as npt
from gymnasium.vector import VectorEnv

from gala.errors import SimulatorError
from gala.spec import Environment
from gala_worker.environments.adapters import Adapter, SpaceAdapter
from gala_worker.environments.attributes import call_instances, set_instances
from gala_worker.environments.base import Episode, EpisodeLog, Flags, Observations, Transition
from gala_worker.environments.masks import MASK_KEY, Masks
from gala_worker.environments.observations import MAX_ONE_HOT
from gala_worker.environments.registry import get_time_limit, limit_close_time, make_vector_env, suppress_close_errors

__all__ = ["MAX_ONE_HOT", "Adapter", "VectorSimulators"]

log = logging.getLogger(__name__)

SUCCESS_KEY: Final = "is_success"
EPISODES_BEFORE_WARNING: Final = 10
"""The number of episodes after which a key of `infoKeys` that none of them had is reported."""

Infos = Mapping[str, Any]


class VectorSimulators:
    """B Gymnasium environments of one kind. Implements `Simulators`."""

    def __init__(self, environment: Environment, num: int, *, seed: int | None = None) -> None:
        """Create the environments. If their actions can be masked, also reset them to see whether they give masks.

        Args:
            seed: for the global RNGs and that reset. A first `reset` with the same seed takes its episodes over.
        """
        self._id = environment.id
        self._env: VectorEnv[Any, Any, Any] | None = None
        self._first_reset: tuple[int, Any, Infos] | None = None
        env = self._env = make_vector_env(environment, num, seed=seed, masks=environment.conventions >= 2)
        try:
            self.adapter = self._make_adapter(env, environment.conventions, seed or 0)
        except BaseException:
            self.close()
            raise
        self.observation_space: gymnasium.Space[Any] = self.adapter.observation_space
        self.action_space = self.adapter.action_space
        self.environment_action_space = env.single_action_space
        self.action_masks: Masks | None = None
        """`[B, M]`, the legal actions of the next step; None without masks, and before the first `reset`."""
        self.num_simulators = num
        self.max_episode_steps = get_time_limit(environment)
        self._log = EpisodeLog(num)
        self._info_keys = environment.info_keys or ()
        self._unseen_keys = set(self._info_keys)
        self._num_episodes = 0
        self._none: Flags = np.zeros(num, np.bool_)
        self._all: Flags = np.ones(num, np.bool_)
        self._resetting = self._none

    def _make_adapter(self, env: VectorEnv[Any, Any, Any], conventions: int, seed: int) -> SpaceAdapter:
        spaces = env.single_observation_space, env.single_action_space
        make = partial(SpaceAdapter, *spaces, conventions=conventions, environment_id=self._id)
        adapter = make()
        if not adapter.can_mask or adapter.masked:
            return adapter
        observations, infos = env.reset(seed=seed)
        self._first_reset = seed, observations, infos
        return make(masked=True) if MASK_KEY in infos else adapter

    def reset(self, seed: int) -> Observations:
        """Start B new episodes and return their observations `[B, ...]`. Environment i gets `seed + i`."""
        env, first, self._first_reset = self._require_env(), self._first_reset, None
        observations, infos = first[1:] if first is not None and first[0] == seed else env.reset(seed=seed)
        self._resetting = self._none
        self._log.restart()
        return self._observe(observations, infos)

    def step(self, actions: npt.NDArray[Any]) -> Transition:
        """Step every environment. See `Simulators.step`.

        Raises:
            ValueError: an action is illegal under `action_masks`. No environment has been stepped.
        """
        env, self._first_reset = self._require_env(), None
        if self.action_masks is not None:
            self.adapter.check_actions(actions, self.action_masks)
        observations, rewards, terminated, truncated, infos = env.step(self.adapter.convert_actions(actions))
        starts, valid = self._resetting, self._all
        if starts is not self._none:
            valid = ~starts
            rewards = np.where(starts, 0.0, rewards)  # third-party vector environments may reward a dummy step
        self._log.record(rewards)
        ended = terminated | truncated
        self._resetting = self._none
        if np.count_nonzero(ended):  # several times faster than any()
            self._log.finish(ended, partial(self._read_episode_info, infos))
            truncated = truncated & ~terminated
            self._resetting = ended
            rows = self._observe(observations, infos, ended, terminated)
        else:
            rows = self._observe(observations, infos)
        return Transition(rows, rewards.astype(np.float32), terminated, truncated, valid, starts)

    def _observe(
        self, observations: Any, infos: Infos, ended: Flags | None = None, terminated: Flags | None = None
    ) -> Observations:
        """Update `action_masks`, and return the policy's rows."""
        adapter = self.adapter
        if adapter.masked:
            self.action_masks = adapter.read_masks(observations, self._read_info_masks(infos, ended), ended)
        elif MASK_KEY in infos and adapter.can_mask:
            raise self._missing_mask_error("the first reset()")
        return adapter.convert_observations(observations, self.action_masks, terminated)

    def _read_info_masks(self, infos: Infos, ended: Flags | None) -> Masks | None:
        """Return the masks of `action_masks()` or `info`, if any. A simulator that gave none has a row of True."""
        masks: Masks | None = infos.get(MASK_KEY)
        is_missing = self._all if masks is None else ~infos.get(f"_{MASK_KEY}", self._all)
        if not is_missing.any():
            return masks
        if not self.adapter.has_mask_entry and (is_missing if ended is None else is_missing & ~ended).any():
            raise self._missing_mask_error("a later call")
        return None if masks is None else masks | is_missing[:, None]

    def _missing_mask_error(self, call: str) -> SimulatorError:
        return SimulatorError(
            f"{self._id} gives info[{MASK_KEY!r}] only sometimes: it was missing from {call}; "
            "return it from every reset() and step(), all True where every action is legal"
        )

    def _read_episode_info(self, infos: Infos, index: int) -> tuple[bool | None, dict[str, float]]:
        """Return `Episode.success` and `Episode.info` of the episode that simulator `index` has ended."""
        numbers = {}
        for key in (SUCCESS_KEY, *self._info_keys):
            if key in infos and infos.get(f"_{key}", self._all)[index] and math.isfinite(infos[key][index]):
                numbers[key] = float(infos[key][index])
        self._num_episodes += 1
        self._unseen_keys.difference_update(numbers)
        if self._unseen_keys and self._num_episodes == EPISODES_BEFORE_WARNING:
            log.warning(
                "spec.environment.infoKeys: none of %d episodes of %s ended with a number for %s in its info; "
                "check the spelling, and return it from the last step()",
                self._num_episodes,
                self._id,
                ", ".join(sorted(self._unseen_keys)),
            )
        success = bool(numbers[SUCCESS_KEY]) if SUCCESS_KEY in numbers else None
        return success, {key: numbers[key] for key in self._info_keys if key in numbers}

    def dismiss(self, which: Flags) -> None:
        """Do nothing: Gymnasium can only step all environments together."""

    def pop_episodes(self) -> list[Episode]:
        """Return the episodes that ended since the last call."""
        return self._log.pop()

    def call(self, name: str, *args: Any, **kwargs: Any) -> tuple[Any, ...]:
        """See `Simulators.call`."""
        return call_instances(self._require_env(), self._id, name, *args, **kwargs)

    def get_attr(self, name: str) -> tuple[Any, ...]:
        """See `Simulators.get_attr`."""
        return self.call(name)

    def set_attr(self, name: str, value: Any) -> None:
        """See `Simulators.set_attr`."""
        set_instances(self._require_env(), self._id, name, value)

    def close(self) -> None:
        """Close the environments. Errors are logged as warnings."""
        env, self._env = self._env, None
        if env is not None:
            with suppress_close_errors(self._id), limit_close_time():
                env.close()
            env.closed = True  # otherwise Gymnasium tries again during garbage collection

    def _require_env(self) -> VectorEnv[Any, Any, Any]:
        if self._env is None:
            raise RuntimeError("these simulators are closed")
        return self._env
