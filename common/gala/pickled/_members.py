"""Reducers for a script's dataclasses, enumerations, cached functions and type aliases.

cloudpickle would store their members as bytecode or by a name in `__main__`, or drop them.
"""

from __future__ import annotations

import dataclasses
import enum
import functools
import inspect
import operator
import typing
from collections.abc import Callable
from contextlib import suppress
from types import FunctionType
from typing import Any, ClassVar, Final

_FIELDS, _PARAMETERS = "__dataclass_fields__", "__dataclass_params__"
_OF_CLASS: Final = ("init", "repr", "eq", "order", "unsafe_hash", "frozen", "match_args", "slots")
_OF_FIELD: Final = ("default", "default_factory", "init", "repr", "hash", "compare", "kw_only")
_OF_ENUM: Final = ("_value_", "_name_", "__objclass__", "_sort_order_", "_inverted_")
NAMED: Final = (typing.NewType, typing.TypeAliasType, type(functools.cache(len)))
"""The types of `reduce_named`."""
_Field = tuple[str, object, str, dict[str, Any]]
"""The name, the type, the kind, and the arguments of `dataclasses.field`."""


class _Call:
    """Is unpickled as the result of a call."""

    def __init__(self, function: Callable[..., Any], *arguments: Any) -> None:
        self._reduced = function, arguments

    def __reduce__(self) -> Any:
        return self._reduced


def reduce_members(kind: type) -> dict[str, object]:
    """Return what to pickle in place of a dataclass's generated members, or for the attributes of an enumeration's."""
    members = vars(kind)
    if isinstance(kind, enum.EnumType):
        named: Any = kind.__members__
        own = {name: {key: it for key, it in vars(each).items() if key not in _OF_ENUM} for name, each in named.items()}
        return {"__doc__": _Call(restore_members, kind, own, members.get("__doc__"))}
    if _FIELDS not in members:
        return {}
    parameters = {name: getattr(members[_PARAMETERS], name) for name in _OF_CLASS}
    fields: list[_Field] = []
    for field in members[_FIELDS].values():
        options = {name: each for name in _OF_FIELD if (each := getattr(field, name)) is not dataclasses.MISSING}
        fields.append((field.name, field.type, field._field_type.name, options | {"metadata": dict(field.metadata)}))
    generated = _Call(generate, kind, parameters, fields, hasattr(kind, "__post_init__"))
    functions = {name: inspect.unwrap(each) for name, each in members.items() if isinstance(each, FunctionType)}
    names = [name for name, each in functions.items() if each.__code__.co_qualname.startswith("__create_fn__")]
    return {name: _Call(operator.getitem, generated, name) for name in (_FIELDS, _PARAMETERS, *names)}


def generate(kind: type, parameters: dict[str, Any], fields: list[_Field], has_post_init: bool) -> dict[str, Any]:
    """Return the members of a like dataclass, for `kind`, whose bases may lack theirs yet. Users' files name this."""
    markers = {"_FIELD_CLASSVAR": ClassVar, "_FIELD_INITVAR": dataclasses.InitVar}
    declared = [(name, markers.get(role, object), dataclasses.field(**options)) for name, _, role, options in fields]
    namespace = {"__post_init__": None} if has_post_init else {}
    made = dataclasses.make_dataclass(kind.__name__, declared, namespace=namespace, **parameters)
    for name, annotation, *_ in fields:
        vars(made)[_FIELDS][name].type = annotation
    for cell in (cell for each in vars(made).values() for cell in getattr(each, "__closure__", None) or ()):
        with suppress(ValueError):  # an empty one
            cell.cell_contents = kind if cell.cell_contents is made else cell.cell_contents
    return dict(vars(made))


def restore_members(kind: Any, attributes: dict[str, dict[str, object]], result: object) -> object:
    """Give an enumeration's members the attributes that they lack, and return `result`. Users' files name this."""
    for name, own in attributes.items():
        vars(kind[name]).update(own | vars(kind[name]))
    return result


def reduce_named(each: Any, begun: set[int]) -> Any:
    """Return how to rebuild a cached function, an alias of a type or a `NewType`. `begun` has the aliases so far."""
    if isinstance(each, typing.NewType):
        return typing.NewType, (each.__name__, each.__supertype__)
    if isinstance(each, typing.TypeAliasType):
        if id(each) in begun:  # it refers to itself
            return getattr, (typing, "Any")
        begun.add(id(each))
        return typing.TypeAliasType, (each.__name__, each.__value__)
    parameters = each.cache_parameters()
    return operator.call, (_Call(functools.lru_cache, parameters["maxsize"], parameters["typed"]), each.__wrapped__)
