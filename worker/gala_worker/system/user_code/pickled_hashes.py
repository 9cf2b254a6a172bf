"""Hashes of a script's classes and functions with all that they hold. Their pickle differs in every process."""

import dis
import hashlib
import random
from collections.abc import Iterator
from operator import methodcaller
from sys import modules
from types import CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, Final

import numpy as np

from gala.pickled import code_file
from gala.pickled._originals import Copy

_UNSTABLE: Final = {"__firstlineno__", "__slotnames__", "__doc__", "_abc_impl", "__dict__", "__weakref__"}
"""Attributes of a class that tell nothing of its behaviour, and may differ between processes."""


def hash_bytes(content: bytes) -> str:
    """Return 16 hexadecimal digits."""
    return hashlib.sha256(content).hexdigest()[:16]


class PickledHash:
    """The hash of an object in the run's code.pkl, and the modules that it `imports`."""

    def __init__(self, name: str, *, is_whole: bool = True) -> None:
        """Unless it `is_whole`, it is that of `gala-replay/2`, which passes over libraries' objects."""
        self._is_whole, self.imports = is_whole, set[str]()
        with code_file.use_new_copies():  # the simulators' may have changed
            target = code_file.find_object(name)
        try:
            self.text = hash_bytes("\n".join(self._describe(target, {})).encode())
        except Exception:  # a user's `__reduce__` can fail in any way; then only the very same file is unchanged
            self.text = hash_bytes(file.read_bytes()) if (file := code_file.find_file()) else ""

    def _describe(self, value: Any, seen: dict[int, tuple[int, object]]) -> Iterator[str]:
        inner: list[object] = []
        match value:
            case str() | bytes() | int() | float():
                yield repr(value)
            case np.ndarray() | np.generic() if value.dtype != object:
                yield hash_bytes(value.tobytes()) + f"{value.dtype}{value.shape}" * self._is_whole
            case _ if id(value) in seen:
                yield from [f"number {seen[id(value)][0]} again"] * self._is_whole
            case set() | frozenset():
                members = sorted([*self._describe(each, {})] for each in value)
                yield from [repr(members)] if self._is_whole else sorted(text for each in members for text in each)
            case type() | FunctionType() if self._is_imported(value):
                self.imports.add(value.__module__)
                yield f"{value.__module__}.{value.__qualname__}" if self._is_whole else value.__name__
            case _ if self._is_whole:
                inner = self._list_all_parts(value)
                yield str(len(inner))
            case _:
                inner = self._list_parts(value)
        if not isinstance(value, str | bytes | int | float | tuple | set | frozenset | None):
            seen.setdefault(id(value), (len(seen), value))
        for each in inner:
            yield from self._describe(each, seen)

    def _is_imported(self, value: type | FunctionType) -> bool:
        is_local = self._is_whole and "<" in value.__qualname__
        return value.__module__ != "__main__" and value.__module__ in modules and not is_local

    def _list_parts(self, value: Any) -> list[object]:
        match value:
            case type():
                return [value.__bases__, {key: each for key, each in vars(value).items() if key != "__firstlineno__"}]
            case CodeType():
                return [value.co_code, value.co_names, value.co_consts]
            case FunctionType():
                used = {key: value.__globals__.get(key) for key in _list_names(value.__code__)}
                cells = [cell.cell_contents for cell in value.__closure__ or ()]
                return [value.__code__, value.__defaults__, value.__kwdefaults__, cells, used]
            case staticmethod() | classmethod() | property():
                return [value.fget if isinstance(value, property) else value.__func__]
            case dict():
                return [(key, value[key]) for key in sorted(value, key=str)]
            case list() | tuple():
                return [*value]
        is_own = isinstance(value, SimpleNamespace) or not self._is_imported(type(value))
        return [type(value), getattr(value, "__dict__", None)] if is_own else []

    def _list_all_parts(self, value: Any) -> list[object]:
        """Return what a pickle would hold. The state of a random generator is no part of a task."""
        from cloudpickle import Pickler

        match value:
            case None | np.random.Generator() | np.random.RandomState() | random.Random():
                return []
            case type():
                bases = [each for each in value.__bases__ if each not in (Copy, object)]
                return [bases, {key: each for key, each in vars(value).items() if key not in _UNSTABLE}]
            case ModuleType():
                self.imports.add(value.__name__)
                own = {key: each for key, each in vars(value).items() if not key.startswith("__")}
                return [value.__name__] if value.__name__ in modules else [own]
            case CodeType():
                self.imports.update(it.argval for it in dis.get_instructions(value) if it.opname == "IMPORT_NAME")
                return [*self._list_parts(value), value.co_varnames[: value.co_argcount + value.co_kwonlyargcount]]
            case _ if type(value) in (FunctionType, dict, list, tuple):
                return self._list_parts(value)
            case _ if "torch" in modules and isinstance(value, modules["torch"].Tensor):  # its pickle has an address
                return [value.detach().cpu().double().numpy()]
        reduced = Pickler.dispatch_table.get(type(value), methodcaller("__reduce_ex__", 4))(value)
        if isinstance(reduced, str):  # the name of a global, such as a function with a cache
            return [reduced, getattr(value, "__wrapped__", None)]
        return [[*each] if isinstance(each, Iterator) else each for each in reduced]


def _list_names(code: CodeType) -> set[str]:
    return set(code.co_names).union(*(_list_names(each) for each in code.co_consts if isinstance(each, CodeType)))
