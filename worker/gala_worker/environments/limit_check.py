"""The check before training that `info` has a number for each of `spec.evaluation.limits`."""

from __future__ import annotations

import difflib
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

import numpy as np

from gala.errors import SimulatorError
from gala_worker.environments.base import Simulators, Transition
from gala_worker.environments.infos import Columns, InfoTally, list_names

EPISODES: Final = 3
SECONDS: Final = 20.0
"""The search for a missing key ends at whichever limit comes first. Only an episode's last step may have it."""
MAX_STEPS: Final = 30_000
MAX_LISTED: Final = 12


def find_limited_keys(keys: Sequence[str], simulators: Simulators, step: Callable[[], Transition]) -> None:
    """Step until each key has appeared. Raises: SimulatorError if one does not, or first appears as no number."""
    missing, names = list(keys), set[str]()

    def listen(infos: Any, extremes: Columns) -> None:
        names.update(list_names(infos))
        for key in [key for key in missing if not np.isnan(extremes[key]).all()]:
            missing.remove(key)
            if np.isinf(extremes[key]).any():
                raise SimulatorError(
                    f"spec.evaluation.limits: the first value of {key} in the info of step() is NaN, infinite or no "
                    "number; give a finite number, or leave the key out at steps that have none"
                )

    InfoTally.listener = listen
    deadline, steps, episodes = time.monotonic() + SECONDS, 0, 0
    try:
        while missing and episodes < EPISODES and steps < MAX_STEPS and time.monotonic() < deadline:
            step()
            steps, episodes = steps + 1, episodes + len(simulators.pop_episodes())
    finally:
        InfoTally.listener = None
    if missing:
        offered = difflib.get_close_matches(missing[0], names, n=MAX_LISTED, cutoff=0.0)
        raise SimulatorError(
            f"spec.evaluation.limits: none of {steps:,} steps had {missing[0]} in its info, "
            + (f"which has {', '.join(offered)}" if offered else "which is empty")
            + "; check the spelling, and return the value from every step()"
        )
