"""The link from the copies in a loaded model to the script's own classes and functions, their originals.

A model runs only copies, with their own globals and class attributes. In the process that has pickled the originals,
an instance of a copy also passes `isinstance` for its original, and `pickle` saves it under that name.
"""

from __future__ import annotations

import dis
import enum
import functools
import sys
import weakref
from collections import OrderedDict
from types import FrameType, FunctionType
from typing import Any, Final

ORIGINALS: Final = weakref.WeakKeyDictionary[type, type]()
"""By their copies."""


def keeps_copies(caller: FrameType) -> bool:
    """Return whether a frame belongs to `copy` or a cloudpickle, which need no class's name."""
    module = str(caller.f_globals.get("__name__"))
    return module == "copy" or module.rpartition(".")[2].startswith("cloudpickle")


class _OriginalClass:
    """The attribute `__class__`: the original for `isinstance`, `pickle` and a dataclass's `==`.

    Other code that spells out `.__class__` gets the copy, because it may read or assign the class's attributes, call
    it, or derive from it as torch's parametrizations do.
    """

    def __get__(self, instance: object, owner: type) -> type:
        caller = sys._getframe(1)
        is_spelled_out = dis.opname[caller.f_code.co_code[caller.f_lasti]] in ("LOAD_ATTR", "LOAD_METHOD")
        needs_original = caller.f_code.co_name == "__eq__" or caller.f_globals.get("__name__") == "pickle"
        if keeps_copies(caller) or (is_spelled_out and not needs_original):
            return owner
        return next((ORIGINALS[each] for each in owner.__mro__ if each in ORIGINALS), owner)

    def __set__(self, instance: object, value: type) -> None:
        vars(object)["__class__"].__set__(instance, value)


class Copy:
    """The first base of a class that has an original."""

    __class__: Any = _OriginalClass()

    def __reduce_ex__(self, protocol: Any) -> Any:
        reduced = super().__reduce_ex__(max(protocol, 2))  # older protocols read `__class__`
        return reduced if keeps_copies(sys._getframe(1)) else _replace_copies(reduced, {})


class EnumCopy(Copy):
    """The same for an enumeration, whose members equal those of its original."""

    def __eq__(self, other: object) -> Any:
        is_same = isinstance(self, enum.Enum) and isinstance(other, enum.Enum) and self.name == other.name
        return (is_same and self.__class__ is other.__class__) or super().__eq__(other)

    def __hash__(self) -> int:
        return super().__hash__()


def _replace_copies(value: Any, seen: dict[int, Any]) -> Any:
    """Return an object's state with originals in place of copies. Only the containers that hold one are new."""
    kind = type(value)
    if issubclass(kind, type):
        return ORIGINALS.get(value, value)
    if kind is FunctionType:
        named = sys.modules.get(value.__module__)
        for name in value.__qualname__.split("."):
            named = getattr(named, name, None)
        return named if getattr(named, "__code__", None) == value.__code__ else value
    if id(value) not in seen:
        seen[id(value)] = value, value  # which ends cycles, and keeps the id in use
        seen[id(value)] = value, _replace_within(value, seen)
    return seen[id(value)][1]


def _replace_within(value: Any, seen: dict[int, Any]) -> Any:
    kind = type(value)
    if kind in (tuple, list, dict, OrderedDict):
        is_mapping = isinstance(value, dict)
        old = [*value.values()] if is_mapping else value
        new = [_replace_copies(each, seen) for each in old]
        if any(one is not other for one, other in zip(old, new, strict=True)):
            return kind(zip(value, new, strict=True) if is_mapping else new)
    elif kind is functools.partial:
        if (new := _replace_copies(old := [value.func, value.args, value.keywords], seen)) is not old:
            return functools.partial(new[0], *new[1], **new[2])
    elif hasattr(kind, "register_forward_hook") and not issubclass(kind, Copy):
        state = _replace_copies(vars(value), seen)  # torch's own layers may hold a function, such as a hook
        if state is not vars(value):
            vars(layer := object.__new__(kind)).update(state)
            return layer
    return value
