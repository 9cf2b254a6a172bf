"""Python spellings in `kwargs`, such as `None` and `(8, 8)`, which YAML reads as text.

Only unquoted values of a YAML text count, so quotes pass such text on purpose. The check is separate from `parse`,
because stored runs may have these values and must keep opening.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from gala.errors import MAX_SHOWN_VALUE, Problem

MAX_PARTS: Final = 16
"""A tuple with more parts is reported by its first part alone."""
_KEEP: Final = "or put it in quotes if the text is meant"
_LIST: Final = "write a list, such as [8, 8]"
_NON_FINITE: Final = r"[-+]?(?:float\(['\"][-+]?(?:inf|infinity|nan)['\"]\)|(?:np|numpy|math|torch)\.(?:inf|nan))"
_SPELLINGS: Final = tuple(
    (re.compile(pattern, re.DOTALL), remedy)
    for pattern, remedy in (
        (r"None", "write null"),
        (_NON_FINITE, "write a finite number, such as 1e30"),
        (r"[-+]?(?:np|numpy|math)\.(?:pi|e|tau)\b.*|-?[0-9.]+ ?\*\* ?-?[0-9.]+", "write the number, such as 3.14"),
        (r"dict\(.*", "write a mapping, such as {size: 8}"),
        (r"(?:tuple|list|set|range|(?:np|numpy)\.(?:as)?array|torch\.tensor)\(.*", _LIST),
        # A whole tuple, or its first part where a comma of a flow mapping or list has split it.
        (r"\(.*\)|\([^)]*", _LIST),
    )
)


class PythonSpelling(str):
    """An unquoted YAML value that looks like Python. The loader returns it; parsing a run turns it into plain text."""

    __slots__ = ()


def mark(text: str) -> str:
    """Return the text of an unquoted YAML value, as a `PythonSpelling` if it is one."""
    return PythonSpelling(text) if any(pattern.fullmatch(text) for pattern, _ in _SPELLINGS) else text


def find_python_spellings(data: Any) -> list[Problem]:
    """Return a problem for each Python spelling in any `kwargs` of a run's or an experiment's document."""
    return list(_walk(data, "", in_kwargs=False))


def _walk(value: Any, path: str, *, in_kwargs: bool) -> Iterator[Problem]:
    if isinstance(value, Mapping):
        parts, entries = list(value), [(f"{path}.{key}".removeprefix("."), item) for key, item in value.items()]
    elif isinstance(value, list):
        parts, entries = value, [(f"{path}[{index}]", item) for index, item in enumerate(value)]
    else:
        return
    for index, (inner, item) in enumerate(entries):
        # An experiment's factors are keys with dotted paths.
        is_inside = in_kwargs or (isinstance(value, Mapping) and "kwargs" in str(parts[index]).split("."))
        if is_inside and isinstance(item, PythonSpelling):
            rest = parts[index + 1 : index + 1 + count_split_parts(item, parts, index)]
            yield describe(inner, ", ".join(map(str, (item, *rest))))
        yield from _walk(item, inner, in_kwargs=is_inside)


def count_split_parts(first: str, parts: Sequence[Any], index: int) -> int:
    """Return how many keys or items after `parts[index]` close the parentheses of its value `first`; 0 if none do."""
    depth = first.count("(") - first.count(")")
    for count, part in enumerate(parts[index + 1 : index + 1 + MAX_PARTS] if depth > 0 else (), start=1):
        if isinstance(part, str) and (depth := depth + part.count("(") - part.count(")")) <= 0:
            return count
    return 0


def describe(path: str, text: str) -> Problem:
    """Return the problem of a Python spelling, with the YAML spelling as its remedy."""
    remedy = next((remedy for pattern, remedy in _SPELLINGS if pattern.fullmatch(text)), _LIST)
    if text.startswith("(") and text.endswith(")") and len(text) <= MAX_SHOWN_VALUE:
        remedy = f"write {_spell_as_list(text)}"
    return Problem(path=path, value=text, message="is Python, which YAML reads as text", remedy=f"{remedy}, {_KEEP}")


def _spell_as_list(text: str) -> str:
    return re.sub(r"\bNone\b", "null", re.sub(r",\s*\)", ")", text)).replace("(", "[").replace(")", "]")
