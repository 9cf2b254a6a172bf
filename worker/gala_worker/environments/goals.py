"""A goal task's `compute_reward` and `compute_terminated`, in the convention of Gymnasium-Robotics.

The functions here take the training simulators, and run in their process. So hindsight replay needs no further
simulator, and uses the settings that a callback has given to them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final, NoReturn
from weakref import WeakKeyDictionary

import gymnasium
import numpy as np
import numpy.typing as npt
from gymnasium.vector import VectorEnv

from gala.errors import SimulatorError, describe_exception
from gala_worker.environments.attributes import find_owner
from gala_worker.environments.creation.readiness import is_outage
from gala_worker.environments.spaces.tensors import to_host
from gala_worker.environments.vector import VectorSimulators

FIELD: Final = "spec.hyperparameters.hindsight"
ACHIEVED, DESIRED = GOAL_KEYS = "achieved_goal", "desired_goal"
REWARD, TERMINATED = "compute_reward", "compute_terminated"
WATCHED_STEPS: Final = 16
MIN_PROOF: Final = 256
"""The goals in a call on which a function must agree with itself, before it gets whole batches."""

Values = npt.NDArray[np.float64]
_takes_batches: Final[WeakKeyDictionary[VectorSimulators, dict[str, bool]]] = WeakKeyDictionary()
"""By the name of a function. It is absent while that is undecided."""


class _NoInfo(dict[Any, Any]):
    """Stands for a step's `info`, which is not stored. A function may write to it."""

    def __init__(self, function: str) -> None:
        self._function = function

    def __missing__(self, key: Any) -> NoReturn:
        raise SimulatorError(
            f"{FIELD}: {self._function} reads info[{key!r}], but stored steps have no info; append that value to "
            f"{ACHIEVED} and {DESIRED}, and read it from {ACHIEVED}"
        )

    def get(self, key: Any, default: Any = None) -> Any:
        return self[key]

    def __contains__(self, key: Any) -> bool:
        self.get(key)
        return True


def _list_layers(simulators: VectorSimulators, name: str) -> list[Any]:
    """Return the first instance's layers from the outside in, up to the one with a function; [] without one."""
    layers = simulators.list_layers(instances=1)
    owners = (index for index, layer in enumerate(layers) if find_owner(layer, name) is layer)
    return layers[: next(owners, -1) + 1]


def has_reward_function(simulators: VectorSimulators) -> bool:
    """Return whether the environment or a wrapper has `compute_reward`."""
    return bool(_list_layers(simulators, REWARD))


def evaluate(
    simulators: VectorSimulators, achieved: npt.NDArray[Any], desired: npt.NDArray[Any], is_first: bool
) -> tuple[Values, npt.NDArray[np.bool_]]:
    """Return the rewards [N] for goals [N, ...], and whether they end an episode [N].

    Raises:
        SimulatorError: a function reads `info`, or raises in the run's first call. A later exception is the
            simulator's failure, like one in `step`.
    """
    *outer, owner = _list_layers(simulators, REWARD)
    verdicts, name = _takes_batches.setdefault(simulators, {}), REWARD
    try:
        rewards, terminated = _call(owner, name, achieved, desired, verdicts), np.zeros(len(achieved))
        for layer in reversed(outer):
            if isinstance(layer, gymnasium.RewardWrapper):
                distinct, places = np.unique(rewards, return_inverse=True)
                rewards = np.array([layer.reward(each) for each in distinct.tolist()], np.float64).ravel()[places]
        name = TERMINATED
        if layers := _list_layers(simulators, name):
            with suppress(NotImplementedError):  # `GoalEnv` declares it so
                terminated = _call(layers[-1], name, achieved, desired, verdicts)
    except Exception as error:  # a custom environment can raise anything
        if not is_first or isinstance(error, SimulatorError) or is_outage(error):
            raise
        raise SimulatorError(
            f"{FIELD}: {name}({ACHIEVED}, {DESIRED}, info) must return a number for two arrays of the shape "
            f"{list(achieved.shape[1:])} and an empty info, but raised {describe_exception(error)}"
        ) from error
    return rewards, terminated != 0


def _call(owner: Any, name: str, achieved: Any, desired: Any, verdicts: dict[str, bool]) -> Values:
    """Return a function's values [N]. It gets one goal at a time, until a whole batch has given the same values."""
    function, num = getattr(owner, name), len(achieved)

    def call(rows: int | slice) -> Values:
        return np.asarray(to_host(function(achieved[rows].copy(), desired[rows].copy(), _NoInfo(name))), np.float64)

    if verdicts.get(name):
        return call(slice(None)).reshape(num)
    values = np.array([call(slice(at, at + 1) if isinstance(owner, VectorEnv) else at).item() for at in range(num)])
    if name not in verdicts and num >= MIN_PROOF and np.ptp(values) > 0:
        verdicts[name] = False
        with suppress(Exception):
            verdicts[name] = np.allclose(call(slice(None)).reshape(num), values, rtol=1e-6, atol=0.0)
    return values


def watch_wrappers(simulators: VectorSimulators) -> None:
    """Make the first steps of one instance raise SimulatorError if a wrapper changes what the functions know.

    A comparison of rewards could not show changed goals: with a sparse reward, all first steps fail in any unit.
    """
    around_reward, inner = _list_layers(simulators, REWARD), None
    layers = max(around_reward, _list_layers(simulators, TERMINATED), key=len)
    for index, layer in reversed([*enumerate(layers)]):
        # A vector's step is no function of its first instance's, and GALA's own layers only convert.
        is_alike = inner is not None and isinstance(layer, VectorEnv) == isinstance(inner.layer, VectorEnv)
        is_users = not type(layer).__module__.startswith("gala_worker.")
        function = REWARD if index + 1 < len(around_reward) else TERMINATED
        inner = _WatchedStep(layer, inner if is_alike and is_users else None, function)


class _WatchedStep:
    """Takes the place of a layer's `step` for `WATCHED_STEPS` calls, and compares its results with the `inner` ones."""

    def __init__(self, layer: Any, inner: _WatchedStep | None, function: str) -> None:
        """`function` is the name of one that lies within the layer."""
        self.layer, self._inner, self._function, self._left = layer, inner, function, WATCHED_STEPS
        self._step: Callable[[Any], Any] = layer.step
        self._was_replaced = "step" in vars(layer)
        self.seen: dict[str, Any] = {}
        layer.step = self

    def __call__(self, action: Any) -> Any:
        self._left -= 1
        if self._left == 0:
            self.layer.step = self._step
            if not self._was_replaced:
                del self.layer.step
        if self._inner is not None:
            self._inner.seen = {}
        result = self._step(action)
        self.seen = {}
        with suppress(TypeError, ValueError, LookupError):  # other layers explain a malformed result
            goals = {key: result[0][key] for key in GOAL_KEYS} if isinstance(result[0], Mapping) else {}
            self.seen = {key: np.array(to_host(it), np.float32) for key, it in (goals | {"reward": result[1]}).items()}
        for key, before in self._inner.seen.items() if self._inner is not None else ():
            after = self.seen.get(key, before)
            if key == "reward" and (self._function != REWARD or isinstance(self.layer, gymnasium.RewardWrapper)):
                continue
            if after.size != before.size or not np.allclose(after.ravel(), before.ravel(), atol=0.0, equal_nan=True):
                raise SimulatorError(
                    f"{FIELD}: the wrapper {type(self.layer).__name__} changes the {key} from {before!s:.60} to "
                    f"{after!s:.60}, which {self._function} does not know; remove the wrapper, or give it a "
                    f"{self._function} of its own that agrees with its step()"
                )
        return result
