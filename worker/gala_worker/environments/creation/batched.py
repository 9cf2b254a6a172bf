"""The guard of a batched environment, which holds all of a learner's simulators in one instance."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from contextlib import suppress
from functools import cached_property
from typing import Any, Final

import numpy as np
from gymnasium.vector import AutoresetMode, VectorEnv
from gymnasium.vector.utils import batch_space

from gala.errors import SimulatorError
from gala.spec import Environment
from gala_worker.environments.base import Flags
from gala_worker.environments.creation.conformance import ObservationChecker, conform_last, report_text_entries
from gala_worker.environments.creation.native import (
    FINAL_KEYS,
    NativeEnv,
    find_mask_method,
    select_row,
    stack_rows,
    warn_of_missing_final_observation,
)
from gala_worker.environments.infos import NUMBERS_KEY, PEAKS_KEY, InfoTally
from gala_worker.environments.spaces.masks import MASK_KEY, MaskChecker
from gala_worker.environments.spaces.tensors import find_device, is_tensor, list_leaves, map_leaves, to_host
from gala_worker.system.hardware.transfer import upload
from gala_worker.system.user_code.seeding import seed_global_rngs

FINAL_KEY: Final = "final_observations"
"""In the infos of a same-step reset: the last observations [K, ...] of the K simulators that met a time limit."""
LAST_KEY: Final = "last_observations"
"""Likewise with `keeps_last`, for all episodes that ended."""


class SafeVectorEnv(VectorEnv[Any, Any, Any]):
    """A NEXT_STEP or SAME_STEP vector environment with the checks and infos that `SafeEnvWrapper` gives single ones.

    Its results are arrays. Only if `step` gets a tensor does it return the observations as the environment gave them.
    """

    def __init__(self, env: NativeEnv, environment: Environment, mode: AutoresetMode, *, masks: bool = True) -> None:
        self.vector, self._id = env, environment.id
        self.num_envs, self.render_mode = env.num_envs, env.render_mode
        self.metadata = {**env.metadata, "autoreset_mode": mode}
        self.resets_at_once = mode is AutoresetMode.SAME_STEP
        self.keeps_last = False
        self._row_checker = ObservationChecker(self._id, env.single_observation_space)
        report_text_entries(self._id, self._row_checker)
        self.single_observation_space, self.single_action_space = self._row_checker.space, env.single_action_space
        self.first_observations: Any = None
        """Those of the last `reset`, as the environment gave them."""
        self._tally = InfoTally(self.num_envs, environment)
        self._masks = MaskChecker(self._id, env.single_action_space)
        self._reads_masks = masks and self._masks.size > 0
        self._get_masks = find_mask_method(env)
        self._none = np.zeros(self.num_envs, np.bool_)
        self._resetting = self._none
        self._previous: Any = None
        self._has_warned = False
        self._queued: list[Any] = []

    @cached_property
    def _batch_checker(self) -> ObservationChecker:
        return ObservationChecker(self._id, batch_space(self.single_observation_space, self.num_envs))

    def reset(self, *, seed: Any = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        if seed is not None:
            seed_global_rngs(seed)
        self.first_observations, infos = self.vector.reset(seed=seed)
        self._tally.restart()
        self._queued.clear()
        self._resetting = self._none
        return self._conform(self.first_observations, self._none, self._none), self._read_masks(infos, self._none)

    def step(self, actions: Any) -> tuple[Any, Any, Any, Any, dict[str, Any]]:
        return self._finish(*self.vector.step(actions), on_device=is_tensor(actions))

    def queue_step(self, actions: Any) -> tuple[Any, Any, Any]:
        """Step with a tensor, without a wait. Return the observations, terminations and truncations as they are."""
        observations, *results, infos = self.vector.call_step(actions)
        kept, final = self._tally.select(infos), _get_final(infos)
        if isinstance(infos, Mapping) and self._reads_masks:
            kept |= {name: infos[name] for name in (MASK_KEY, f"_{MASK_KEY}") if name in infos}
        self._queued.append(map_leaves(_copy, ((*results, kept), final)))  # the environment may reuse its own
        return observations, results[1], results[2]

    def finish_steps(self, further: Any = ()) -> tuple[list[tuple[Any, ...]], Any]:
        """Wait once. Return what `step` would have, without observations, and the tensors `further` as arrays."""
        queued, self._queued, steps = self._queued, [], []
        on_host, further = to_host((tuple(each[0] for each in queued), tuple(further)))
        for (*results, infos), (_, final) in zip(on_host, queued, strict=True):
            infos = infos if final is None else infos | {FINAL_KEYS[0]: final}
            steps.append(self._finish(None, *self.vector.read_results(results), infos, on_device=True))
        return steps, further

    def _finish(
        self, observations: Any, rewards: Any, terminated: Flags, truncated: Flags, infos: Any, *, on_device: bool
    ) -> tuple[Any, Any, Any, Any, dict[str, Any]]:
        ended = terminated | truncated
        restarted, last = (ended, self._none) if self.resets_at_once else (None, ended)
        if not on_device:
            observations = self._conform(observations, terminated & last, last)
        reduced = self._read_masks(infos, last)
        self.on_step(infos, restarted)
        self._resetting = last
        if self._tally.peaks is not None:
            reduced[PEAKS_KEY] = self._tally.peaks
        if rows := np.flatnonzero(ended).tolist():
            reduced[NUMBERS_KEY] = dict(zip(rows, self._tally.finish(infos, rows, restarted=restarted), strict=True))
            if self.resets_at_once and (cut := truncated & ~terminated).any():
                final = reduced[FINAL_KEY] = self._read_final_observations(infos, cut, ended, on_device)
                if final is None and not self._has_warned:
                    self._has_warned = True
                    warn_of_missing_final_observation(self._id)
            if self.resets_at_once and self.keeps_last:
                with suppress(SimulatorError):  # a terminal observation may be anything
                    reduced[LAST_KEY] = self._read_final_observations(infos, ended, ended, on_device)
        return observations, rewards, terminated, truncated, reduced

    def on_step(self, infos: Any, restarted: Flags | None) -> None:
        """Take the environment's own `infos` of a step, which has `restarted` these rows."""
        if self._tally.accumulates:
            self._tally.add(infos, valid=~self._resetting, restarted=restarted)

    def render(self) -> Any:
        return self.vector.render()

    def close_extras(self, **options: Any) -> None:
        self.vector.close()

    def _conform(self, observations: Any, terminated: Flags, ended: Flags) -> Any:
        observations = to_host(observations)
        try:
            self._previous = self._batch_checker.conform(observations)
        except SimulatorError:  # a terminal row may be anything, and an error should name one simulator's space
            space, rows = self.single_observation_space, []
            for index in range(self.num_envs):
                row = select_row(self.vector.single_observation_space, observations, index)
                if ended[index]:
                    previous = select_row(space, self._previous, index)
                    rows.append(conform_last(self._row_checker, row, previous, terminated[index]))
                else:
                    rows.append(self._row_checker.conform(row))
            self._previous = stack_rows(space, rows)
        return self._previous

    def _read_masks(self, infos: Any, ended: Flags) -> dict[str, Any]:
        if not self._reads_masks:
            return {}
        is_present: Any = True
        if self._get_masks is not None:
            masks = self._get_masks()
        elif isinstance(infos, Mapping):
            masks, is_present = infos.get(MASK_KEY), to_host(infos.get(f"_{MASK_KEY}", True))
        else:
            masks = [info.get(MASK_KEY) if isinstance(info, Mapping) else None for info in _as_list(infos)]
            is_present = np.array([mask is not None for mask in masks], np.bool_)
            masks = masks if is_present.any() else None
        if masks is None:
            return {}
        masks = self._masks.convert(to_host(masks), self.num_envs)
        return {MASK_KEY: masks | ended[:, None], f"_{MASK_KEY}": ended | is_present}

    def _read_final_observations(self, infos: Any, cut: Flags, ended: Flags, on_device: bool) -> Any:
        """Return the last observations of the simulators `cut` as a batch, or None if the environment gives none."""
        indices = np.flatnonzero(cut)
        if not isinstance(infos, Mapping):
            rows = [to_host(_get_final(info)) for info, is_cut in zip(_as_list(infos), cut, strict=False) if is_cut]
        elif (final := _get_final(infos)) is None:
            rows = []
        else:
            first = list_leaves(final)[0]
            if (size := len(first) if isinstance(first, list) or np.ndim(first) else 0) != self.num_envs:
                if size != np.count_nonzero(ended):
                    raise SimulatorError(
                        f"{self._id} returned {size} final observations in its info for {self.num_envs} simulators; "
                        "return one for each, of which only those of ended episodes are read"
                    )
                indices = np.flatnonzero(cut[ended])
            if on_device and (device := find_device(final)) is not None:
                chosen = upload(indices, device)
                return map_leaves(lambda part: part[chosen] if is_tensor(part) else part, final)
            space, final = self.vector.single_observation_space, to_host(final)
            rows = [to_host(select_row(space, final, index)) for index in indices.tolist()]
        if rows and not any(row is None for row in rows):
            return stack_rows(self.single_observation_space, [self._row_checker.conform(row) for row in rows])
        return None


def _copy(value: Any) -> Any:
    return value.detach().clone() if is_tensor(value) else copy.deepcopy(value)


def _as_list(infos: Any) -> Any:
    return infos if isinstance(infos, list | tuple | np.ndarray) else ()


def _get_final(info: Any) -> Any:
    return next((info[key] for key in FINAL_KEYS if key in info), None) if isinstance(info, Mapping) else None
