"""The environments that can be evaluated in a learner's process, with several instances at once."""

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
    if is_native_atari(environment):
        return True
    registered = gymnasium.registry.get(environment.id)
    if registered is None or environment.wrappers or not _SHARING_KWARGS.isdisjoint(environment.kwargs):
        return False
    return isinstance(registered.entry_point, str) and registered.entry_point.startswith(_PACKAGES)
