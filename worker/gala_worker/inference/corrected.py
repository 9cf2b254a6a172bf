"""The model that `gala.load` returns for a policy that corrects a controller."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from typing import Any

import numpy as np
from gymnasium.vector import SyncVectorEnv, VectorEnv

from gala.errors import UsageError
from gala.pickled import code_file
from gala.spec import Controller
from gala_worker.environments.creation.control.controller import DeclaredController, RunningController
from gala_worker.environments.creation.control.correction import Correction, restore_spaces
from gala_worker.environments.spaces.adapters import to_batch
from gala_worker.environments.spaces.tensors import select_action
from gala_worker.inference.errors import PredictionInputError
from gala_worker.inference.pickling import PickledWithCode


class CorrectedPredictor(PickledWithCode):
    """A controller for each row of a batch, and the policy that corrects them. Implements `gala.Model`."""

    is_controller = False
    """Whether the correction is always 0."""
    handed_over: Any = False
    """Whether the last action of `predict` is the controller's own; for a batch, an array of flags."""

    def __init__(self, predictor: Any, declared: Controller, env: Any, given: Any = None) -> None:
        """`predictor` has the spaces of a `Correction`. `env` is the caller's environment, or None.

        The function or class that is `given` stands for the declared one.
        """
        self.predictor, self._declared = predictor, DeclaredController(declared, given)
        self._has_copied_code = given is not None or code_file.is_needed(declared.model_dump(mode="json"))
        self.observation_space, self.action_space = restore_spaces(predictor.observation_space)
        self._correction = Correction(self.observation_space, self.action_space, declared.reach)
        inner = getattr(env, "unwrapped", None)
        self._envs = inner.envs if isinstance(inner, SyncVectorEnv) else [] if isinstance(env, VectorEnv) else [env]
        self._controllers: list[RunningController] = []
        self._was_unmarked = False

    @property
    def declared(self) -> DeclaredController:
        """The controller's function or class."""
        return self._declared

    def __repr__(self) -> str:
        role = "is the controller" if self.is_controller else "corrects"
        return f"<GALA model that {role} {self._declared.id}: {self.observation_space} -> {self.action_space}>"

    def predict(
        self,
        observation: Any,
        state: Any = None,
        deterministic: bool = True,
        *,
        episode_start: Any = None,
        action_masks: Any = None,
    ) -> tuple[Any, Any]:
        """Return the corrected action or actions, and a state to pass back. See `gala.Model.predict`."""
        sizes: set[int | None] = set()
        try:
            batch = to_batch(self.observation_space, observation, "observation", sizes)
            (num,) = sizes
            starts = np.broadcast_to(np.ravel(state is None if episode_start is None else episode_start), num or 1)
        except (ValueError, TypeError) as error:
            raise PredictionInputError(f"predict: {error}") from error
        self._begin_episodes(starts, is_unmarked=state is None and episode_start is None)
        if isinstance(observation, Mapping):  # with the entries that only the controller reads
            rows = [observation] if num is None else [select_action(observation, row) for row in range(num)]
        else:
            rows = [select_action(batch, row) for row in range(num or 1)]
        actions = np.stack([controller(row) for controller, row in zip(self._controllers, rows, strict=True)])
        corrections, state = self.predictor.predict(
            self._correction.observe(batch, actions),
            state if state is not None and np.size(state) else None,
            deterministic,
            episode_start=episode_start,
            action_masks=action_masks,
        )
        blocked = np.full(len(actions), self.is_controller) | getattr(self.predictor, "blocked", False)
        actions = self._correction.apply(actions, 0 * corrections if self.is_controller else corrections)
        self.handed_over = bool(blocked[0]) if num is None else blocked
        for controller, action in zip(self._controllers, actions.copy(), strict=True):
            controller.applied = action
        state = np.zeros((len(actions), 0), np.float32) if state is None else state
        return actions[0] if num is None else actions, state

    def _begin_episodes(self, starts: Any, *, is_unmarked: bool) -> None:
        """Reset the controllers of the rows `starts` [B]. `is_unmarked`: the caller gave no state and no flags."""
        declared, num = self._declared, len(starts)
        if declared.reads_simulator and (len(self._envs) != num or self._envs[0] is None):
            raise UsageError(
                f"predict: the controller {declared.id} reads its simulator, so each of the {num} observations needs "
                "one; load the model with the environment or SyncVectorEnv that you step: gala.load(path, env)"
            )
        if declared.has_state and is_unmarked and self._was_unmarked:
            warnings.warn(
                f"the controller {declared.id} starts anew at each call without a state; if it keeps one, write "
                "action, state = model.predict(observation, state), with None at the start of an episode",
                stacklevel=3,
            )
        self._was_unmarked = is_unmarked
        if len(self._controllers) != num:
            envs = self._envs if declared.reads_simulator else [None] * num
            self._controllers = [RunningController(declared, self.action_space, it) for it in envs]
            starts = [True] * num
        for row in np.flatnonzero(starts).tolist():
            self._controllers[row].reset()
