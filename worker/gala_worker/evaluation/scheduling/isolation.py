"""The environments whose instances are known to be apart, so that several can be evaluated at once."""

from __future__ import annotations

from typing import Final

import gymnasium

from gala.spec import Environment
from gala_worker.environments.factory import is_native_atari

_PACKAGES: Final = ("gymnasium.envs.classic_control.", "gymnasium.envs.toy_text.", "gymnasium.envs.box2d.lunar_lander:")
"""Gymnasium's environments of which each instance has its own state and RNG, and each reset a new world."""
_SHARING_KWARGS: Final = frozenset({"render_mode", "vectorization_mode"})
"""Arguments that bring in pygame's display, subprocesses or another implementation."""


def has_independent_instances(environment: Environment) -> bool:
    """Return whether instances of the environment are known to share no state and no RNG within a process."""
    return is_native_atari(environment) or (
        _SHARING_KWARGS.isdisjoint(environment.kwargs) and _find_entry_point(environment).startswith(_PACKAGES)
    )


def is_gymnasium_task(environment: Environment) -> bool:
    """Return whether it is one of Gymnasium's own, whose instances share nothing if they are in separate processes."""
    return _find_entry_point(environment).startswith("gymnasium.envs.")


def _find_entry_point(environment: Environment) -> str:
    """Return the registered entry point if it is a name and no wrapper changes the environment; else ""."""
    entry_point = getattr(gymnasium.registry.get(environment.id), "entry_point", None)
    return entry_point if isinstance(entry_point, str) and not environment.wrappers else ""
