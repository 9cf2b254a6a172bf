"""A loaded model as it was trained, for when the caller changes a global that its own classes and functions read."""

from __future__ import annotations

import hashlib
import io
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from types import FunctionType, ModuleType
from typing import Any, Generic, TypeVar

import cloudpickle

from gala.pickled import code_file
from gala.pickled._originals import Fingerprint

_Model = TypeVar("_Model")


class Snapshot(Generic[_Model]):
    """A model's code with the present values of its globals. A change inside one of those values is not noticed."""

    def __init__(self, model: _Model, shared: tuple[type, ...]) -> None:
        """Pickle `model`, except the objects of the `shared` types, such as weights. A failure leaves it unguarded."""
        self._copy: _Model | None = None
        self._globals: list[tuple[FunctionType, str]] = []
        modules = [each for each in code_file.list_packed_modules() if sys.modules.get(each.__name__) is each]
        with suppress(Exception), code_file.pickle_by_value(modules):  # a user's object may hold anything
            pickler = _Pickler(file := io.BytesIO(), shared)
            pickler.dump(model)
            self._content, self._shared, self._globals = file.getvalue(), pickler.shared, pickler.globals
        self._values = self._read_globals()

    @contextmanager
    def use(self, model: _Model) -> Iterator[_Model]:
        """Yield `model`, or its copy once the caller has assigned another value to one of the globals."""
        if self._copy is None and not all(map(_are_equal, self._values, self._read_globals())):
            unpickler = _Unpickler(io.BytesIO(self._content), hashlib.sha256(self._content).hexdigest(), None)
            unpickler.shared = self._shared
            self._copy = unpickler.load()
        try:
            yield model if self._copy is None else self._copy
        finally:
            self._values = self._read_globals()  # the model itself may assign one

    def _read_globals(self) -> list[object]:
        return [function.__globals__.get(name) for function, name in self._globals]


def _are_equal(one: object, other: object) -> bool:
    with suppress(Exception):  # a global may have become anything
        return one is other or Fingerprint(one).digest == Fingerprint(other).digest
    return False


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    def __init__(self, file: io.BytesIO, shared: tuple[type, ...]) -> None:
        super().__init__(file)
        self._types = shared
        self.shared: list[object] = []
        self.globals: list[tuple[FunctionType, str]] = []
        """The functions that are pickled by value, with the name of each global that they use."""

    def persistent_id(self, target: object) -> int | None:
        if not isinstance(target, self._types):
            return None
        self.shared.append(target)
        return len(self.shared) - 1

    def reducer_override(self, target: object) -> Any:
        reduced = super().reducer_override(target)
        if isinstance(target, FunctionType) and reduced is not NotImplemented:
            used = reduced[2][1]["__globals__"]
            # Modules are left out, because `copy.deepcopy` of a model would fail on them.
            self.globals += ((target, name) for name, value in used.items() if not isinstance(value, ModuleType))
        return reduced


class _Unpickler(code_file.Unpickler):
    shared: list[object]

    def persistent_load(self, index: int) -> object:
        return self.shared[index]
