"""Safe accessors for untrusted JSON: worker responses, Kubernetes objects, and run files that may be damaged.

A missing value, or one of the wrong type, gives an empty result or None; no function raises. Arguments after the value
are a path of keys: `text(run, "spec", "algorithm")`.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

MAX_COUNT: Final = 2**53
"""Larger than any run's steps, and exactly representable in every JSON parser."""


def json_object(content: bytes | str) -> dict[str, Any] | None:
    """Parse a JSON object. Return None for another type, invalid JSON or excessive nesting."""
    try:
        value = json.loads(content)
    except ValueError, RecursionError:
        return None
    return value if isinstance(value, dict) else None


def json_file(path: Path) -> dict[str, Any]:
    """Return the JSON object in a file, or an empty one if the file is unreadable or holds none."""
    try:
        content = path.read_bytes()
    except OSError:
        return {}
    return json_object(content) or {}


def at(value: Any, *path: str) -> Any:
    """Return the value at `path`, of any type, or None."""
    for name in path:
        value = value.get(name) if type(value) is dict or isinstance(value, Mapping) else None
    return value


def text(value: Any, *path: str) -> str:
    """Return the string at `path`, or an empty one."""
    found = at(value, *path)
    return found if isinstance(found, str) else ""


def mapping(value: Any, *path: str) -> Mapping[str, Any]:
    """Return the mapping at `path`, or an empty one."""
    found = at(value, *path)
    return found if isinstance(found, Mapping) else {}


def array(value: Any, *path: str) -> list[Any]:
    """Return the list at `path`, or an empty one."""
    return found if isinstance(found := at(value, *path), list) else []


def items(value: Any, *path: str) -> list[Mapping[str, Any]]:
    """Return the mappings in the list at `path`, skipping other entries."""
    return [item for item in array(value, *path) if isinstance(item, Mapping)]


def number(value: Any, *path: str) -> float | None:
    """Return the finite number at `path`, or None."""
    if path:
        value = at(value, *path)
    if type(value) is float:  # the usual case, of which a long run has millions
        return value if math.isfinite(value) else None
    if isinstance(value, bool) or not isinstance(value, int | float):
        return None
    try:
        as_float = float(value)
    except OverflowError:  # JSON's integers have no bound
        return None
    return as_float if math.isfinite(as_float) else None


def count(value: Any, *path: str) -> int | None:
    """Return the number at `path` as an int in [0, MAX_COUNT], or None. An API server would refuse a larger one."""
    found = number(value, *path)
    return int(found) if found is not None and 0 <= found <= MAX_COUNT else None


def iso_time(value: Any, *path: str) -> datetime | None:
    """Return the ISO 8601 time at `path`, taken as UTC if it has no zone, or None."""
    try:
        found = datetime.fromisoformat(text(value, *path))
    except ValueError:
        return None
    return found if found.tzinfo is not None else found.replace(tzinfo=UTC)
