"""Resolution of `spec.environment.id` and of wrapper names."""

import difflib
import inspect
import sys
from annotationlib import Format
from collections.abc import Callable
from types import ModuleType
from typing import Any, Final

import gymnasium
from gymnasium.envs.registration import EnvSpec, find_highest_version, get_env_id, load_env_creator, parse_env_id
from gymnasium.vector import VectorEnv

from gala.errors import SimulatorError
from gala_worker.environments.atari import atari_ids
from gala_worker.environments.creation.connections import ConnectionWatch
from gala_worker.system.user_code import fork_safety
from gala_worker.system.user_code.user_modules import import_object, import_user_module

FIELD: Final = "spec.environment.id"
PORT_FROM_GYM: Final = (
    "replace `import gym` with `import gymnasium as gym`, and `from gym import` with `from gymnasium import`"
)


def find_spec(environment_id: str) -> EnvSpec:
    """Return the entry for an id: a registered name with or without its version, or `module:Class`, or a function.

    Raises:
        SimulatorError: there is none, or the user's module cannot be imported.
    """
    if atari_ids.is_atari(environment_id):
        game = atari_ids.parse_id(environment_id)
        return EnvSpec(environment_id.rpartition(":")[2], "ale_py.env:AtariEnv", kwargs=game.gymnasium_kwargs)
    _, colon, name = environment_id.rpartition(":")
    module = _import_module(environment_id) if colon else None
    if name in gymnasium.registry:
        return gymnasium.registry[name]
    newest = _find_newest_version(name)
    creator = getattr(module, name, None) if module is not None and name.isidentifier() else None
    # A class named like one of Gymnasium's environments, such as Taxi, must not resolve to that environment.
    if module is not None and callable(creator) and not (newest and _is_defined_in(newest, module)):
        return EnvSpec(name, vector_entry_point=creator) if _creates_batches(creator) else EnvSpec(name, creator)
    if newest is not None:
        return newest
    raise _describe_unknown_id(name, module)


def find_wrapper(field: str, name: str) -> Callable[..., Any]:
    """Return the class or function `package.module:name` or `package.module.name`. A name alone is Gymnasium's."""
    if ":" not in name:
        module, _, attribute = name.rpartition(".")
        name = f"{module or 'gymnasium.wrappers'}:{attribute}"
    if name.startswith("gymnasium.wrappers:") and not hasattr(gymnasium.wrappers, bare := name.partition(":")[2]):
        close = difflib.get_close_matches(bare, gymnasium.wrappers.__all__, n=1)
        remedy = f"did you mean {close[0]}?" if close else "name a custom one as package.module:Class"
        raise SimulatorError(f"{field}: gymnasium.wrappers has no {bare}; {remedy}")
    wrapper: Callable[..., Any] = import_object(field, name)
    return wrapper


def read_signature(function: Callable[..., Any]) -> inspect.Signature | None:
    """Return None if there is none, as for compiled code. Annotations may name what only a type checker imports."""
    try:
        return inspect.signature(function, annotation_format=Format.FORWARDREF)
    except TypeError, ValueError:
        return None


def accepts_keyword(function: Callable[..., Any], keyword: str) -> bool:
    """Return whether a call may pass the keyword. It may if the signature cannot be inspected."""
    found = read_signature(function)
    return not found or any(name == keyword or it.kind is it.VAR_KEYWORD for name, it in found.parameters.items())


def list_parameters(function: Callable[..., Any]) -> list[str]:
    """Return the names in a signature; none if it cannot be inspected."""
    return list(found.parameters) if (found := read_signature(function)) else []


def load_creator(entry_point: Any) -> Any:
    """Return the class or function that an entry point is or names."""
    with fork_safety.watch_import():
        return load_env_creator(entry_point) if isinstance(entry_point, str) else entry_point


def _creates_batches(creator: Callable[..., Any]) -> bool:
    if not isinstance(creator, type):
        return "num_envs" in list_parameters(creator)
    return issubclass(creator, VectorEnv) or (
        "num_envs" in list_parameters(creator) and getattr(creator, "is_vector_env", False) is True
    )


def _import_module(environment_id: str) -> ModuleType:
    try:
        with ConnectionWatch().watch_import():
            return import_user_module(FIELD, environment_id)
    except SimulatorError as error:
        cause = error.__cause__
        if isinstance(cause, ModuleNotFoundError) and cause.name == "gym" and not environment_id.startswith("gym:"):
            raise SimulatorError(f"{error}; GALA uses Gymnasium, the successor of Gym: {PORT_FROM_GYM}") from error
        raise


def _find_newest_version(name: str) -> EnvSpec | None:
    """Return the newest registered version of a name that has no version."""
    try:
        namespace, bare, version = parse_env_id(name)
    except gymnasium.error.Error:
        return None
    if version is not None or (newest := find_highest_version(namespace, bare)) is None:
        return None
    return gymnasium.registry[get_env_id(namespace, bare, newest)]


def _get_origin(spec: EnvSpec) -> str:
    """Return the name of the module that defines the entry point."""
    entry = spec.entry_point or spec.vector_entry_point
    entry = getattr(entry, "func", entry)  # functools.partial
    return entry.partition(":")[0] if isinstance(entry, str) else str(getattr(entry, "__module__", ""))


def _is_defined_in(spec: EnvSpec, module: ModuleType) -> bool:
    """Return whether the entry point belongs to the module's top-level package."""
    return _get_origin(spec).partition(".")[0] == module.__name__.partition(".")[0]


def _describe_unknown_id(name: str, module: ModuleType | None) -> SimulatorError:
    old_registry = getattr(sys.modules.get("gym.envs.registration"), "registry", {})
    if module is not None and name in getattr(old_registry, "env_specs", old_registry):
        return SimulatorError(
            f"{FIELD}: {name} is registered with gym, not with its successor gymnasium; in {module.__name__}, "
            f"{PORT_FROM_GYM}"
        )
    try:
        gymnasium.spec(name)
        problem = f"{name} is not registered"
    except gymnasium.error.Error as error:
        problem = str(error).rstrip(".")
    if module is None:
        return SimulatorError(
            f"{FIELD}: {problem}; use an id that Gymnasium registers, ALE/<Game>-v5, package.module:{name} where the "
            "module registers it, or package.module:Class"
        )
    where = getattr(module, "__file__", None) or module.__name__
    offered = [each.id for each in gymnasium.registry.values() if _is_defined_in(each, module)]
    offered += [
        key
        for key, value in vars(module).items()
        if isinstance(value, type)
        and issubclass(value, gymnasium.Env | VectorEnv)
        and not value.__module__.startswith("gymnasium.")
    ]
    if close := difflib.get_close_matches(name, offered, n=3, cutoff=0.0):
        remedy = "use " + " or ".join(f"{module.__name__}:{each}" for each in close)
    else:
        remedy = "name a class or function of it; if that file shadows your module, rename yours"
    return SimulatorError(f"{FIELD}: {problem}; {where} neither registers nor defines it; {remedy}")
