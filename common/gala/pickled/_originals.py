"""The link from the copies in a loaded model to the script's own classes and functions, their originals.

A model runs copies, with their own globals and class attributes. In the process that has pickled the originals, an
instance of a copy also passes `isinstance` for its original, and `pickle` saves it under that name. Exception classes
and enumerations, with the classes that they hold, are not copied: `except` and `is` ask for the very object.
"""

from __future__ import annotations

import copy
import dis
import functools
import gc
import sys
import warnings
import weakref
from collections import OrderedDict
from collections.abc import Iterable
from types import FrameType, FunctionType, ModuleType
from typing import Any, Final

ORIGINALS: Final = weakref.WeakKeyDictionary[type, type]()
"""By their copies."""
_HOLDERS: Final = {property: "fget", classmethod | staticmethod: "__func__", functools.partial: "func"}


def keeps_copies(caller: FrameType) -> bool:
    """Return whether a frame belongs to `copy` or a cloudpickle, which need no class's name."""
    module = str(caller.f_globals.get("__name__"))
    return module == "copy" or module.rpartition(".")[2].startswith("cloudpickle")


class _OriginalClass:
    """The attribute `__class__`: the original for `isinstance`, `pickle`, `singledispatch` and a dataclass's `==`.

    Other code that spells out `.__class__` gets the copy, because it may read or assign the class's attributes, call
    it, or derive from it as torch's parametrizations do.
    """

    def __get__(self, instance: object, owner: type) -> type:
        caller = sys._getframe(1)
        is_spelled_out = dis.opname[caller.f_code.co_code[caller.f_lasti]] == "LOAD_ATTR"
        module = caller.f_globals.get("__name__")
        needs_original = caller.f_code.co_name == "__eq__" or module in ("pickle", "functools")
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


EnumCopy: Final = Copy
"""The base of the enumerations in a model that 0.7.0 pickled."""


class FunctionCopy:
    """The copy of a function that a library's object holds, which `pickle` saves under the original's name."""

    __wrapped__: FunctionType

    def __init__(self, function: FunctionType) -> None:
        functools.update_wrapper(self, function)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.__wrapped__(*args, **kwargs)

    def __reduce_ex__(self, protocol: Any) -> Any:
        if keeps_copies(sys._getframe(1)):
            return FunctionCopy, (self.__wrapped__,)
        return copy.copy, (_replace_copies(self.__wrapped__, {}),)  # which returns a function itself


class PinnedGlobals:
    """Part of a model that 0.6.0 pickled: the values that its code's globals had when it was loaded."""

    _values: dict[tuple[FunctionType, str], object]

    def select(self, function: FunctionType) -> dict[str, object]:
        """Return those of a function's module."""
        return {name: each for (user, name), each in self._values.items() if user.__globals__ is function.__globals__}


def wrap_functions(layers: Iterable[object]) -> None:
    """Let `pickle` save torch's own layers among these, if they hold copies of functions, such as hooks."""

    def wrap(value: Any) -> Any:
        if type(value) is functools.partial and (function := wrap(value.func)) is not value.func:
            return functools.partial(function, *value.args, **value.keywords)
        return FunctionCopy(value) if type(value) is FunctionType and _replace_copies(value, {}) is not value else value

    for state in (vars(layer) for layer in layers if not issubclass(type(layer), Copy)):
        for held in (state, *(each for each in state.values() if isinstance(each, dict))):
            held.update({key: wrapped for key, value in held.items() if (wrapped := wrap(value)) is not value})


def share(enumeration: type) -> list[type]:
    """Return the script's classes that an enumeration leads to, and warn of the variables that they read."""
    from cloudpickle.cloudpickle import _extract_code_globals

    reached, module = list[Any]([enumeration]), enumeration.__module__
    for each in reached:  # which grows meanwhile
        found, read = [getattr(each, name) for kind, name in _HOLDERS.items() if isinstance(each, kind)], {}
        if isinstance(each, type) and each.__module__ == module:
            found = [*each.__bases__, *vars(each).values()]
            fields = {*getattr(each, "__members__", ()), *getattr(each, "__dataclass_fields__", ())}
            read = {f"{each.__name__}.{key}": vars(each)[key] for key in vars(each).keys() - fields if key[0] != "_"}
        elif isinstance(each, FunctionType) and each.__module__ == module:
            read = {key: each.__globals__.get(key, len) for key in _extract_code_globals(each.__code__)}  # or builtins
        elif type(each).__module__ == module or isinstance(each, tuple | list | dict):
            found = gc.get_referents(each)  # an instance's class and attributes, or a container's items
        for name, value in read.items():
            is_code = callable(value) or isinstance(value, ModuleType) or hasattr(value, "__get__")
            if is_code and not hasattr(type(value), "state_dict"):
                found.append(value)
            else:
                problem = f"the model shares {enumeration.__name__} with your script, and so reads its present {name}"
                warnings.warn(f"{problem}; leave that as it was in the training", stacklevel=2)
        reached += [new for new in found if gc.is_tracked(new) and id(new) not in map(id, reached)]
    return [each for each in reached if isinstance(each, type) and each.__module__ == module]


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
        old = [value.func, value.args, value.keywords]
        if (new := _replace_copies(old, seen)) is not old:
            return functools.partial(new[0], *new[1], **new[2])
    return value
