"""The caller's own classes and functions, for a model that is loaded in the process that has pickled them.

They stand in for their copies only while they pickle as they did, so a model is built by the code and the globals that
it was trained with. Data, such as the arguments of a `functools.partial`, are always copies.
"""

from __future__ import annotations

import functools
import hashlib
import pickle
import sys
import threading
import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any

import cloudpickle

_GLOBALS_LOCK = threading.RLock()
"""Models that predict in different threads may pin the same global."""


class Originals:
    """The classes and the named functions of one group. Use it with the modules registered that were `by_value`."""

    def __init__(self, group: Mapping[str, object]) -> None:
        targets = {name: _unwrap(each) for name, each in group.items()}
        functions = {name: each for name, each in targets.items() if isinstance(each, FunctionType)}
        self._functions = {name: _refer(each) for name, each in functions.items()}
        code = [*_Fingerprint(dict(group)).classes, *functions.values()]
        self._digests = [(_refer(each), _Fingerprint(each).digest) for each in code]

    def are_usable(self) -> bool:
        """Return whether those that still exist are unchanged, and hold no weights, which loading would overwrite."""
        try:
            found = [
                (_Fingerprint(reference()), digest) for reference, digest in self._digests if reference() is not None
            ]
        except Exception:  # a global may have become anything
            return False
        return all(now.digest == digest and not now.has_weights for now, digest in found)

    def has_class(self, candidate: type) -> bool:
        """Return whether a class is one of the caller's."""
        return any(reference() is candidate for reference, _ in self._digests)

    def replace_function(self, name: str, copy: object) -> object:
        """Return an unpickled object with the caller's function in it, which shares the globals of the classes."""
        if name not in self._functions or (function := self._functions[name]()) is None:
            return copy
        if not isinstance(copy, functools.partial):
            return function
        inner: Any = self.replace_function(name, copy.func)
        return functools.partial(inner, *copy.args, **copy.keywords)


class PinnedGlobals:
    """The present values of the globals that some code uses. A change inside one of those values is not undone."""

    def __init__(self, code: object) -> None:
        uses = {(id(function.__globals__), name): (function, name) for function, name in _Fingerprint(code).globals}
        self._values = {(function, name): function.__globals__[name] for function, name in uses.values()}

    @contextmanager
    def apply(self) -> Iterator[None]:
        """Give the globals those values inside the context, and the caller's again after it."""
        with _GLOBALS_LOCK:
            callers = {}
            for (function, name), value in self._values.items():
                if (present := function.__globals__.get(name, ...)) is not value:
                    callers[function, name], function.__globals__[name] = present, value
            try:
                yield
            finally:
                # The code itself may have assigned one.
                self._values = {(function, name): function.__globals__.get(name) for function, name in self._values}
                for (function, name), present in callers.items():
                    function.__globals__[name] = present
                    if present is ...:  # the caller has deleted it
                        del function.__globals__[name]


def _unwrap(target: object) -> object:
    return _unwrap(target.func) if isinstance(target, functools.partial) else target


def _refer(code: Any) -> Callable[[], object]:
    """Return a reference, which is weak for local code: that of each trial of a search may hold its own data."""
    return weakref.ref(code) if "<locals>" in code.__qualname__ else lambda: code


class _Fingerprint(cloudpickle.Pickler):  # type: ignore[misc]  # cloudpickle has no types
    """The digest of an object's pickle, without the parts that Python changes when the object is merely used."""

    def __init__(self, target: object) -> None:
        digest = hashlib.sha256()
        super().__init__(SimpleNamespace(write=lambda data: digest.update(pickle.PickleBuffer(data).raw())))
        self.classes: list[type] = []
        """The classes that are pickled by value."""
        self.globals: list[tuple[FunctionType, str]] = []
        """The functions that are pickled by value, with each of their globals that is no module."""
        self.has_weights = False
        self.dump(target)
        self.digest = digest.digest()

    def reducer_override(self, target: object) -> Any:
        if (nn := sys.modules.get("torch.nn")) is not None:
            self.has_weights |= isinstance(target, nn.Parameter)
        reduced = super().reducer_override(target)
        if reduced is not NotImplemented and len(reduced) > 2:
            attributes, slots = reduced[2]
            slots.pop("_cloudpickle_submodules", None)
            if isinstance(target, FunctionType):
                used = slots["__globals__"].items()
                self.globals += ((target, name) for name, value in used if not isinstance(value, ModuleType))
            if isinstance(target, type):
                self.classes.append(target)
                for cached in ("__slotnames__", "__annotations__"):
                    attributes.pop(cached, None)
        return reduced
