"""The action bounds of a gala-model/1, which its file does not hold: they are read from the environment that it names.

The environment is made in a child process, because it may share process-wide state with the run's simulators.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Mapping
from typing import Any, Final

import gymnasium
from pydantic import ValidationError

from gala.formats import conventions
from gala.spec import Environment
from gala_worker.environments import make_simulators
from gala_worker.model.flat import ModelDescription
from gala_worker.system.processes.child_process import UserCodeChild

log = logging.getLogger(__name__)

TIMEOUT_SECONDS: Final = 120.0


def find_bounds(stored: Mapping[str, Any], current: Environment) -> ModelDescription | None:
    """Return the action bounds of the environment `stored`, from a model's spec.

    Returns None if it is the environment `current`, or, with a warning, if it cannot be made. A model file must not
    choose code to run, so a module that `current` does not name is never imported.
    """
    try:
        old = Environment.model_validate(stored).with_conventions(conventions.ORIGINAL)
    except ValidationError:
        _warn("its spec names no environment")
        return None
    if (old.id, old.kwargs, old.wrappers) == (current.id, current.kwargs, current.wrappers):
        return None
    module, is_custom, name = old.id.partition(":")
    if old.wrappers or (is_custom and (module != current.id.partition(":")[0] or name.isidentifier())):
        _warn(f"its environment {old.id} is not from this run's module")
        return None
    try:
        found = UserCodeChild.call(_read_bounds, old, timeout_seconds=TIMEOUT_SECONDS, import_path=sys.path)
    except ChildProcessError as error:
        found = str(error)
    if isinstance(found, ModelDescription):
        return found
    _warn(f"its environment {old.id} failed: {found}")
    return None


def _read_bounds(environment: Environment) -> ModelDescription | str:
    try:
        simulators = make_simulators(environment, 1)
        space = simulators.action_space
        simulators.close()
    except Exception as error:  # any error of a user's environment
        return str(error)
    if isinstance(space, gymnasium.spaces.Box):
        low, high = (tuple(map(float, bound.flat)) for bound in (space.low, space.high))
        return ModelDescription(action_low=low, action_high=high)
    return ModelDescription()


def _warn(reason: str) -> None:
    log.warning("the pretrained model's action bounds are unknown (%s); under other bounds it acts differently", reason)
