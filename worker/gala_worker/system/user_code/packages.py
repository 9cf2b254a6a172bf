"""The installed packages that a learner's simulators have imported, in its process or in their own."""

import functools
import sys
from collections.abc import Iterable
from contextlib import suppress
from importlib import metadata
from typing import Final

SHARED: Final = frozenset({"gymnasium", "numpy", "ale_py"})
"""GALA imports them itself, but they decide how a simulator behaves."""

_own: set[str] = set()
_of_children: set[str] = set()


def list_modules() -> set[str]:
    """Return the top-level modules that this process has imported."""
    return {name.partition(".")[0] for name in sys.modules.copy()}


def mark_own_modules() -> None:
    """Leave out the modules that are imported so far. Call it before the user's code runs."""
    _own.update(list_modules() - SHARED)


def add_modules(modules: Iterable[str]) -> None:
    """Add the modules of a simulator's process."""
    _of_children.update(modules)


def list_versions() -> dict[str, str]:
    """Return the version of each package, by the name of its distribution."""
    modules = (list_modules() | _of_children) - _own
    return dict(sorted(pair for module in modules for pair in _find_versions(module)))


@functools.cache
def _find_versions(module: str) -> list[tuple[str, str]]:
    with suppress(Exception):  # the metadata of any installed package may be damaged
        return [(name, metadata.version(name)) for name in list_distributions().get(module, ())]
    return []


list_distributions: Final = functools.cache(metadata.packages_distributions)
