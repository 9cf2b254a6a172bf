"""The calls of `spec.environment.controller` for one simulator."""

from __future__ import annotations

import copy
import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Any, ClassVar, Final

import gymnasium
import numpy as np
from gymnasium import spaces

from gala.errors import SimulatorError
from gala.spec import Controller
from gala_worker.environments.attributes import read_attribute
from gala_worker.environments.creation.lookup import list_parameters, read_signature
from gala_worker.environments.spaces.actions import adapt_actions
from gala_worker.environments.spaces.masks import MASK_KEY, MaskChecker, sample_legal_actions
from gala_worker.environments.spaces.observations import abbreviate_space
from gala_worker.environments.spaces.tensors import select_action, to_host
from gala_worker.old_pickles import Migrated
from gala_worker.system.user_code.user_modules import import_object

FIELD: Final = "spec.environment.controller"


class DeclaredController:
    """The imported function, class or object. It has no state itself."""

    def __init__(self, declared: Controller, given: Any = None) -> None:
        """Import it unless `given`, and compare its parameters with the kwargs. Raises: SimulatorError."""
        self.id, self._kwargs = declared.id, declared.kwargs
        self.reads_simulator = self.has_state = self._is_factory = False
        if given is not None:
            self.id = f"{getattr(given, '__module__', '')}:{getattr(given, '__name__', type(given).__name__)}"
        elif self.id in ("zero", "random"):
            return
        inner = self._target = import_object(f"{FIELD}.id", self.id) if given is None else given
        while isinstance(inner, functools.partial):
            inner = inner.func
        if not callable(inner):
            raise SimulatorError(f"{FIELD}.id: {self.id} must be a function or a class, got {type(inner).__name__}")
        parameters = list_parameters(self._target)
        self.reads_simulator = "env" in parameters and "env" not in self._kwargs
        options = {**self._kwargs, **({"env": None} if self.reads_simulator else {})}
        required = [] if isinstance(inner, type) else _list_required(self._target, self._kwargs)
        self._is_env_first = len(required) == 2 and required[0] == "env"
        """Whether it is f(env, observation), as Gymnasium's own heuristics are."""
        if self._is_env_first:
            del options["env"]
        self._is_factory = isinstance(inner, type) or (
            inspect.isfunction(inner) and (not parameters or parameters[0] in options)
        )
        self.has_state = self._is_factory or not inspect.isroutine(inner) or inspect.ismethod(inner)
        """Whether it may keep a state: all but a plain function may."""
        try:
            if signature := read_signature(self._target):
                signature.bind(*[None] * (self._is_env_first + (not self._is_factory)), **options)
        except TypeError as error:
            raise SimulatorError(
                f"{FIELD}.kwargs: {self.id} cannot be called with {self._kwargs}: {error}; a function takes the "
                "observation first, a parameter env gets the simulator, and kwargs give the others"
            ) from None

    def create(self, env: Any) -> tuple[Any, Any, Any]:
        """Return a new function of the observation, and its methods `reset` and `on_applied`, which may be None."""
        options = {**copy.deepcopy(self._kwargs), **({"env": env} if self.reads_simulator else {})}
        if not self._is_factory:  # an object is copied, or all simulators of a process would share its state
            try:
                made = copy.deepcopy(self._target) if self.has_state else self._target
            except Exception as error:  # a solver's handle, a lock or a socket
                raise SimulatorError(
                    f"{FIELD}.id: each simulator needs its own {self.id}, which cannot be copied: {error}; name its "
                    "class, or a function without parameters that creates it"
                ) from error
            first = [options.pop("env")] if self._is_env_first else []
            return functools.partial(made, *first, **options), *_find_methods(made)
        if not callable(made := self._target(**options)):
            raise SimulatorError(
                f"{FIELD}.id: {self.id}() gives {type(made).__name__}, which cannot be called; write a function whose "
                "first parameter is the observation, or a class with a method __call__(self, observation)"
            )
        return made, *_find_methods(made)


def _find_methods(made: Any) -> tuple[Any, Any]:
    """Without a method `reset`, each episode needs a new instance."""
    reset, on_applied = getattr(made, "reset", None), getattr(made, "on_applied", None)
    if not callable(reset):  # a number in a PID controller that so names its integral action
        return None, on_applied
    if required := _list_required(reset, {}):
        raise SimulatorError(
            f"{FIELD}.id: {type(made).__name__}.reset is called without arguments before each episode, but needs "
            f"{', '.join(required)}; give defaults, or rename it so that each episode gets a new instance"
        )
    return reset, on_applied


def _list_required(function: Any, given: Mapping[str, Any]) -> list[str]:
    """Return the positional parameters that have no default and are not `given`."""
    parameters = found.parameters.values() if (found := read_signature(function)) else ()
    return [
        each.name
        for each in parameters
        if each.default is each.empty and each.kind <= each.POSITIONAL_OR_KEYWORD and each.name not in given
    ]


class RunningController(Migrated):
    """The controller of one simulator. Call `reset` after each reset of that."""

    listener: ClassVar[Callable[[RunningController, Any, Any], Any] | None] = None
    """In the check before training, gets each observation and action of the user's code, and returns the action."""
    on_reset: ClassVar[Callable[[RunningController], None] | None] = None
    """Likewise is called after each `reset`."""
    applied: Any = None
    """The episode's latest action, which the user's code is told before its next. A correction replaces it."""
    _on_applied: Any = None

    def __init__(self, declared: DeclaredController, action_space: gymnasium.Space[Any], env: Any) -> None:
        self.declared, self.space, self.env = declared, copy.deepcopy(action_space), env
        self._act: Any = None
        self._reset: Any = None
        self.episodes = 0
        """Those that it has begun."""
        self.unclipped: list[tuple[Any, spaces.Box]] = []
        """The parts of the latest action that belong to a Box, as the user's code gave them."""

    def reset(self, seed: int | None = None) -> None:
        """Begin an episode. `seed` is the simulator's, from which the random actions follow."""
        self.episodes, self.applied = self.episodes + 1, None
        if self.declared.id == "random" and seed is not None:
            self.space.seed(int(np.random.SeedSequence(seed, spawn_key=(2,)).generate_state(1)[0]))
        if ":" not in self.declared.id:
            return
        if self._reset is None:
            self._act, self._reset, self._on_applied = self.declared.create(self.env)
        if self._reset is not None:
            self._reset()
        if RunningController.on_reset is not None:
            RunningController.on_reset(self)

    def __call__(self, observation: Any, info: Any = None) -> Any:
        """Return the action, in the shapes and dtypes of the action space and within its bounds.

        Raises:
            SimulatorError: the action does not fit the space.
            RuntimeError: it is not finite. A solver may fail now and then, so that is no SimulatorError.
        """
        if self.declared.id == "zero":
            return _make_zero(self.space)
        if self.declared.id == "random":
            return self._draw(observation, info)
        self.unclipped = []
        if self._on_applied is not None and self.applied is not None:
            self._on_applied(self.applied)
        action = self._conform(self._act(copy.deepcopy(observation)), self.space)  # it may change its argument
        if RunningController.listener is not None:
            action = RunningController.listener(self, observation, action)
        self.applied = copy.deepcopy(action) if self._on_applied else None
        return action

    def _draw(self, observation: Any, info: Any) -> Any:
        checker = MaskChecker(self.declared.id, self.space)
        method = None if self.env is None else read_attribute(self.env, "action_masks")
        given = [each[MASK_KEY] for each in (observation, info) if isinstance(each, Mapping) and MASK_KEY in each]
        if not checker.sizes or not (given or callable(method)):
            return self.space.sample()
        masks = np.logical_and.reduce([*map(checker.convert_one, given + ([method()] if callable(method) else []))])
        flat, convert = adapt_actions(self.declared.id, self.space)
        return select_action(convert(sample_legal_actions(masks[None], flat, self.space.np_random)), 0)

    def _conform(self, action: Any, space: Any) -> Any:
        try:
            if isinstance(space, spaces.Dict):
                return {key: self._conform(action[key], part) for key, part in space.items()}
            if isinstance(space, spaces.Tuple):
                return tuple(self._conform(each, part) for each, part in zip(action, space, strict=True))
            numbers = np.asarray(to_host(action))
            if numbers.dtype.kind not in "biuf":
                raise TypeError
            numbers = numbers.reshape(space.shape)
            if not isinstance(space, spaces.Box):
                if (numbers != (whole := numbers.astype(space.dtype))).any() or whole not in space:
                    raise ValueError
                return whole[()]
        except LookupError, TypeError, ValueError:
            raise SimulatorError(
                f"{FIELD}.id: {self.declared.id} returned {action!r:.80}, which is not in {abbreviate_space(space)}; "
                "return only the action, as the environment's step takes it"
            ) from None
        if np.isnan(numbers).any():
            raise RuntimeError(f"the controller {self.declared.id} returned {action!r:.80}; return numbers")
        self.unclipped.append((numbers, space))
        return fit_to_box(numbers, space)


def fit_to_box(numbers: Any, space: spaces.Box) -> Any:
    """Return the nearest element of the Box, or a batch of them."""
    rounded = numbers if np.issubdtype(space.dtype, np.floating) else np.rint(numbers)
    return np.asarray(np.clip(rounded, space.low, space.high), space.dtype)


def _make_zero(space: Any) -> Any:
    """Return the action that is nearest to 0."""
    if isinstance(space, spaces.Dict):
        return {key: _make_zero(part) for key, part in space.items()}
    if isinstance(space, spaces.Tuple):
        return tuple(map(_make_zero, space))
    if isinstance(space, spaces.Box):
        return fit_to_box(np.zeros(space.shape), space)
    if isinstance(space, spaces.MultiBinary):
        return np.zeros(space.shape, space.dtype)
    sizes = space.n if isinstance(space, spaces.Discrete) else space.nvec
    return np.clip(0, space.start, space.start + sizes - 1).astype(space.dtype)
