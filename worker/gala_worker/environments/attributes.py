"""Access to the methods and attributes of a user's environment, through all of its wrappers."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from typing import Any, Final

from gymnasium.vector import AsyncVectorEnv, SyncVectorEnv

from gala.errors import SimulatorError

_INNER: Final = ("env", "_env", "vector", "venv", "par_env", "aec_env")
"""The attributes in which the wrappers of Gymnasium, PettingZoo, SuperSuit and GALA keep what they wrap."""
_ABSENT: Final = object()


def iter_layers(env: Any) -> Iterator[Any]:
    """Yield the environment and then everything that it wraps, from the outside in."""
    seen = set()
    while env is not None and id(env) not in seen:
        seen.add(id(env))
        yield env
        fields = getattr(env, "__dict__", {})
        env = next((fields[name] for name in _INNER if hasattr(fields.get(name), "step")), None)


def find_owner(env: Any, name: str) -> Any:
    """Return the outermost layer that defines the attribute, or None.

    A wrapper that only forwards it with `__getattr__` is passed over: a value set there would hide the real one.
    """
    layers = list(iter_layers(env))
    owners = [layer for layer in layers if inspect.getattr_static(layer, name, _ABSENT) is not _ABSENT]
    return owners[0] if owners else layers[-1] if hasattr(layers[-1], name) else None


def read_attribute(env: Any, name: str, default: Any = None) -> Any:
    """Return the attribute of the outermost layer that has it."""
    return default if (owner := find_owner(env, name)) is None else getattr(owner, name)


def call_instances(env: Any, environment_id: str, name: str, /, *args: Any, **kwargs: Any) -> tuple[Any, ...]:
    """Implement `Simulators.call` for a vector environment."""
    owner, count = _locate(env, environment_id, name)
    if count is not None:
        return tuple(owner.call(name, *args, **kwargs))
    value = getattr(owner, name)
    return (value(*args, **kwargs) if callable(value) else value,)


def set_instances(env: Any, environment_id: str, name: str, value: Any) -> None:
    """Implement `Simulators.set_attr` for a vector environment."""
    owner, count = _locate(env, environment_id, name)
    if count is None:
        setattr(owner, name, value)
    elif isinstance(value, list | tuple) and len(value) != count:
        raise SimulatorError(
            f"set_attr({name!r}): a list or tuple must hold one value for each of the {count} instances of "
            f"{environment_id}, got {len(value)}; to give all the same list, pass [value] * {count}"
        )
    else:
        owner.set_attr(name, value)


def have_instances(env: Any, name: str) -> bool:
    """Return whether the environment is one of Gymnasium's vectors of instances, which all have the attribute."""
    *_, inner = iter_layers(env)
    return isinstance(inner, SyncVectorEnv | AsyncVectorEnv) and all(inner.call("has_wrapper_attr", name))


def _locate(env: Any, environment_id: str, name: str) -> tuple[Any, int | None]:
    """Return the vector environment whose instances have the attribute and their number, or else its owner and None."""
    *_, inner = iter_layers(env)
    # Ask first, because an AttributeError would end a simulator's subprocess.
    if have_instances(env, name):
        return inner, inner.num_envs
    if (owner := find_owner(env, name)) is None:
        raise SimulatorError(
            f"{environment_id} and its wrappers have no attribute {name!r}; check the spelling, or set it in __init__"
        )
    return owner, None
