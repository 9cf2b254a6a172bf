"""The action bounds of a gala-model/1, which its file does not hold: they are read from the environment that it names.

The environment is made in a child process, because it may share process-wide state with the run's simulators.
"""

from __future__ import annotations

import logging
import multiprocessing
from collections.abc import Mapping
from multiprocessing.connection import Connection
from typing import Any, Final

import gymnasium
from pydantic import ValidationError

from gala.formats import conventions
from gala.spec import Environment
from gala_worker.environments import make_simulators
from gala_worker.flat import ModelDescription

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
    context = multiprocessing.get_context("spawn")
    receiver, sender = context.Pipe(duplex=False)
    process = context.Process(target=_send_bounds, args=(old, sender))
    process.start()
    sender.close()
    try:
        found = receiver.recv() if receiver.poll(TIMEOUT_SECONDS) else f"no response in {TIMEOUT_SECONDS:.0f} s"
    except EOFError:
        found = "its process ended"
    finally:
        receiver.close()
        process.kill()
        process.join()
    if isinstance(found, ModelDescription):
        return found
    _warn(f"its environment {old.id} failed: {found}")
    return None


def _send_bounds(environment: Environment, sender: Connection) -> None:
    try:
        simulators = make_simulators(environment, 1)
        space = simulators.action_space
        simulators.close()
    except Exception as error:  # any error of a user's environment
        sender.send(str(error))
        return
    if isinstance(space, gymnasium.spaces.Box):
        low, high = (tuple(map(float, bound.flat)) for bound in (space.low, space.high))
        sender.send(ModelDescription(action_low=low, action_high=high))
    else:
        sender.send(ModelDescription())


def _warn(reason: str) -> None:
    log.warning("the pretrained model's action bounds are unknown (%s); under other bounds it acts differently", reason)
