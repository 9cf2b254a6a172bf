"""Ids for the classes and functions that are passed to `gala.train`.

The learners are separate programs. An object that they can import is named `module:Name`. Any other is pickled into the
run's folder (`gala.pickled.code_file`): one from a notebook or from `__main__`, a lambda, a local class, or one whose
kwargs are not JSON.
"""

from __future__ import annotations

import functools
import importlib
import math
import re
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from gala.errors import Problem, SpecError, describe_exception
from gala.pickled import code_file
from gala.pickled._sources import MissingSource
from gala.spec.base import Thousands
from gala.spec.credentials import find_credentials
from gala.spec.parsing import loader
from gala.spec.parsing.spellings import PythonSpelling

_INSTANCE_MEMBERS: Final = ("observation_space", "state_dict", "on_start", "on_rollout", "on_update", "on_end")
"""Attributes that show an object to be an environment, a network, a trainer or a callback."""
_MAX_ITEMS: Final = 256
"""A longer collection in kwargs is data, not a setting."""


class UserCode:
    """A collector of the objects that must be pickled for one run."""

    def __init__(self) -> None:
        # Separate groups, so that loading a network does not unpickle the environment and its data.
        self._groups: dict[str, dict[str, object]] = {}
        self._modules: set[ModuleType] = set()
        """Modules that were loaded from a file outside `sys.path`, so their objects are pickled by value too."""
        self.credentials: list[Problem] = []
        """The credentials in the kwargs that are pickled, and so are missing from the document."""

    @property
    def is_pickled(self) -> bool:
        """Whether any object needs the code file."""
        return bool(self._groups)

    @property
    def objects(self) -> dict[str, object]:
        """The objects that need the code file, by their names in it."""
        return {name: target for group in self._groups.values() for name, target in group.items()}

    def replace_objects(self, spec: dict[str, Any]) -> None:
        """Replace the sections of `spec` that hold a class or function by copies with its id.

        Raises: SpecError for an instance in place of a class.
        """
        if isinstance(environment := spec.get("environment"), Mapping):
            environment = self._replace("environment", _resolve_registered(environment), "id")
            self._replace_listed("environment.", environment, "wrappers")
            if isinstance(controller := environment.get("controller"), Mapping):
                environment["controller"] = self._replace("environment.controller", controller, "id")
            spec["environment"] = environment
        self._replace_listed("", spec, "callbacks")
        for section, key in (("policy", "network"), ("trainer", "id")):
            if isinstance(spec.get(section), Mapping):
                spec[section] = self._replace(section, spec[section], key)
        if isinstance(policy := spec.get("policy"), dict):
            for section, key in (("critic", "network"), ("memory", "id")):
                if isinstance(policy.get(section), Mapping):
                    policy[section] = self._replace(f"policy.{section}", policy[section], key)
            self._replace_listed("policy.", policy, "encoders")

    def _replace_listed(self, prefix: str, section: dict[str, Any], key: str) -> None:
        """Replace the object under `id` in each item of the list `section[key]`."""
        if isinstance(items := section.get(key), list):
            section[key] = [
                self._replace(f"{prefix}{key}[{index}]", item, "id") if isinstance(item, Mapping) else item
                for index, item in enumerate(items)
            ]

    def build_files(self) -> dict[str, bytes]:
        """Return the code file by name, or nothing if every object is importable.

        Raises: SpecError if an object cannot be pickled.
        """
        if not self._groups:
            return {}
        try:
            return {code_file.FILE: code_file.pack(list(self._groups.values()), by_value=self._modules)}
        except MissingSource as error:
            path = " or ".join(f"spec.{section}" for section in self._groups)
            remedy = "define it in a file or in a notebook's cell, and run that again after an edit"
            raise SpecError([Problem(path=path, message=f"cannot be stored: {error}", remedy=remedy)]) from error
        except Exception as error:  # pickling calls the user's __reduce__ and __getstate__
            held = ", ".join(name for group in self._groups.values() for name in group)
            problem = Problem(
                path=" or ".join(f"spec.{section}" for section in self._groups),
                message=f"{held} cannot be pickled for the learners: {describe_exception(error)}",
                remedy="create files, locks and connections in __init__ instead of using global ones, or move the "
                "class into a module",
            )
            raise SpecError([problem]) from error

    def _replace(self, path: str, section: Mapping[str, Any], key: str) -> dict[str, Any]:
        """Return a copy of the section at `spec.<path>`, with an id in place of the object under `key`."""
        result, target = dict(section), section.get(key)
        if isinstance(target, str) and target.startswith("__main__:"):
            target = getattr(sys.modules["__main__"], target.partition(":")[2], target)
        if not isinstance(target, type) and any(hasattr(target, name) for name in _INSTANCE_MEMBERS):
            message = f"must be a class or a function, got an instance of {type(target).__name__}"
            remedy = "every learner creates its own; pass the class, or a function such as lambda: gymnasium.make(...)"
            if path.startswith(("callbacks", "policy.encoders", "policy.memory", "environment.controller")):
                remedy = 'every learner creates its own; pass the class, or {"id": the class, "kwargs": {...}}'
            raise SpecError([Problem(path=f"spec.{path}.{key}", message=message, remedy=remedy)])
        if not callable(target):
            return result
        name = _find_name(target)
        kwargs = section.get("kwargs")
        if isinstance(kwargs, Mapping) and (bound := {k: v for k, v in kwargs.items() if not _is_json(v)}):
            target = functools.partial(target, **bound)
            self.credentials += find_credentials({f"spec.{path}": {"kwargs": _select_settings(bound)}})
            result["kwargs"] = {k: v for k, v in kwargs.items() if k not in bound}
        group = path if path == "environment.controller" else re.split(r"[.\[]", path)[0]
        result[key] = _find_import_path(target) or self._add(group, name, target)
        return result

    def _add(self, group: str, name: str, target: object) -> str:
        while any(name in held for held in self._groups.values()):
            name += "_"
        self._groups.setdefault(group, {})[name] = target
        while isinstance(target, functools.partial):
            target = target.func
        module = sys.modules.get(getattr(target, "__module__", ""))
        if module is not None and not _is_importable(module.__name__):
            self._modules.add(module)
        return f"{code_file.MODULE}:{name}"


def _find_name(target: object) -> str:
    """Return an ASCII identifier for a class, a function or a partial of one."""
    while isinstance(target, functools.partial) and not hasattr(target, "__name__"):
        target = target.func
    name = re.sub(r"\W+", "_", getattr(target, "__name__", type(target).__name__), flags=re.ASCII).strip("_")[:100]
    return name if name[:1].isalpha() and name != "lambda" else "factory"


def _find_import_path(target: object) -> str | None:
    """Return `module:name` if another process finds the object there."""
    module, name = getattr(target, "__module__", None), getattr(target, "__qualname__", "")
    if not module or not _is_importable(module) or getattr(sys.modules.get(module), name, None) is not target:
        return None
    return f"{module}:{name}"


def _is_json(value: object, depth: int = 0) -> bool:
    """Return whether a value comes back from JSON unchanged, which a tuple or an array does not."""
    if depth > loader.MAX_DEPTH // 2:
        return False
    if type(value) is dict:
        return all(type(key) is str and _is_json(item, depth + 1) for key, item in value.items())
    if type(value) is list:
        return len(value) <= _MAX_ITEMS and all(_is_json(item, depth + 1) for item in value)
    if type(value) is float or type(value) is Thousands:
        return math.isfinite(value)
    return value is None or type(value) in (str, PythonSpelling, int, bool)


def _select_settings(value: object, depth: int = 0) -> object:
    """Return a copy with lists for tuples, and with None for data and for objects."""
    if depth < 4 and isinstance(value, Mapping) and len(value) <= _MAX_ITEMS:
        return {key: _select_settings(item, depth + 1) for key, item in value.items()}
    if depth < 4 and isinstance(value, list | tuple) and len(value) <= _MAX_ITEMS:
        return [_select_settings(item, depth + 1) for item in value]
    return value if isinstance(value, str | int) else None


def _resolve_registered(environment: Mapping[str, Any]) -> Mapping[str, Any]:
    """Replace an id that this process has added to Gymnasium's registry, where the learners would not find it."""
    gymnasium, given = sys.modules.get("gymnasium"), environment.get("id")
    if gymnasium is None or not isinstance(given, str):
        return environment
    wanted = given.removeprefix("__main__:")
    versions = [entry for key, entry in gymnasium.registry.items() if re.sub(r"-v\d+$", "", key) == wanted]
    entry = gymnasium.registry.get(wanted) or max(versions, key=lambda entry: entry.version, default=None)
    kwargs = environment.get("kwargs") or {}
    if entry is None or entry.entry_point is None or _is_built_in(entry) or not isinstance(kwargs, Mapping):
        return environment
    create: Callable[..., Any] = entry.entry_point
    if entry.additional_wrappers:
        create = functools.partial(gymnasium.make, entry, max_episode_steps=-1)
    else:
        if isinstance(entry.entry_point, str):
            try:
                create = gymnasium.envs.registration.load_env_creator(entry.entry_point)
            except Exception as error:  # the user's module can fail in any way
                message = f"has the entry point {entry.entry_point}, which fails: {describe_exception(error)}"
                raise SpecError([Problem(path="spec.environment.id", value=given, message=message)]) from error
        create = functools.partial(create, **entry.kwargs)
    create.__name__ = entry.id  # type: ignore[attr-defined]
    limit = {} if entry.max_episode_steps is None else {"max_episode_steps": entry.max_episode_steps}
    return {**environment, "id": create, "kwargs": {**limit, **kwargs}}


def _is_built_in(entry: Any) -> bool:
    """Return whether Gymnasium or ale-py registers this entry. The registry does not record that."""
    if not isinstance(entry.entry_point, str):
        return False
    registrations = Path(str(importlib.import_module("gymnasium.envs").__file__)).read_text(encoding="utf-8")
    return entry.entry_point.startswith("ale_py") or (
        entry.entry_point.startswith("gymnasium.") and f'"{entry.id}"' in registrations
    )


def _is_importable(module: str) -> bool:
    """Return whether a new process with this one's `sys.path` finds the top-level package of a module."""
    package = module.partition(".")[0]
    return package != "__main__" and any(finder.find_spec(package, None) for finder in sys.meta_path)
