"""The spelling of options in messages: flags for the commands, and keyword arguments inside the Python API."""

from __future__ import annotations

import contextlib
import functools
import json
import re
from collections.abc import Iterator, Mapping
from contextvars import ContextVar
from typing import Any

_IS_PYTHON: ContextVar[bool] = ContextVar("is_python", default=False)


class Placeholder(str):
    """A value that is shown without quotes in Python too, such as `N`."""

    __slots__ = ()

    def __repr__(self) -> str:
        return str(self)


@contextlib.contextmanager
def spell_for_python() -> Iterator[None]:
    """Make this thread's messages name Python's arguments. It is a decorator too."""
    token = _IS_PYTHON.set(True)
    try:
        yield
    finally:
        _IS_PYTHON.reset(token)


def is_python() -> bool:
    """Return whether the caller has come through the Python API."""
    return _IS_PYTHON.get()


def spell_switch(name: str) -> str:
    """Return `--force` or `force=True`."""
    return f"{name}=True" if is_python() else f"--{name}"


def spell_option(name: str, value: str | None = None) -> str:
    """Return `--name pong-2` or `name='pong-2'`; without a value, `--name` or `name=`."""
    if is_python():
        return f"{name}=" + ("" if value is None else repr(value))
    return f"--{name}" + ("" if value is None else f" {value}")


def spell_override(path: str, value: object) -> str:
    """Return `--set spec.totalSteps=5` or `total_steps=5`."""
    return spell_fields({path.removeprefix("spec."): value}) if is_python() else f"--set {path}={_to_yaml(value)}"


def spell_fields(values: Mapping[str, object]) -> str:
    """Return settings as a file has them, `spec.policy.recurrent: true`, or as `policy={'recurrent': True}`."""
    if not is_python():
        return " and ".join(f"spec.{path}: {_to_yaml(value)}" for path, value in values.items())
    keywords: dict[str, Any] = {}
    for path, value in values.items():
        *sections, name = re.sub(r"[A-Z]", lambda letter: f"_{letter[0].lower()}", path).split(".")
        functools.reduce(lambda inner, key: inner.setdefault(key, {}), sections, keywords)[name] = value
    return ", ".join(f"{name}={value!r}" for name, value in keywords.items())


def _to_yaml(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value)
