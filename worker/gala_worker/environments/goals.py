"""A goal task's `compute_reward` and `compute_terminated`, in the convention of Gymnasium-Robotics.

The functions here take the training simulators, and run in their process. So hindsight replay needs no further
simulator, and uses the settings that a callback has given to them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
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
from gala_worker.system.notices import notify

FIELD: Final = "spec.hyperparameters.hindsight"
ACHIEVED, DESIRED = GOAL_KEYS = "achieved_goal", "desired_goal"
REWARD, TERMINATED = "compute_reward", "compute_terminated"
WATCHED_STEPS: Final = 16
MIN_PROOF: Final = 256
"""The goals in a call on which a function must agree with itself, before it gets whole batches."""
CHECKED_ROWS: Final = 8
"""This many first rows of a batch, and as many across it, are compared with single calls."""
MAX_STATE_SIZE: Final = 1024
"""The numbers in the largest attribute that is watched for side effects."""

Values = npt.NDArray[np.float64]
_takes_batches: Final[WeakKeyDictionary[VectorSimulators, dict[str, bool]]] = WeakKeyDictionary()
"""By the name of a function. It is absent while that is undecided."""


class _NoInfo(dict[Any, Any]):
    """Stands for a step's `info`, which is not stored. A function may write to it."""

    def __init__(self, function: str) -> None:
        self._function = function

    def _refuse(self, part: str) -> NoReturn:
        raise SimulatorError(
            f"{FIELD}: {self._function} reads {part}, but stored steps have no info; append that value to "
            f"{ACHIEVED} and {DESIRED}, and read it from {ACHIEVED}"
        )

    def __missing__(self, key: Any) -> NoReturn:
        self._refuse(f"info[{key!r}]")

    def __iter__(self) -> NoReturn:
        self._refuse("each item of info")  # Stable-Baselines3 gives a batch an array of them

    def get(self, key: Any, default: Any = None) -> Any:
        return self[key]

    def __contains__(self, key: Any) -> bool:
        return super().__contains__(key) or self._refuse(f"info[{key!r}] (to write it, assign without a test)")


def _list_layers(simulators: VectorSimulators, name: str) -> list[Any]:
    """Return the first instance's layers from the outside in, up to the one with a function; [] without one."""
    layers = simulators.list_layers(instances=1)
    owners = (index for index, layer in enumerate(layers) if find_owner(layer, name) is layer)
    return layers[: next(owners, -1) + 1]


def has_reward_function(simulators: VectorSimulators) -> bool:
    """Return whether the environment or a wrapper has `compute_reward`."""
    return bool(_list_layers(simulators, REWARD))


def _read_state(simulators: VectorSimulators) -> dict[str, bytes]:
    """Return the attributes of the first instance and its wrappers that are numbers or small arrays."""
    return {
        f"{type(layer).__name__}.{key}": np.asarray(value).tobytes()
        for layer in simulators.list_layers(instances=1)
        for key, value in [*getattr(layer, "__dict__", {}).items()]
        if isinstance(value, int | float | np.generic | np.ndarray) and np.size(value) <= MAX_STATE_SIZE
    }


def evaluate(
    simulators: VectorSimulators, achieved: npt.NDArray[Any], desired: npt.NDArray[Any], is_first: bool
) -> tuple[Values, npt.NDArray[np.bool_]]:
    """Return the rewards [N] for goals [N, ...], and whether they end an episode [N].

    Raises:
        SimulatorError: a function reads `info`, or raises in the run's first call. A later exception is the
            simulator's failure, like one in `step`.
    """
    *outer, owner = _list_layers(simulators, REWARD)
    verdicts, name, state = _takes_batches.setdefault(simulators, {}), REWARD, _read_state(simulators)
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
    if changed := [key for key, value in _read_state(simulators).items() if state.get(key, value) != value]:
        notify(
            f"{FIELD}: {', '.join(changed)} changed while a training simulator computed the outcomes of other goals; "
            "a counter or another thread's work is harmless, but if the functions change what an episode depends on, "
            "it is now wrong, so move that change into step()",
            topic=f"{FIELD} side effect",
        )
    return rewards, terminated != 0


def _call(owner: Any, name: str, achieved: Any, desired: Any, verdicts: dict[str, bool]) -> Values:
    """Return a function's values [N]. It gets whole batches only while those give the values of single goals."""
    function, num = getattr(owner, name), len(achieved)

    def call(rows: int | slice) -> Values:
        return np.asarray(to_host(function(achieved[rows].copy(), desired[rows].copy(), _NoInfo(name))), np.float64)

    def call_each(rows: Iterable[int]) -> Values:
        return np.array([call(slice(at, at + 1) if isinstance(owner, VectorEnv) else at).item() for at in rows])

    if verdicts.get(name):
        checked = sorted({*range(min(num, CHECKED_ROWS)), *range(0, num, max(1, num // CHECKED_ROWS))})
        values = call(slice(None)).reshape(num)
        verdicts[name] = np.allclose(values[checked], call_each(checked), rtol=1e-6, atol=0.0, equal_nan=True)
        if verdicts[name]:
            return values
    values = call_each(range(num))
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
        self.seen: list[dict[str, Any]] = []
        """The results since the layer around it began a step."""
        layer.step = self

    def __call__(self, action: Any) -> Any:
        self._left -= 1
        if self._left == 0:
            self.layer.step = self._step
            if not self._was_replaced:
                del self.layer.step
        within: list[dict[str, Any]] = []
        if self._inner is not None:
            self._inner.seen = within
        result, seen = self._step(action), {}
        with suppress(TypeError, ValueError, LookupError):  # other layers explain a malformed result
            goals = {key: result[0][key] for key in GOAL_KEYS} if isinstance(result[0], Mapping) else {}
            parts = goals | {"reward": result[1]}
            seen = {key: np.array(to_host(part), np.float32).ravel() for key, part in parts.items()}
        self.seen.append(seen)
        if len(within) > 1 and self._function == REWARD:  # a sum of zeros would look unchanged
            self._refuse(f"makes {len(within)} steps in one")
        # The inner layer's last results are missing if its own watch has ended.
        for key, before in within[-1].items() if within and self._inner and self._inner._left else ():
            after = seen.get(key, before)
            if key == "reward" and (self._function != REWARD or isinstance(self.layer, gymnasium.RewardWrapper)):
                continue
            if after.size != before.size or not np.allclose(after, before, atol=0.0, equal_nan=True):
                self._refuse(f"changes the {key} from {before!s:.60} to {after!s:.60}")
        return result

    def _refuse(self, change: str) -> NoReturn:
        raise SimulatorError(
            f"{FIELD}: the wrapper {type(self.layer).__name__} {change}, which {self._function} does not know; remove "
            f"the wrapper, or give it a {self._function} of its own that agrees with its step()"
        )
