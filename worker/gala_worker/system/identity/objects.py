"""Hashes of a script's classes and functions with all that they hold. Their pickle differs in every process."""

import dis
import random
from collections.abc import Iterator
from operator import methodcaller
from sys import modules
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final

import numpy as np

from gala.pickled import code_file
from gala.pickled._originals import Copy
from gala.pickled._sources import get_text
from gala_worker.system.identity.reads import hash_bytes

_UNSTABLE: Final = {"__firstlineno__", "__slotnames__", "__doc__", "_abc_impl", "__dict__", "__weakref__"}
"""Attributes of a class that tell nothing of its behaviour, and may differ between processes."""


class PickledHash:
    """The hash of an object in the run's code.pkl, and the modules that it `imports`."""

    def __init__(self, name: str, *, by_bytecode: bool = False) -> None:
        """Code counts `by_bytecode` in the records of 0.9.0, and where it is stored without its source."""
        self._by_bytecode, self.imports = by_bytecode, set[str]()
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
                yield hash_bytes(value.tobytes()) + f"{value.dtype}{value.shape}"
            case _ if id(value) in seen:
                yield f"number {seen[id(value)][0]} again"
            case set() | frozenset():
                yield repr(sorted([*self._describe(each, {})] for each in value))
            case type() | FunctionType() if self._is_imported(value):
                self.imports.add(value.__module__)
                yield f"{value.__module__}.{value.__qualname__}"
            case _:
                inner = self._list_parts(value)
                yield str(len(inner))
        if not isinstance(value, str | bytes | int | float | tuple | set | frozenset | None):
            seen.setdefault(id(value), (len(seen), value))
        for each in inner:
            yield from self._describe(each, seen)

    def _is_imported(self, value: type | FunctionType) -> bool:
        return value.__module__ != "__main__" and value.__module__ in modules and "<" not in value.__qualname__

    def _list_parts(self, value: Any) -> list[object]:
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
                arguments = value.co_varnames[: value.co_argcount + value.co_kwonlyargcount]
                text = None if self._by_bytecode else get_text(value)
                return [text] if text else [value.co_code, value.co_names, value.co_consts, arguments]
            case FunctionType():
                used = {key: value.__globals__.get(key) for key in _list_names(value.__code__)}
                cells = [cell.cell_contents for cell in value.__closure__ or ()]
                return [value.__code__, value.__defaults__, value.__kwdefaults__, cells, used]
            case dict() if type(value) is dict:
                return [(key, value[key]) for key in sorted(value, key=str)]
            case _ if type(value) in (list, tuple):
                return [*value]
            case _ if "torch" in modules and isinstance(value, modules["torch"].Tensor):  # its pickle has an address
                return [value.detach().cpu().double().numpy()]
        reduced = Pickler.dispatch_table.get(type(value), methodcaller("__reduce_ex__", 4))(value)
        if isinstance(reduced, str):  # the name of a global, such as a function with a cache
            return [reduced, getattr(value, "__wrapped__", None)]
        return [[*each] if isinstance(each, Iterator) else each for each in reduced]


def _list_names(code: CodeType) -> set[str]:
    return set(code.co_names).union(*(_list_names(each) for each in code.co_consts if isinstance(each, CodeType)))
