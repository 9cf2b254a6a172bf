"""A description of a module's globals and class attributes that can be compared between processes."""

from __future__ import annotations

import dis
import enum
import functools
import hashlib
import importlib
import itertools
import math
import os
import sys
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path, PurePath
from types import FunctionType, MethodType, ModuleType
from typing import Any, Final

MAX_DEPTH: Final = 5
MAX_VALUES: Final = 10_000
"""The number of values inside one setting that are compared. It bounds the time for large data."""
MAX_ARRAY_SIZE: Final = 10**7
"""A larger array is compared only by its shape, since converting it may read a data set from the disk."""
_FRAMEWORKS: Final = ("gala.", "gala_worker.", "gymnasium.core.", "gymnasium.vector.", "gymnasium.wrappers.", "torch.")
"""Code that keeps state of its own, which changes whenever a script uses it."""
_IGNORED: Final = frozenset({"metadata", "_abc_impl"})
"""Gymnasium's vector environments write into their environment's `metadata`."""


def is_framework(module: str) -> bool:
    """Return whether a module belongs to a framework, whose state is never a user's setting."""
    return f"{module}.".startswith(_FRAMEWORKS)


def describe_module(module: ModuleType) -> dict[str, str]:
    """Return a text for each of the module's settings by name, such as `game.Game.target`."""
    return dict(_describe_members(module, module.__name__, module.__name__, 0))


def _describe_members(owner: object, path: str, module: str, depth: int) -> Iterator[tuple[str, str]]:
    for name, value in list(vars(owner).items()):
        is_special = name.startswith("__") and not isinstance(value, FunctionType)
        is_of_process = any(value is each for each in (os.environ, sys.path, sys.modules))
        if is_special or is_of_process or name in _IGNORED or isinstance(value, ModuleType):
            continue
        if isinstance(value, type) and value.__module__ == module and value.__name__ == name and depth < MAX_DEPTH:
            yield from _describe_members(value, f"{path}.{name}", module, depth + 1)
            continue
        try:
            parts = _list_parts(value)
            if parts is None or not 0 < len(parts) <= 64:
                yield f"{path}.{name}", _describe(value, itertools.count(), 0)
            else:  # a configuration: name the entry that differs
                yield from (
                    (f"{path}.{name}{key}", _describe(item, itertools.count(), 1)) for key, item in parts.items()
                )
        except Exception:  # a lazy proxy or a tensor on a GPU may raise anything
            yield f"{path}.{name}", type(value).__qualname__


def _list_parts(value: Any) -> dict[str, Any] | None:
    """Return a mapping's entries, or the public attributes of an object that holds data, by their spelling in code."""
    if isinstance(value, Mapping):
        items = itertools.islice(value.items(), MAX_VALUES)
        return {f"[{_describe(key, itertools.count(), MAX_DEPTH - 1)}]": item for key, item in items}
    kind = type(value)
    is_data = kind.__module__.partition(".")[0] not in sys.stdlib_module_names or kind.__name__.endswith("Namespace")
    if not is_data or isinstance(value, type | enum.Enum) or hasattr(kind, "__array__"):
        return None
    names = (*getattr(value, "__dict__", ()), *getattr(kind, "__slots__", ()))
    return {f".{name}": getattr(value, name, None) for name in names if not name.startswith("_")} or None


def _describe(value: Any, counter: Iterator[int], depth: int) -> str:
    """Return a short text without addresses or hash order. Objects that hold no plain data get only their type."""
    if next(counter) > MAX_VALUES or depth > MAX_DEPTH:
        return ""
    inner = functools.partial(_describe, counter=counter, depth=depth + 1)
    if value is None or isinstance(value, int | float | complex | str | bytes | range | PurePath | enum.Enum):
        text = repr(value)
    elif isinstance(value, type):
        text = f"{value.__module__}.{value.__qualname__}"
    elif isinstance(value, FunctionType):
        code = dis.get_instructions(value) if value.__closure__ else ()
        assigned = {each.argval for each in code if each.opname == "STORE_DEREF"}
        cells = zip(value.__code__.co_freevars, value.__closure__ or (), strict=True)
        settings = (
            value.__defaults__,
            value.__kwdefaults__,
            [it.cell_contents for name, it in cells if name in assigned],
        )
        text = f"{value.__module__}.{value.__qualname__}{inner(settings)}"
    elif isinstance(value, staticmethod | classmethod | MethodType):
        text = inner(value.__func__)
    elif isinstance(value, functools.partial):
        text = inner((value.func, value.args, value.keywords))
    elif isinstance(value, set | frozenset):
        text = str(sorted(_describe(item, itertools.count(), MAX_DEPTH) for item in value))
    elif isinstance(value, list | tuple | deque):
        text = str([len(value), *map(inner, itertools.islice(value, MAX_VALUES))])
    elif hasattr(type(value), "__array__") and math.prod(shape := getattr(value, "shape", ())) > MAX_ARRAY_SIZE:
        text = f"{type(value).__qualname__} {shape}"
    elif hasattr(type(value), "__array__"):
        array = value.__array__()
        text = f"{array.shape} {inner(array.ravel()[:MAX_VALUES].tolist())}" if array.shape else inner(array.item())
    else:
        parts = sorted((_list_parts(value) or {}).items(), key=lambda part: part[0])
        text = type(value).__qualname__ + "".join(f"{key}={inner(item)}," for key, item in parts)
    return text if len(text) <= 80 else hashlib.sha256(text.encode(errors="replace")).hexdigest()


def import_and_describe(names: Sequence[str]) -> dict[str, dict[str, str]]:
    """Import the modules as a learner does, and describe those whose import succeeds. For a new process."""
    sys.path.append(str(Path.cwd()))
    for name in names:
        with suppress(Exception, SystemExit):
            importlib.import_module(name)
    return {name: describe_module(sys.modules[name]) for name in names if name in sys.modules}


def list_own_state(earlier: Mapping[str, Mapping[str, str]], spec: Any) -> list[str]:
    """Return the names of what differs from an `earlier` import, or changes at a run's start. For a new process."""
    imported = import_and_describe([*earlier])
    with suppress(Exception, SystemExit):  # the learners report a failure
        from gala_worker.evaluation.spaces_probe import try_run  # .importlinter allows this one

        try_run(spec)
    pairs = [(earlier[name], new) for each in (imported, import_and_describe([*earlier])) for name, new in each.items()]
    changed = [(path, path in old) for old, new in pairs for path in {*old, *new} if old.get(path) != new.get(path)]
    # A new entry makes a mapping a cache, whose keys may differ in each process.
    return [path if is_known else path.partition("[")[0] for path, is_known in changed]
