"""The bypass of Gymnasium's `NormalizeObservation` and `NormalizeReward` in a user's environment.

Their statistics live in each instance, so a stored model lacks them, and scores come in scaled units. A learner
normalises both itself. The wrappers are therefore made to pass their input on, and so are the wrappers that clip their
output. If another wrapper around one of them depends on the scale of its input, that chain stays as it is.
"""

from __future__ import annotations

import copy
import itertools
import logging
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, Final, Literal, NamedTuple

import gymnasium
import numpy as np
from gymnasium import vector, wrappers
from gymnasium.spaces import Box
from gymnasium.wrappers import vector as vector_wrappers

from gala.errors import SimulatorError
from gala_worker.environments.attributes import call_instances, iter_layers
from gala_worker.system.notices import notify

log = logging.getLogger(__name__)

Signal = Literal["observation", "reward"]

_NORMALISERS: Final[dict[Signal, tuple[type, ...]]] = {
    "observation": (wrappers.NormalizeObservation, vector_wrappers.NormalizeObservation),
    "reward": (wrappers.NormalizeReward, vector_wrappers.NormalizeReward),
}
_TRANSFORMS: Final[dict[Signal, tuple[type, ...]]] = {
    "observation": (gymnasium.ObservationWrapper, vector.VectorObservationWrapper),
    "reward": (gymnasium.RewardWrapper, vector.VectorRewardWrapper),
}
"""The wrappers that change the signal in a method of its name, which vector wrappers have in the plural."""
_ARBITRARY: Final = (
    wrappers.TransformObservation,
    vector_wrappers.TransformObservation,
    vector_wrappers.VectorizeTransformObservation,
    *_TRANSFORMS["reward"],
)
"""Gymnasium's wrappers that may depend on the scale. Its others stack, delay, convert or only watch."""
_SMALL, _LARGE = 0.25, 2.0**20
"""Probes within and beyond the bounds of any clipping. Powers of two are exact in float32."""
_EXPECTED: Final = "the model expects its output"
_ATTRIBUTE: Final = "gala_normalisers"
"""The attribute of an instance that holds its `Normaliser`s, which can be read from a subprocess too."""


class Normaliser(NamedTuple):
    """A normalising wrapper in an environment."""

    signal: Signal
    obstacle: str
    """The reason why it is still active; empty if it is bypassed."""


def bypass_normalisers(env: Any, *, observations: bool, rewards: bool = True) -> tuple[Normaliser, ...]:
    """Bypass the normalising wrappers in any layer of the environment, in place, and return those that it has.

    A wrapper with frozen statistics is the same in every instance, and is left alone.
    """
    found: dict[Normaliser, None] = {}
    wanted: dict[Signal, bool] = {"observation": observations, "reward": rewards}
    for chain, (signal, is_wanted) in itertools.product(_list_chains(env), wanted.items()):
        for index, layer in enumerate(chain):
            if isinstance(layer, _NORMALISERS[signal]) and getattr(layer, "update_running_mean", True):
                obstacle = _bypass(layer, chain[:index], signal) if is_wanted else _EXPECTED
                found[Normaliser(signal, obstacle)] = None
        statistics = "obs_rms" if signal == "observation" else "return_rms"
        if isinstance(chain[-1], vector.AsyncVectorEnv) and all(chain[-1].call("has_wrapper_attr", statistics)):
            found[Normaliser(signal, "it is inside an AsyncVectorEnv")] = None
    if found:
        setattr(env, _ATTRIBUTE, tuple(found))
    return tuple(found)


def read_normalisers(env: Any) -> tuple[Normaliser, ...]:
    """Return what `bypass_normalisers` has found in the first instance behind a vector environment."""
    with suppress(SimulatorError):
        return tuple(call_instances(env, "", _ATTRIBUTE)[0])
    return ()


def report_normalisers(environment_id: str, normalisers: Sequence[Normaliser]) -> None:
    """Give a notice for each. Raises: SimulatorError if one cannot be bypassed."""
    for signal, obstacle in normalisers:
        name, fault, result = {
            "observation": (
                "NormalizeObservation",
                "its statistics are not in the model, which may fail in a new instance",
                "the model takes raw observations, and gives wrong actions behind that wrapper",
            ),
            "reward": ("NormalizeReward", "scores are in its scaled units", "scores are raw"),
        }[signal]
        state = (
            f"stays active because {obstacle}, so {fault}"
            if obstacle
            else f"is bypassed, with any clipping of its output, because the learner normalises {signal}s: {result}"
        )
        if obstacle not in ("", _EXPECTED):
            raise SimulatorError(
                f"spec.environment.id: {environment_id}: {name} cannot be bypassed because {obstacle}, so {fault}; "
                "remove it, since the learner normalises; or give it fixed statistics, with update_running_mean False"
            )
        notify(f"{environment_id}: {name} {state}; remove it from the environment", source=__name__)


def _list_chains(env: Any) -> Iterator[list[Any]]:
    """Yield the layers from `env` to each of its innermost environments in this process."""
    layers = list(iter_layers(env))
    if not isinstance(layers[-1], vector.SyncVectorEnv):
        yield layers
        return
    for inner in layers[-1].envs:
        yield from ([*layers, *chain] for chain in _list_chains(inner))


def _bypass(normaliser: Any, outer: list[Any], signal: Signal) -> str:
    """Bypass the normaliser and the clipping among the `outer` layers. Returns: the obstacle, if that is impossible."""
    method = "step" if signal == "reward" else _name_method(normaliser, signal)
    if all(getattr(type(normaliser), method) is not getattr(base, method, None) for base in _NORMALISERS[signal]):
        return f"its subclass {type(normaliser).__name__} overrides {method}()"
    effects = [(layer, _find_effect(layer, signal)) for layer in outer]
    for layer, effect in effects:
        if effect == "other" or (effect == "clips" and not isinstance(layer, _TRANSFORMS[signal])):
            return f"{type(layer).__name__} around it may depend on the scale of the {signal}s"
    setattr(normaliser, method, normaliser.env.step if signal == "reward" else _to_float32)
    is_unclipped = False
    for layer, effect in reversed(effects):
        if effect == "clips":
            setattr(layer, _name_method(layer, signal), _pass_on)
            is_unclipped = True
        if is_unclipped and signal == "observation":
            _remove_bounds(layer)
    return ""


def _name_method(layer: Any, signal: Signal) -> str:
    return f"{signal}s" if isinstance(layer, vector.VectorEnv) else signal


def _pass_on(value: Any) -> Any:
    return value


def _to_float32(observation: Any) -> Any:
    return np.array(observation, np.float32)


def _remove_bounds(layer: Any) -> None:
    for name, space in list(vars(layer).items()):
        if name.endswith("observation_space") and isinstance(space, Box) and np.issubdtype(space.dtype, np.floating):
            setattr(layer, name, Box(-np.inf, np.inf, space.shape, space.dtype))


def _find_effect(layer: Any, signal: Signal) -> Literal["linear", "clips", "other"]:
    """Return what a wrapper does to the signal. In a linear one, each output is proportional to it or constant."""
    is_known = type(layer).__module__.startswith(("gymnasium.", "gala_worker.")) and not isinstance(layer, _ARBITRARY)
    if is_known or isinstance(layer, _TRANSFORMS["reward" if signal == "observation" else "observation"]):
        return "linear"
    try:
        probes = (-_LARGE, -_SMALL, _SMALL, _LARGE)
        low, below, above, high = (_probe(layer, signal, value) for value in probes)
        is_proportional = np.isclose(high, above * (_LARGE / _SMALL)) & np.isclose(low, below * (_LARGE / _SMALL))
        if (is_proportional | ((high == above) & (low == below))).all():
            return "linear"
        return "clips" if (below == -_SMALL).all() and (above == _SMALL).all() else "other"
    except Exception:  # a custom wrapper can raise anything
        log.debug("%s cannot be probed", type(layer).__name__, exc_info=True)
        return "other"


def _probe(layer: Any, signal: Signal, value: float) -> Any:
    """Return the signal after one step of a copy of the wrapper, around an environment that always gives `value`."""
    shell = copy.copy(layer)
    for name, state in vars(layer).items():
        if isinstance(state, list | dict | set | deque | np.ndarray):
            vars(shell)[name] = copy.copy(state)
    is_observation = signal == "observation"
    shell.env = _ConstantEnv(layer.env, value if is_observation else 0.0, 0.0 if is_observation else value)
    type(layer).reset(shell)  # the instance's own `reset` may be bound to the original
    result = type(layer).step(shell, copy.deepcopy(layer.action_space).sample())
    return np.array(result[0 if is_observation else 1], np.float64)


class _ConstantEnv:
    """A stand-in for a single or vector environment, which is never stepped or closed."""

    def __init__(self, env: Any, observation: float, reward: float) -> None:
        self._original, self._observation, self._reward = env, observation, reward

    def __getattr__(self, name: str) -> Any:
        return getattr(self._original, name)

    def reset(self, **options: Any) -> tuple[Any, dict[str, Any]]:
        space = self.observation_space
        if not isinstance(space, Box):
            return copy.deepcopy(space).sample(), {}
        return np.full(space.shape, self._observation, space.dtype), {}

    def step(self, action: Any) -> tuple[Any, Any, Any, Any, dict[str, Any]]:
        if not isinstance(self._original, vector.VectorEnv):
            return self.reset()[0], self._reward, False, False, {}
        never = np.zeros(self.num_envs, np.bool_)
        return self.reset()[0], np.full(self.num_envs, self._reward), never, never, {}

    def close(self, **options: Any) -> None:
        pass
