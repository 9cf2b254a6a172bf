"""Comparison of two run documents, and the lists of immutable and live-changeable fields. No I/O."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any, Final

from gala import spec
from gala.errors import MISSING
from gala.spec.code import Code

Changes = Mapping[str, tuple[Any, Any]]
"""Maps a dotted path to its old and new value. `MISSING` stands for an absent value."""

IMMUTABLE: Final = tuple(f"spec.{path}" for path in spec.immutable_fields())
"""Fields that can never change, the same as in the CRD."""
LIVE: Final = (
    "spec.learners",
    "spec.totalSteps",
    "spec.topology.peers",
    "spec.evaluation.stopAtReturn",
    "spec.evaluation.patience",
    "spec.runPolicy",
)
"""Fields that can change while a launcher is running."""


def changed_fields(old: spec.GalaRun, new: spec.GalaRun) -> dict[str, tuple[Any, Any]]:
    """Return the fields that differ. A list counts as one field.

    The comparison is strict because an environment receives its `kwargs` unchanged: 1 differs from true, and null from
    an absent key.
    """
    return dict(_differences(old.document(), new.document()))


def with_bundle_of(started: spec.GalaRun, run: spec.GalaRun) -> spec.GalaRun:
    """Return `run` with the hash of the code that `started` was packed with, which the user's document lacks."""
    code = run.spec.code or Code()
    if started.spec.code is None or started.spec.code.bundle is None or code.bundle is not None:
        return run
    code = code.model_copy(update={"bundle": started.spec.code.bundle})
    return run.model_copy(update={"spec": run.spec.model_copy(update={"code": code})})


def non_live_changes(changes: Changes) -> dict[str, tuple[Any, Any]]:
    """Return the changes that cannot be applied to running workers."""
    return {path: change for path, change in changes.items() if not is_within(path, LIVE)}


def describe_changes(changes: Changes, at_most: int | None = None) -> str:
    """Format changes as `spec.learners 4 -> 3, spec.seed 1 -> 2`. Those beyond `at_most` are only counted."""
    shown = [
        f"{path} {_format_value(old)} -> {_format_value(new)}" for path, (old, new) in list(changes.items())[:at_most]
    ]
    more = len(changes) - len(shown)
    return ", ".join(shown) + (f" and {more} more" if more else "")


def is_within(path: str, fields: tuple[str, ...]) -> bool:
    """Return whether a dotted path is one of `fields` or nested in one."""
    return any(path == name or path.startswith(f"{name}.") for name in fields)


def _differences(old: object, new: object, *above: str) -> Iterator[tuple[str, tuple[Any, Any]]]:
    if isinstance(old, Mapping) and isinstance(new, Mapping):
        for key in {**old, **new}:
            yield from _differences(old.get(key, MISSING), new.get(key, MISSING), *above, key)
    elif _serialize(old) != _serialize(new):
        yield ".".join(above), (old, new)


def _serialize(value: object) -> str:
    return "" if value is MISSING else json.dumps(value, sort_keys=True)


def _format_value(value: object) -> str:
    if value is MISSING:
        return "unset"
    return "null" if value is None else str(value)
