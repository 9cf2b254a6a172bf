"""The creation, the calls and the state of a learner's callbacks. `gala_worker.callbacks` defines their interface."""

from __future__ import annotations

import copy
import logging
from collections.abc import Mapping, Sequence
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from gala.algorithms import ALGORITHMS
from gala.errors import CheckpointError, GalaError, RunError, SimulatorError, describe_exception
from gala.spec import RunSpec
from gala_worker.algorithms.base import StepKeeper
from gala_worker.callbacks import Context, LearnerParts
from gala_worker.checkpointing import trainer_state
from gala_worker.checkpointing.checkpoint import CALLBACK_PREFIX
from gala_worker.checkpointing.state import ACTION_GENERATOR
from gala_worker.environments import Episode
from gala_worker.model.transitions import Transitions, pop_read_fields
from gala_worker.system.notices import notify
from gala_worker.system.user_code.user_modules import import_object

log = logging.getLogger(__name__)

HOOKS: Final = ("on_start", "on_rollout", "on_update", "on_end")
REWARDS_METHOD: Final = "training_rewards"
_NEXT_FIELDS: Final = frozenset({"next_observations", "real_next_observations", "ended"})
STATE_METHODS: Final = ("state_dict", "load_state_dict")


class Callbacks:
    """A learner's callbacks, in the order of the spec. Owned by the learner thread."""

    def __init__(self, spec: RunSpec) -> None:
        """Create the callbacks.

        Raises:
            SimulatorError: a class is not found, its constructor fails, or it is no callback.
        """
        self._callbacks = [_Callback(spec, index) for index in range(len(spec.callbacks or ()))]
        self._contexts: list[Context] = []
        self._for_rollout: list[Episode] = []
        self._for_update: list[Episode] = []
        """The episodes for the next `on_rollout` and the next `on_update`."""

    def start(self, parts: LearnerParts) -> None:
        """Call `on_start`, and check that the state can be saved. Raises as `_Callback.call`."""
        self._contexts = [Context(callback.id, parts) for callback in self._callbacks]
        for callback in filter(lambda each: each.has(REWARDS_METHOD), self._callbacks):
            if isinstance(parts.algorithm, StepKeeper):
                parts.algorithm.note_callback(callback.id, "rewards")
        self._run("on_start", ())
        self.checkpoint_tensors()

    def add_episodes(self, episodes: Sequence[Episode]) -> None:
        """Keep episodes for the next call of each hook."""
        if self._callbacks:
            self._for_rollout += episodes
            self._for_update += episodes

    def hold_steps(self, steps: int | None) -> None:
        """Set `Context.held_steps`."""
        for context in self._contexts:
            context.held_steps = steps

    def after_rollout(self) -> None:
        """Call `on_rollout`. Raises as `_Callback.call`."""
        episodes, self._for_rollout = self._for_rollout, []
        self._run("on_rollout", episodes)

    def after_update(self, *, is_made: bool) -> None:
        """End an iteration of the learner, and call `on_update` if an update `is_made`. Raises as `_Callback.call`."""
        episodes, self._for_rollout, self._for_update = tuple(self._for_update), [], []
        self.hold_steps(None)
        if is_made:
            self._run("on_update", episodes)

    @property
    def changes_rewards(self) -> bool:
        """Whether a callback computes the rewards for training."""
        return any(callback.has(REWARDS_METHOD) for callback in self._callbacks)

    def compute_rewards(self, transitions: Transitions, rewards: Tensor) -> Tensor:
        """Pass the rewards [N] through each `training_rewards`, and return them on the CPU.

        Raises:
            SimulatorError: a result is not N numbers. Otherwise as `_Callback.call`.
        """
        for callback, context in zip(self._callbacks, self._contexts, strict=True):
            if not callback.has(REWARDS_METHOD):
                continue
            result = callback.call(REWARDS_METHOD, context, transitions, rewards)
            if not isinstance(result, Tensor | np.ndarray) or result.shape != rewards.shape:
                found = f"the shape {list(result.shape)}" if hasattr(result, "shape") else type(result).__name__
                raise SimulatorError(
                    f"{callback.label}: {REWARDS_METHOD} must return a tensor of shape [{len(rewards)}], got {found}; "
                    "return one reward for each transition, such as rewards + bonus"
                )
            rewards, read = torch.as_tensor(result).detach().to(rewards), pop_read_fields(transitions)
            if read & _NEXT_FIELDS == {"next_observations"} and transitions[-1].any():
                notify(
                    f"{callback.label}: {REWARDS_METHOD} reads next_observations, which repeat the observations where "
                    "an episode ends, so it never sees a goal or a failure; read real_next_observations instead"
                )
        return rewards.cpu()

    def end(self) -> None:
        """Call `on_end`. An error is only a notice, since the training is saved."""
        self.hold_steps(None)
        for callback, context in zip(self._callbacks, self._contexts, strict=True):
            try:
                callback.run("on_end", context, ())
            except GalaError as error:
                notify(str(error))

    def checkpoint_tensors(self) -> dict[str, Tensor]:
        """Return the callbacks' states by checkpoint name. Raises as `_Callback.call`."""
        tensors: dict[str, Tensor] = {}
        for callback in self._callbacks:
            if callback.has("state_dict"):
                tensors |= trainer_state.pack(callback.call("state_dict"), callback.prefix, callback.label)
        return tensors

    def resume(self, tensors: Mapping[str, Tensor]) -> bool:
        """Restore the states in a checkpoint or a neighbour's state, and return whether it has any.

        A callback that is new keeps its initial state.

        Raises:
            GalaError: a callback rejects its state in a checkpoint. A neighbour's state never ends the run.
        """
        stateful = (callback for callback in self._callbacks if callback.has("load_state_dict"))
        saved = [callback for callback in stateful if trainer_state.has_state(tensors, callback.prefix)]
        for callback in saved:
            try:
                callback.call("load_state_dict", trainer_state.unpack(tensors, callback.prefix))
            except GalaError as error:
                if ACTION_GENERATOR in tensors and not isinstance(error, CheckpointError):
                    raise
                notify(f"{callback.label} continues without the saved state: {error}")
        return bool(saved)

    def _run(self, hook: str, episodes: Sequence[Episode]) -> None:
        for callback, context in zip(self._callbacks, self._contexts, strict=True):
            callback.run(hook, context, episodes)


class _Callback:
    """One entry of `spec.callbacks`, with its instance."""

    def __init__(self, spec: RunSpec, index: int) -> None:
        entries, field = spec.callbacks or (), f"spec.callbacks[{index}]"
        self.id, kwargs = entries[index].id, entries[index].kwargs
        self.label = f"{field} ({self.id})"
        # By the class's name, so that its state survives a move to another module or another place in the list.
        *before, name = (entry.id.partition(":")[2] for entry in entries[: index + 1])
        self.prefix = f"{CALLBACK_PREFIX}{name}-{before.count(name)}."
        """The beginning of its tensors' names in a checkpoint."""
        self._has_worked: set[str] = set()
        make = import_object(f"{field}.id", self.id)
        try:
            self._instance = make(**copy.deepcopy(kwargs))
        except (Exception, SystemExit) as error:  # user code
            raise SimulatorError(
                f"{self.label} cannot be made with kwargs {kwargs}: {describe_exception(error)}"
            ) from error
        self._check_methods(spec)

    def has(self, method: str) -> bool:
        return callable(getattr(self._instance, method, None))

    def run(self, hook: str, context: Context, episodes: Sequence[Episode]) -> None:
        """Call a hook, if the callback has it. Raises as `call`."""
        if self.has(hook):
            context.episodes = episodes
            if (result := self.call(hook, context)) is False or result is np.False_:
                notify(f"{self.label}: returning False has no effect; call learner.finish() to end the run")

    def call(self, method: str, *arguments: Any) -> Any:
        """Call a method of the instance, and return its result.

        Raises:
            SimulatorError: its first call fails, which is taken for a mistake that a restart would repeat.
            RunError: a later call fails.
        """
        try:
            result = getattr(self._instance, method)(*arguments)
        except (Exception, SystemExit) as error:  # user code
            log.exception("%s: %s has failed", self.label, method)
            kind = RunError if method in self._has_worked else SimulatorError
            raise kind(f"{self.label}: {method} has failed: {describe_exception(error)}") from error
        self._has_worked.add(method)
        return result

    def _check_methods(self, spec: RunSpec) -> None:
        hooks = [hook for hook in HOOKS if hook != "on_rollout" or spec.trainer is None]
        known = f"this run calls {', '.join(hooks)}, each with the argument `learner`"
        if self.has(REWARDS_METHOD) and not ALGORITHMS[spec.algorithm].revisits_steps:
            raise SimulatorError(
                f"{self.label}: {spec.algorithm} does not call {REWARDS_METHOD}; use GALA-PPO, PPO or GALA-SAC, or "
                "remove the method"
            )
        if not any(map(self.has, (*hooks, REWARDS_METHOD))):
            raise SimulatorError(f"{self.label} has none of a callback's methods; {known}")
        named = (name for name in dir(self._instance) if name.lstrip("_").startswith("on_") and name not in hooks)
        if unused := [name for name in named if self.has(name)]:
            notify(f"{self.label}: GALA does not call {', '.join(unused)}; {known}")
        if len(missing := [method for method in STATE_METHODS if not self.has(method)]) == 1:
            raise SimulatorError(f"{self.label} has no method {missing[0]}; define both {' and '.join(STATE_METHODS)}")
        if not missing and not ALGORITHMS[spec.algorithm].gossips:
            notify(
                f"{self.label}: with {spec.algorithm}, a callback's state is kept only in checkpoints; a rank that "
                "starts without one starts the callback anew"
            )
