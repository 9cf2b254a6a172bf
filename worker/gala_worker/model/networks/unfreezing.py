"""Whether a user's code may unfreeze parameters during training, read from its bytecode.

All learners must agree at their start on what their messages hold, so this cannot wait until it happens. A false
positive only makes messages larger.
"""

from __future__ import annotations

import dis
import inspect
import sys
import sysconfig
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any, Final

from torch import nn

_OWN_PACKAGES: Final = ("gala", "gala_worker", "torch")


def unfreezes_in_forward(network: nn.Module) -> bool:
    """Return whether `requires_grad` is set in a `forward` of the network, or in a method or function that it names."""
    pending = [(type(module), type(module).forward) for module in network.modules()]
    seen = set()
    while pending:
        kind, function = pending.pop()
        if not inspect.isfunction(function := inspect.unwrap(function)) or function in seen:
            continue
        seen.add(function)
        if str(function.__module__).partition(".")[0] == "torch":
            continue
        for each in dis.get_instructions(function):
            if each.argval == "requires_grad_" or (each.opname, each.argval) == ("STORE_ATTR", "requires_grad"):
                return True
        for name in function.__code__.co_names:
            named = inspect.getattr_static(kind, name, None), function.__globals__.get(name)
            pending += [(kind, each) for each in named if inspect.isfunction(each)]
    return False


def unfreezes_elsewhere(roots: Iterable[object], factories: Sequence[object]) -> bool:
    """Return whether the user's code that is reachable from `roots`, modules or their members, may set `requires_grad`.

    Setting it to `False` does not count. Nor does code that has run already: the network's `factories`, constructors,
    and the helpers that only these call. Installed packages count only if they hold a factory.
    """
    built: list[CodeType] = []
    later: list[CodeType] = []
    for function in _list_functions(roots, {_get_package(factory) for factory in factories}):
        pending = [(function.__code__, function.__name__ == "__init__" or any(function is f for f in factories))]
        while pending:
            code, has_run = pending.pop()
            (built if has_run else later).append(code)
            pending += [(each, has_run and each.co_name.endswith(("comp>", "genexpr>"))) for each in _list_nested(code)]
    steps = [each for code in built for each in dis.get_instructions(code) if each.opcode in dis.hasname]
    helpers = {each.argval for each in steps if _is_callee(each)}
    helpers -= {each.argval for each in steps if not _is_callee(each)}
    helpers -= {name for code in later for name in code.co_names}

    return any(_may_enable_gradients(code) and not _is_helper(code, helpers) for code in later)


def _is_helper(code: CodeType, helpers: set[str]) -> bool:
    """Return whether `code` is one of `helpers`. A public method is none, since a library may call it."""
    owner, _, name = code.co_qualname.removesuffix(".<locals>.<listcomp>").rpartition(".")
    return name in helpers and (not owner or name.startswith("_"))


def _is_callee(step: dis.Instruction) -> bool:
    """Return whether an instruction loads a name in order to call it, which the lowest bit of its argument says."""
    return step.opname in ("LOAD_GLOBAL", "LOAD_ATTR") and bool((step.arg or 0) & 1)


def _list_nested(code: CodeType) -> list[CodeType]:
    return [constant for constant in code.co_consts if isinstance(constant, CodeType)]


def _list_functions(roots: Iterable[object], packages: set[str]) -> Iterator[FunctionType]:
    """Yield the functions and methods that are reachable from `roots`, except in libraries other than `packages`."""
    pending = list(roots)
    seen: dict[int, object] = {}
    while pending:
        found: Any = pending.pop()
        kind = type(found)  # not isinstance, which a lazy module or a proxy could answer with an import
        if issubclass(kind, staticmethod | classmethod):
            pending.append(found.__func__)
        elif issubclass(kind, property):
            pending += found.fget, found.fset
        elif id(found) not in seen and issubclass(kind, FunctionType | type | type(sys)):
            seen[id(found)] = found
            if kind is FunctionType:
                pending.append(vars(found).get("__wrapped__"))
            package = _get_package(found)
            if package in _OWN_PACKAGES or (package not in packages and _is_library(package)):
                continue
            if kind is FunctionType:
                yield found
                pending += (found.__globals__.get(name) for name in found.__code__.co_names)
            else:
                pending += (*vars(found).values(), *(found.__bases__ if issubclass(kind, type) else ()))


def _get_package(found: Any) -> str:
    return str(found.__name__ if inspect.ismodule(found) else getattr(found, "__module__", "")).partition(".")[0]


def _is_library(package: str) -> bool:
    if package == "__main__" or package in sys.stdlib_module_names:
        return package != "__main__"  # classes of a notebook
    file = Path(getattr(sys.modules.get(package), "__dict__", {}).get("__file__") or "")
    return file.is_relative_to(sysconfig.get_path("purelib")) or not {"site-packages", "dist-packages"}.isdisjoint(
        file.parts
    )


def _may_enable_gradients(code: CodeType) -> bool:
    """Return whether `code` sets `requires_grad`, by assignment, method or `setattr`, to anything but `False`."""
    if {"requires_grad", "requires_grad_"}.isdisjoint((*code.co_names, *(c for c in code.co_consts if type(c) is str))):
        return False
    steps = [each for each in dis.get_instructions(code) if each.opname not in ("EXTENDED_ARG", "PUSH_NULL")]
    for index, each in enumerate(steps):
        if (each.opname, each.argval) == ("STORE_ATTR", "requires_grad"):
            # The value is computed before the target, and ends to its right in the source.
            at = next((at for at in reversed(range(index)) if _get_end(steps[at]) > _get_end(each)), index)
            value = each if steps[at].is_jump_target else steps[at]  # the end of a conditional expression
        elif each.argval == "requires_grad_" or (each.opname, each.argval) == ("LOAD_CONST", "requires_grad"):
            value = steps[index + 1]
        else:
            continue
        if value.argval is not False:
            return True
    return False


def _get_end(step: dis.Instruction) -> tuple[int, int]:
    at = step.positions or dis.Positions()
    return at.end_lineno or 0, at.end_col_offset or 0
