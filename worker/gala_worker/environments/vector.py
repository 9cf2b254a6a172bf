"""Simulators for every environment except Atari, on a Gymnasium vector environment (`registry`).

A `SpaceAdapter` converts observations, action masks and actions to the few kinds that policies support.

A step has one of three forms: that of NEXT_STEP autoreset, that of a reset within the step, and that of games with
several agents.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import gymnasium
import numpy as np
import numpy.typing as npt
from gymnasium.vector import VectorEnv

from gala.errors import SimulatorError
from gala.formats.conventions import is_original
from gala.spec import Environment
from gala_worker.environments.attributes import call_instances, have_instances, iter_layers, set_instances
from gala_worker.environments.base import Episode, EpisodeLog, FinishedStep, Flags, Observations, Transition
from gala_worker.environments.creation.batched import FINAL_KEY, LAST_KEY, SafeVectorEnv
from gala_worker.environments.creation.control.recorder import Trace
from gala_worker.environments.creation.control.wrappers import Controlled, ControlledBatch
from gala_worker.environments.creation.games import GAMES_KEY, AgentRows, GamesStep
from gala_worker.environments.creation.native import NativeEnv
from gala_worker.environments.creation.normalisers import read_normalisers
from gala_worker.environments.creation.registry import (
    find_evaluation_index,
    get_time_limit,
    limit_close_time,
    make_vector_env,
)
from gala_worker.environments.creation.serial import SerialVectorEnv
from gala_worker.environments.creation.single import suppress_close_errors
from gala_worker.environments.infos import NUMBERS_KEY, PEAKS_KEY, SUCCESS_KEYS
from gala_worker.environments.spaces.actions import count_mask_flags
from gala_worker.environments.spaces.adapters import SpaceAdapter
from gala_worker.environments.spaces.masks import MASK_KEY, Masks
from gala_worker.environments.spaces.rewards import narrow_rewards
from gala_worker.environments.spaces.tensors import DeviceAdapter, find_device, map_leaves, to_host
from gala_worker.system.hardware.transfer import upload
from gala_worker.system.lifecycle import stop_signals
from gala_worker.system.notices import notify
from gala_worker.system.user_code.user_modules import disable_jax_preallocation

if TYPE_CHECKING:
    import torch
    from torch import Tensor


EPISODES_BEFORE_WARNING: Final = 10
"""The number of episodes after which an info key that none of them had is reported."""
SIGNAL_SECONDS: Final = 0.05
"""Interval at which steps are followed by `stop_signals.protect`, which costs as much as a small simulator's step."""

Infos = Mapping[str, Any]


class VectorSimulators:
    """B Gymnasium environments of one kind. Implements `Simulators`."""

    def __init__(
        self,
        environment: Environment,
        num: int,
        *,
        seed: int | None = None,
        first_index: int | None = None,
        raw: bool = False,
        batch_size: int | None = None,
        resets_at_once: bool = False,
        keeps_last: bool = False,
    ) -> None:
        """Create the environments. If their actions can be masked, also reset them to see whether they give masks.

        Args:
            seed: for the global RNGs and that reset. A first `reset` with the same seed takes its episodes over.
            first_index, raw, batch_size, resets_at_once, keeps_last: see `factory.make_simulators`.
        """
        self._id, self._raw = environment.id, raw
        self._env: VectorEnv[Any, Any, Any] | None = None
        self._first_reset: tuple[int, Any, Infos] | None = None
        first_index = find_evaluation_index(environment) if first_index is None else first_index
        masks = not is_original(environment.conventions)
        disable_jax_preallocation()
        stop_signals.protect()
        env = self._env = make_vector_env(
            environment, num, seed=seed, masks=masks, first_index=first_index, batch_size=batch_size
        )
        try:
            self.normalisers = read_normalisers(env)
            """The environment's normalising wrappers."""
            self.adapter = self._make_adapter(env, environment, seed or 0)
        except BaseException:
            self.close()
            raise
        self.observation_space: gymnasium.Space[Any] = self.adapter.observation_space
        self.action_space = self.adapter.action_space
        self.environment_action_space = env.single_action_space
        self.action_masks: Masks | None = None
        """`[B, M]`, the legal actions of the next step; None without masks, and before the first `reset`."""
        num = self.num_simulators = env.num_envs
        self.num_agents = env.num_agents if isinstance(env, AgentRows) else 1
        """The number of consecutive rows that belong to one game."""
        self.is_batched = isinstance(env, SafeVectorEnv)
        """Whether one instance holds all simulators."""
        if isinstance(env, SerialVectorEnv):
            env.resets_at_once = resets_at_once
        if isinstance(env, SafeVectorEnv | SerialVectorEnv):
            env.keeps_last = keeps_last
        self._last_adapter = self.adapter.copy() if keeps_last else None
        self._resets_at_once = isinstance(env, SafeVectorEnv | SerialVectorEnv) and env.resets_at_once
        self._skips_dummy_steps = resets_at_once and not self._resets_at_once
        self._device_adapter: DeviceAdapter | None = None
        self.max_episode_steps = get_time_limit(environment)
        self._log = EpisodeLog(num // self.num_agents, has_dummy_steps=not self._resets_at_once)
        self._info_keys = environment.info_keys or ()
        self._unseen_keys = {field: set(keys) for field, keys in environment.info_fields.items()}
        self._num_episodes = 0
        self._none: Flags = np.zeros(num, np.bool_)
        self._all: Flags = np.ones(num, np.bool_)
        self._resetting = self._none
        self._journal: Callable[[int, FinishedStep | None], None] | None = None

    def keep_journal(self, add: Callable[[int, FinishedStep | None], None]) -> None:
        """Pass on each row's step or reset after which `step` calls the user's code again; see `pool.journal`."""

        def on_result(row: int, result: Any) -> None:
            if result is None:
                return add(row, None)
            (observation, reward, terminated, truncated, info), episode = result, None
            if terminated or truncated:
                numbers = self._split_success(dict(info.get(NUMBERS_KEY, ())))
                episode = Episode(*self._log.preview(row, reward), *numbers, row)
            return add(row, FinishedStep(reward, terminated, truncated, observation, False, episode))

        self._journal = add
        if isinstance(self._env, SerialVectorEnv):
            self._env.on_result = on_result

    def _make_adapter(self, env: VectorEnv[Any, Any, Any], environment: Environment, seed: int) -> SpaceAdapter:
        spaces = env.single_observation_space, env.single_action_space
        make = partial(SpaceAdapter.for_run, environment, *spaces, raw=self._raw)
        adapter = make()
        if not adapter.can_mask or adapter.masked:
            return adapter
        observations, infos = env.reset(seed=seed)
        self._first_reset = seed, observations, infos
        if MASK_KEY not in infos and isinstance(env, SafeVectorEnv) and have_instances(env, "action_masks"):
            raise SimulatorError(
                f"{self._id}: the vector environment hides the action_masks() of its simulators; give it a method "
                'action_masks() which returns self.call("action_masks")'
            )
        return make(masked=True) if MASK_KEY in infos else adapter

    def reset(self, seed: int) -> Observations:
        """Start B new episodes and return their observations `[B, ...]`. Environment i gets `seed + i`."""
        env, first, self._first_reset = self._require_env(), self._first_reset, None
        observations, infos = first[1:] if first is not None and first[0] == seed else env.reset(seed=seed)
        stop_signals.protect()
        self._resetting = self._none
        self._log.restart()
        return self._observe(observations, infos)

    def step(self, actions: npt.NDArray[Any] | None, controlled: Flags | None = None) -> Transition:
        """Step every environment. See `Simulators.step`.

        Args:
            controlled: [B], the rows in which the controller plays. If that is all, `actions` may be None.
        Raises:
            ValueError: an action is illegal under `action_masks`. No environment has been stepped.
        """
        self._first_reset = None
        if actions is not None and self.action_masks is not None:
            self.adapter.check_actions(actions, self.action_masks)
        converted = None if actions is None else self.adapter.convert_actions(actions)
        return self._step(converted if controlled is None else self._find_controlled().choose(controlled, converted))

    def record(self, points: int) -> None:
        """Keep about this many steps of each episode until the next `reset`. It needs a controller."""
        self._find_controlled().record(points)

    def pop_trace(self, row: int) -> Trace:
        """Return a simulator's recorded steps since the last call."""
        recorder = self._find_controlled().recorder
        assert recorder is not None
        return recorder.pop(row)

    def _find_controlled(self) -> Controlled | ControlledBatch:
        """Return the wrapper of a batched environment or of the only simulator, which must be in this process."""
        assert self.is_batched or self.num_simulators == 1
        return next(each for each in self.list_layers() if isinstance(each, Controlled | ControlledBatch))

    def _step(self, actions: Any) -> Transition:
        """Execute actions in the environment's own form. If all episodes end, their dummy step may follow at once."""
        step = self._step_once(actions)
        episodes = step.games or step
        if not self._skips_dummy_steps or not (episodes.terminated | episodes.truncated).all():
            return step
        terminated, truncated, rows = step.terminated.copy(), step.truncated.copy(), step.observations
        final = rows[upload(np.flatnonzero(truncated), device) if (device := find_device(rows)) else truncated]
        if self._journal is not None:
            ended, last = {each.simulator: each for each in self._log.peek()}, step.last_observations or {}
            for row in np.flatnonzero(step.valid).tolist():
                result = step.rewards[row], terminated[row], truncated[row], last.get(row, rows[row])
                self._journal(row, FinishedStep(*result, True, ended.pop(row // self.num_agents, None)))
        first = self._step_once(actions).observations
        flags = terminated, truncated, step.valid, self._all
        kept: dict[str, Any] = {"last_observations": step.last_observations, "peaks": step.peaks}
        return Transition(first, step.rewards, *flags, True, final, **kept)

    def _step_once(self, actions: Any) -> Transition:
        results = self._require_env().step(actions)
        stop_signals.protect(SIGNAL_SECONDS)
        return self._finish(results)

    def _finish(self, results: tuple[Any, ...]) -> Transition:
        finish = self._finish_games_step if GAMES_KEY in results[-1] else self._finish_step
        step = (self._finish_same_step if self._resets_at_once else finish)(*results)
        if self._last_adapter is not None and len(rows := np.flatnonzero(step.terminated | step.truncated)):
            last = results[-1].get(LAST_KEY) if self._resets_at_once else _select_rows(results[0], rows)
            step.last_observations = {} if last is None else self._last_adapter.convert_last(to_host(last), rows)
        if PEAKS_KEY in results[-1]:
            step.peaks = results[-1][PEAKS_KEY].reshape(self.num_simulators, -1)
        return step

    def list_layers(self, instances: int | None = None) -> list[Any]:
        """Return the vector environment, all or the first of its instances, and their wrappers."""
        *_, inner = iter_layers(env := self._require_env())
        return [layer for each in (env, *[*getattr(inner, "envs", ())][:instances]) for layer in iter_layers(each)]

    def apply_to_one[Result](self, function: Callable[..., Result], *arguments: Any) -> Result:
        """Return `function(self, *arguments)`; see `PooledSimulators.apply_to_one`."""
        return function(self, *arguments)

    def may_use_torch_seed(self, seed: int) -> bool:
        """Return whether the last `reset` may have seeded a torch generator with `seed`.

        Any vector environment of the user's may have. Otherwise the global generator and the attributes are inspected.
        """
        torch, layers = sys.modules["torch"], self.list_layers()
        values = [
            torch.default_generator,
            *(each for layer in layers for each in getattr(layer, "__dict__", {}).values()),
        ]
        return any(isinstance(layer, NativeEnv) for layer in layers) or any(
            isinstance(each, torch._C.Generator) and each.initial_seed() == seed for each in values
        )

    @property
    def returns_gpu_tensors(self) -> bool:
        """Whether the last `reset` gave the observations of a batched environment on a GPU."""
        device = self._env.vector.tensor_device if isinstance(self._env, SafeVectorEnv) else None
        return device is not None and device.type != "cpu"

    def prepare_device_steps(self, first_rows: Observations, device: torch.device) -> bool:
        """Return whether `step_on_device` can be used: the environment's tensors are on a GPU, like the learner's.

        Args:
            first_rows: the result of `reset`, which must have been the last call.
        """
        env = self._require_env()
        if not isinstance(env, SafeVectorEnv) or not self.returns_gpu_tensors or device.type == "cpu":
            return False
        if DeviceAdapter.supports(self.adapter.observation_space, env.single_action_space):
            adapter = DeviceAdapter(self._id, self.adapter.observation_space, env.single_action_space)
            with suppress(SimulatorError):  # some entries are no tensors
                rows = adapter.convert_observations(env.first_observations, self.num_simulators)
                if np.array_equal(to_host(rows), first_rows, equal_nan=True):
                    self._device_adapter = adapter
                    return True
        notify(
            f"{self._id}: observations and actions are copied to the host and back at every step; they stay on the "
            "GPU only if all observations are tensors that need no one-hot encoding, and actions are one tensor "
            "without masks",
            source=__name__,
        )
        return False

    def step_on_device(self, actions: Tensor) -> Transition:
        """Do what `step` does, with actions within their bounds. The observations in the result are tensors."""
        assert self._device_adapter is not None
        return self._step(self._device_adapter.convert_actions(actions))

    @property
    def can_queue(self) -> bool:
        """Whether `queue_step` can replace `step_on_device`. Dummy steps and controllers need the flags at once."""
        return type(self._env) is SafeVectorEnv and self._resets_at_once

    def queue_step(self, actions: Tensor) -> tuple[Tensor, Any, Any]:
        """Step without a wait. Return the policy's rows, and the environment's terminations and truncations."""
        assert self._device_adapter is not None
        assert isinstance(self._env, SafeVectorEnv)
        observations, terminated, truncated = self._env.queue_step(self._device_adapter.convert_actions(actions))
        stop_signals.protect(SIGNAL_SECONDS)
        return self._device_adapter.convert_observations(observations, self.num_simulators), terminated, truncated

    def finish_steps(self, further: Any = ()) -> tuple[list[Transition], list[npt.NDArray[Any]]]:
        """Wait once. Return the queued steps, which have no observations, and the tensors `further` as arrays."""
        assert isinstance(self._env, SafeVectorEnv)
        steps, further = self._env.finish_steps(further)
        return list(map(self._finish, steps)), list(further)

    def _finish_step(
        self, observations: Any, rewards: Any, terminated: Flags, truncated: Flags, infos: Infos
    ) -> Transition:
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
        return Transition(rows, narrow_rewards(rewards), terminated, truncated, valid, starts)

    def _finish_same_step(
        self, observations: Any, rewards: Any, terminated: Flags, truncated: Flags, infos: Infos
    ) -> Transition:
        self._log.record(rewards)
        ended, truncated = terminated | truncated, truncated & ~terminated
        if np.count_nonzero(ended):
            self._log.finish(ended, partial(self._read_episode_info, infos))
        if (final := infos.get(FINAL_KEY)) is not None:
            masks = None if self.action_masks is None else np.ones_like(self.action_masks[truncated])
            final = self._convert(final, int(np.count_nonzero(truncated)), masks, None)
        rows = self._observe(observations, infos)
        return Transition(rows, narrow_rewards(rewards), terminated, truncated, self._all, ended, True, final)

    def _finish_games_step(
        self, observations: Any, rewards: Any, terminated: Flags, truncated: Flags, infos: Infos
    ) -> Transition:
        step: GamesStep = infos[GAMES_KEY]
        self._log.record(step.rewards)
        if np.count_nonzero(step.ended):
            self._log.finish(step.ended, partial(self._read_episode_info, infos))
        rows = self._observe(observations, infos, (terminated | truncated) & ~step.starts, terminated & ~step.starts)
        played = np.asarray(step.valid.reshape(len(step.ended), -1).any(1))
        games = Transition(rows, narrow_rewards(step.rewards), step.ended, np.zeros_like(played), played, ~played)
        return Transition(rows, narrow_rewards(rewards), terminated, truncated, step.valid, step.starts, games=games)

    def _convert(self, observations: Any, num: int, masks: Masks | None, terminated: Flags | None) -> Any:
        """Return the policy's rows for `num` observations. Only `step_on_device` passes tensors on."""
        if observations is None and self.can_queue:
            return None
        if self._device_adapter is not None and find_device(observations) is not None:
            return self._device_adapter.convert_observations(observations, num, terminated)
        return self.adapter.convert_observations(observations, masks, terminated)

    def _observe(
        self, observations: Any, infos: Infos, ended: Flags | None = None, terminated: Flags | None = None
    ) -> Observations:
        """Update `action_masks`, and return the policy's rows."""
        adapter = self.adapter
        if adapter.masked:
            self.action_masks = adapter.read_masks(observations, self._read_info_masks(infos, ended), ended)
        elif MASK_KEY in infos and adapter.can_mask:
            raise self._missing_mask_error("the first reset()")
        rows: Observations = self._convert(observations, self.num_simulators, self.action_masks, terminated)
        return rows

    def _read_info_masks(self, infos: Infos, ended: Flags | None) -> Masks | None:
        """Return the masks of `action_masks()` or `info`, if any. A simulator that gave none has a row of True."""
        masks: Masks | None = infos.get(MASK_KEY)
        is_missing = self._all if masks is None else ~infos.get(f"_{MASK_KEY}", self._all)
        if not is_missing.any():
            return masks
        if not self.adapter.has_mask_entry and (is_missing if ended is None else is_missing & ~ended).any():
            if self.adapter.has_choices:
                raise self._missing_mask_error("a later call")
            masks = np.ones(count_mask_flags(self.action_space), np.bool_) if masks is None else masks
        return None if masks is None else masks | is_missing[:, None]

    def _missing_mask_error(self, call: str) -> SimulatorError:
        return SimulatorError(
            f"{self._id} gives info[{MASK_KEY!r}] only sometimes: it was missing from {call}; "
            "return it from every reset() and step(), all True where every action is legal"
        )

    def _read_episode_info(self, infos: Infos, index: int) -> tuple[bool | None, dict[str, float]]:
        """Return `Episode.success` and `Episode.info` of the episode that simulator `index` has ended."""
        pairs = infos[NUMBERS_KEY][index] if NUMBERS_KEY in infos else None
        numbers = {name: value for name, value in pairs or () if np.isfinite(value)}
        if self._unseen_keys:
            self._report_unseen_keys(numbers)
        return self._split_success(numbers)

    def _split_success(self, numbers: dict[str, float]) -> tuple[bool | None, dict[str, float]]:
        success, other = (
            numbers.get(key) if key in self._info_keys else numbers.pop(key, None) for key in SUCCESS_KEYS
        )
        if success is None and other in (0.0, 1.0):
            success = other
        return None if success is None else bool(success), numbers

    def _report_unseen_keys(self, numbers: Mapping[str, float]) -> None:
        for keys in self._unseen_keys.values():
            keys -= {key for key in keys for name in numbers if f"{name}/".startswith(f"{key}/")}
        self._num_episodes += 1
        if self._num_episodes < EPISODES_BEFORE_WARNING:
            return
        unseen, self._unseen_keys = self._unseen_keys, {}
        for field, keys in unseen.items():
            if keys:
                had, place = ("ended with", "the last step()") if field == "infoKeys" else ("had", "step()")
                notify(
                    f"spec.environment.{field}: none of {self._num_episodes} episodes of {self._id} {had} a number "
                    f"for {', '.join(sorted(keys))} in its info; check the spelling, and return it from {place}",
                    source=__name__,
                )

    def dismiss(self, which: Flags) -> None:
        """Do nothing: Gymnasium can only step all environments together."""

    def pop_episodes(self) -> list[Episode]:
        """Return the episodes that ended since the last call."""
        return self._log.pop()

    def call(self, name: str, *args: Any, **kwargs: Any) -> tuple[Any, ...]:
        """See `Simulators.call`."""
        self._first_reset = None  # the call may change how episodes start
        return call_instances(self._require_env(), self._id, name, *args, **kwargs)

    def get_attr(self, name: str) -> tuple[Any, ...]:
        """See `Simulators.get_attr`."""
        return self.call(name)

    def set_attr(self, name: str, value: Any) -> None:
        """See `Simulators.set_attr`."""
        self._first_reset = None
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


def _select_rows(batch: Any, rows: npt.NDArray[np.intp]) -> Any:
    return map_leaves(lambda part: part[rows.tolist()] if hasattr(part, "shape") else None, batch)
