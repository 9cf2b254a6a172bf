"""The wrappers that keep a controller beside each simulator. It runs only when it is corrected, or asked to play."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property
from typing import Any

import gymnasium
import numpy as np
from gymnasium.vector import AutoresetMode

from gala.errors import SimulatorError, describe_exception
from gala.formats.limits import CONTROLLER_FAILED
from gala.spec import Environment
from gala_worker.environments.base import Flags
from gala_worker.environments.creation.batched import SafeVectorEnv
from gala_worker.environments.creation.control.controller import FIELD, DeclaredController, RunningController
from gala_worker.environments.creation.control.correction import Correction
from gala_worker.environments.creation.control.recorder import Recorder
from gala_worker.environments.creation.games import is_game
from gala_worker.environments.creation.native import NativeEnv, select_row, stack_rows
from gala_worker.environments.creation.single import check_spaces
from gala_worker.environments.spaces.masks import MASK_KEY
from gala_worker.environments.spaces.tensors import select_action
from gala_worker.system.notices import notify


def add_controller(env: gymnasium.Env[Any, Any], environment: Environment) -> gymnasium.Env[Any, Any]:
    """Return the simulator with its controller, if it has one.

    Raises:
        SimulatorError: the controller cannot be imported, or does not suit the simulator.
    """
    if (declared := environment.controller) is None:
        return env
    if is_game(env):
        raise SimulatorError(
            f"{FIELD}: must be unset for a game of several agents, such as {environment.id}; remove it"
        )
    found = DeclaredController(declared)
    check_spaces(environment.id, env, "observation_space", "action_space")
    return Controlled(env, environment, found)


class Controlled(gymnasium.Wrapper[Any, Any, Any, Any]):
    """A simulator and its controller. If the policy corrects that, its observations and actions are the policy's."""

    def __init__(self, env: gymnasium.Env[Any, Any], environment: Environment, found: DeclaredController) -> None:
        super().__init__(env)
        self._controller, self._environment = RunningController(found, env.action_space, env), environment
        self._correction: Correction | None = None
        if corrected := environment.corrected:
            made = self._correction = Correction(env.observation_space, env.action_space, corrected.reach)
            self.observation_space, self.action_space = made.observation_space, made.action_space
        self.recorder: Recorder | None = None
        self._observation: Any = None
        self._info: Any = None
        self._action: Any = None
        self._seed: int | None = None
        self._is_new = self._is_over = False

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> Any:
        result: Any = self.env.reset(seed=seed, options=options)
        if not isinstance(result, tuple | list) or len(result) != 2:
            return result  # `SafeEnvWrapper` explains the mistake
        self._observation, self._info = result
        self._seed, self._is_new, self._is_over, self.recorder = seed, True, False, None
        if self._correction is None:
            return result
        return self._correction.observe(self._observation, self._ask()), self._info

    def step(self, action: Any) -> Any:
        if self._correction is not None:
            action = self._correction.apply(self._action, action)
            self._controller.applied = action.copy()
        if self.recorder is not None:
            self.recorder.begin_step(self._observation, action)
        result: Any = self.env.step(action)
        if not isinstance(result, tuple | list) or len(result) != 5:
            return result
        self._observation, reward, terminated, truncated, self._info = result
        self._is_over = bool(terminated or truncated)
        if self.recorder is not None:
            self.recorder.end_step([self._info], np.ones(1, np.bool_))
        if self._correction is None:
            return result
        explores, has_failed, info = self._environment.watch.explores, False, self._info
        try:
            if not terminated:
                self._ask()
        except Exception as error:
            # At a time limit, only the last observation's value needs it. A schedule may end with the episode.
            if not truncated and (not explores or isinstance(error, SimulatorError)):
                raise
            if has_failed := not truncated:
                failed = f"{FIELD}: {self._controller.declared.id} failed in the training, which ends the episode"
                notify(f"{failed}: {describe_exception(error)}", topic=CONTROLLER_FAILED)
        if explores:
            info = {**(info if isinstance(info, Mapping) else {}), CONTROLLER_FAILED: float(has_failed)}
        observation = self._correction.observe(self._observation, self._action)
        return observation, reward, terminated, has_failed or truncated, info

    def choose(self, rows: Flags, actions: Any) -> Any:
        """Return the batch of one action with which the controller plays alone: its own, or a correction of zero."""
        if self._correction is not None:
            return np.zeros((1, *(self.action_space.shape or ())), np.float32)
        return stack_rows(self.action_space, [self._action if self._is_over else self._ask()])

    def record(self, points: int) -> None:
        """Keep a `recorder` until the next reset."""
        self.recorder = Recorder(self.env.observation_space, self.env.action_space, self._environment, 1, points)

    def _ask(self) -> Any:
        if self._is_new:
            self._is_new = False
            self._controller.reset(self._seed)
        self._action = self._controller(self._observation, self._info)
        return self._action


def guard_batched(env: NativeEnv, environment: Environment, mode: AutoresetMode, *, masks: bool) -> SafeVectorEnv:
    """Return the guarded batched environment, with a controller for each row if it has one.

    Raises:
        SimulatorError: the controller cannot be imported, or reads its simulator.
    """
    if (declared := environment.controller) is not None:
        if (found := DeclaredController(declared)).reads_simulator:
            raise SimulatorError(
                f"{FIELD}.id: {declared.id} has a parameter env, but {environment.id} holds all simulators in one "
                "instance; let it read only the observation"
            )
        return ControlledBatch(env, environment, mode, found, masks=masks)
    return SafeVectorEnv(env, environment, mode, masks=masks)


class ControlledBatch(SafeVectorEnv):
    """A batched environment with a controller for each row."""

    def __init__(
        self, env: NativeEnv, environment: Environment, mode: AutoresetMode, found: DeclaredController, *, masks: bool
    ) -> None:
        super().__init__(env, environment, mode, masks=masks)
        self._found, self._environment = found, environment
        self.recorder: Recorder | None = None
        self._is_new = self._none
        self._seed: int | None = None
        self._observations: Any = None
        self._infos: Any = None
        self._actions: Any = None

    @cached_property
    def _controllers(self) -> list[RunningController]:
        return [RunningController(self._found, self.single_action_space, None) for _ in range(self.num_envs)]

    def reset(self, *, seed: Any = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        self._observations, self._infos = super().reset(seed=seed, options=options)
        self._seed, self._is_new, self.recorder = seed, ~self._none, None
        return self._observations, self._infos

    def step(self, actions: Any) -> tuple[Any, Any, Any, Any, dict[str, Any]]:
        if self.recorder is not None:
            self.recorder.begin_step(self._observations, actions)
        resetting, result = self._resetting, super().step(actions)
        self._observations, _, terminated, truncated, self._infos = result
        self._is_new = terminated | truncated if self.resets_at_once else resetting
        self._actions, self._seed = actions, None
        return result

    def on_step(self, infos: Any, restarted: Flags | None) -> None:
        super().on_step(infos, restarted)
        if self.recorder is not None:
            self.recorder.end_step(infos, ~self._resetting, restarted)

    def choose(self, rows: Flags, actions: Any) -> Any:
        """Return the `actions` [B, ...] with those of the controllers in `rows` [B]. None will do if that is all."""
        others, asked = self._actions if actions is None else actions, rows & ~self._resetting
        chosen = [self._ask(row) if is_asked else select_action(others, row) for row, is_asked in enumerate(asked)]
        return stack_rows(self.single_action_space, chosen)

    def record(self, points: int) -> None:
        """Keep a `recorder` until the next reset."""
        both = self.single_observation_space, self.single_action_space
        self.recorder = Recorder(*both, self._environment, self.num_envs, points)

    def _ask(self, row: int) -> Any:
        controller = self._controllers[row]
        if self._is_new[row] or not controller.episodes:  # it may take over an episode that has been cut
            controller.reset(None if self._seed is None else self._seed + row)
        info = {MASK_KEY: self._infos[MASK_KEY][row]} if MASK_KEY in self._infos else None
        return controller(select_row(self.single_observation_space, self._observations, row), info)
