"""The interface of custom trainers: the class that `spec.trainer` names, which replaces GALA's RL algorithms.

    import torch
    from gala_worker.trainer import Task

    class Line:
        def __init__(self, task: Task, slope: float = 2.0) -> None:
            self.device, self.slope = task.device, slope
            self.model = torch.nn.Linear(1, 1).to(task.device)
            self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1)

        def update(self, progress: float) -> dict[str, object]:
            x = torch.rand(32, 1, device=self.device)
            loss = (self.model(x) - self.slope * x).square().mean()
            self.optimizer.zero_grad()
            loss.backward()
            self.optimizer.step()
            return {"steps": 32, "loss": loss}

        def evaluate(self) -> float:
            return -abs(float(self.model.weight) - self.slope)

Every learner has one instance (`training.custom`), whose `update` is called between exchanges of parameters.
Evaluations use a separate instance (`evaluation.evaluators`). docs/reference/trainers.md describes the contract for
users.
"""

from __future__ import annotations

import copy
import random
import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final, Protocol

import gymnasium
import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from gala.errors import SimulatorError, describe_exception
from gala.spec import Environment, RunSpec
from gala_worker.environments.creation.registry import make_env
from gala_worker.model.flat import FlatState
from gala_worker.system.user_code.user_modules import import_object

FIELD: Final = "spec.trainer.id"
_MEMBERS: Final = ("update", "evaluate")
RNG_LOCK: Final = threading.Lock()
"""Held while a trainer is constructed or updated: all threads share the global RNGs and would interleave draws."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Task:
    """The first argument of a custom trainer's constructor."""

    rank: int
    """The learner's rank, from 0."""
    device: torch.device
    """The device to put the model on."""
    environment: Environment
    """`spec.environment`, for trainers that use one."""

    def make_environment(self) -> gymnasium.Env[Any, Any]:
        """Create one instance of `environment`, with its kwargs and wrappers. The caller closes it.

        Unlike `gymnasium.make`, this takes every form of `environment.id`. Observations and actions are not converted.

        Raises:
            SimulatorError: the environment cannot be made.
        """
        return make_env(self.environment)


class CustomTrainer(Protocol):
    """The members that a custom trainer must have.

    `state_dict()` and `load_state_dict(state)` are optional. They add state to checkpoints, such as an optimiser's
    momentum. So is `act(observation, deterministic)`, with which `gala.load` plays: it returns the action for one
    observation, both as in the environment.
    """

    model: nn.Module
    """Learners average its trainable float32 parameters and its float32 buffers."""

    def update(self, progress: float) -> Mapping[str, Any]:
        """Update the model's parameters once, in place.

        Args:
            progress: the completed fraction of the run, in [0, 1], for schedules.
        Returns: `steps`, the update's contribution to `spec.totalSteps`, at least 1; optionally `returns`, the returns
            of episodes that have ended; and any other named numbers, which are logged.
        """

    def evaluate(self) -> float | Iterable[float]:
        """Return the model's score (higher is better), or several scores, which are averaged."""


def make_trainer(spec: RunSpec, task: Task) -> tuple[CustomTrainer, FlatState]:
    """Construct the trainer that `spec.trainer` names. Returns it and a flat view of its averaged tensors.

    During construction the global RNGs are seeded with the run's seed, in learners and evaluations alike, so that
    initial weights and random data splits match.

    Raises:
        SimulatorError: the class is not found, its constructor fails, or its model cannot be averaged.
    """
    assert spec.trainer is not None
    name, kwargs = spec.trainer.id, spec.trainer.kwargs
    with RNG_LOCK, _seeded_rngs(spec.seed, task.device):
        make = import_object(FIELD, name)  # seeded separately: a module draws random numbers only at its first import
    try:
        with RNG_LOCK, _seeded_rngs(spec.seed, task.device):
            trainer: CustomTrainer = make(task, **copy.deepcopy(kwargs))
    except (Exception, SystemExit) as error:  # user code
        raise SimulatorError(
            f"{FIELD}: {name} cannot be made with kwargs {kwargs}: {describe_exception(error)}"
        ) from error
    if missing := [member for member in _MEMBERS if not callable(getattr(trainer, member, None))]:
        raise SimulatorError(f"{FIELD}: {name} has no method {missing[0]}; define update(progress) and evaluate()")
    model = getattr(trainer, "model", None)
    if model is trainer or not isinstance(model, nn.Module):
        raise SimulatorError(f"{FIELD}: {name} has no model that is a separate torch.nn.Module; set self.model")
    return trainer, _flatten_model(name, model)


def seed_rngs(seed: int) -> None:
    """Seed the global RNGs of Python, NumPy and torch."""
    random.seed(seed)
    np.random.seed(seed)
    torch.manual_seed(seed)


@contextmanager
def _seeded_rngs(seed: int, device: torch.device) -> Iterator[None]:
    """Seed the global RNGs inside the context, and restore their previous states afterwards."""
    before = random.getstate(), np.random.get_state()
    try:
        with torch.random.fork_rng([device] if device.type == "cuda" else []):
            seed_rngs(seed)
            yield
    finally:
        random.setstate(before[0])
        np.random.set_state(before[1])


def _flatten_model(name: str, model: nn.Module) -> FlatState:
    if any(map(is_lazy, model.parameters())):
        raise SimulatorError(f"{FIELD}: the model of {name} has lazy layers without a shape; call it once in __init__")
    kept = model.state_dict()
    buffers = [key for key, buffer in model.named_buffers() if key in kept and buffer.dtype is torch.float32]
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    if not trained:
        raise SimulatorError(f"{FIELD}: the model of {name} has no parameter that needs a gradient")
    if len(devices := {str(tensor.device) for tensor in (*trained, *(kept[key] for key in buffers))}) > 1:
        raise SimulatorError(f"{FIELD}: the model of {name} is spread over {', '.join(sorted(devices))}; put it on one")
    for key in buffers:
        if not torch.isfinite(kept[key]).all():
            raise SimulatorError(
                f"{FIELD}: {key} in the model of {name} holds values that are not finite, and cannot be averaged "
                "or saved; register a buffer that never changes, such as a mask, with persistent=False"
            )
    try:
        return FlatState(model, buffers, exclude_frozen=True)
    except TypeError as error:
        raise SimulatorError(
            f"{FIELD}: the model of {name} cannot be averaged: {error}; keep what is trained in float32, for example "
            "by from_pretrained(..., dtype=torch.float32), and compute under torch.autocast"
        ) from error


def iter_floats(what: str, value: Any) -> Iterator[float]:
    """Yield one number or several as floats. A generator is consumed lazily; `what` names the value in errors.

    Raises:
        SimulatorError: an item is not a number.
    """
    if isinstance(value, Tensor | np.ndarray):
        value = value.tolist()
    for each in value if isinstance(value, Iterable) and not isinstance(value, str) else (value,):
        yield to_float(what, each)


def to_float(what: str, value: Any) -> float:
    """Convert a number or a one-element tensor to a float; `what` names the value in errors.

    Raises:
        SimulatorError: it is not a number.
    """
    try:
        return float(value.detach() if isinstance(value, Tensor) else value)
    except (TypeError, ValueError, RuntimeError) as error:
        raise SimulatorError(f"{FIELD}: {what} must be a number, got {value!r:.80}") from error
