"""The test whether a controller that is passed to `gala.load` is the one that a correction was trained on.

Its code cannot be compared with code that is not rebuilt, so it must repeat the actions in the run's stored steps.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np
from gymnasium import spaces

from gala import names
from gala.errors import CheckpointError
from gala_worker.algorithms.replay.storage.parts import read_part
from gala_worker.environments.creation.control.controller import DeclaredController, RunningController
from gala_worker.environments.creation.control.correction import ACTION_KEY, OBSERVATION_KEY, Correction, restore_spaces
from gala_worker.environments.spaces.layout import reorder

MAX_STEPS: Final = 500
TOLERANCE: Final = 1e-4
MAX_MISSES: Final = 0.005
"""As shares of the action's range and of the steps. Stored observations are rounded, which can move one over a jump."""


def describe_difference(path: Path, declared: DeclaredController, space: Any, keys: Sequence[str], reach: float) -> str:
    """Return "" if the controller repeats the newest episodes. `space` is the policy's, with the order `keys`."""
    run_dir = next((each for each in (path, *path.parents[:3]) if (each / names.PLAN_FILE).is_file()), path)
    parts = sorted(run_dir.glob(f"learner-*/{names.REPLAY_DIRECTORY}/*.safetensors"), key=lambda each: each.name)
    try:
        steps = read_part(parts[-1]).steps if parts and not declared.reads_simulator else None
    except CheckpointError:
        steps = None
    if steps is None or steps.observations.shape[1:] != (spaces.flatdim(space),) or steps.positions.all():
        return "the run has no stored steps that could show that the given controller is the one of the training"
    order = np.lexsort((steps.positions, steps.episodes))
    order = order[np.isin(steps.episodes[order], steps.episodes[steps.positions == 0])][:MAX_STEPS]
    (own, actions), ordered = restore_spaces(space), reorder(space, keys)
    controller, correction, misses = RunningController(declared, actions, None), Correction(own, actions, reach), 0
    for index in order.tolist():
        observed = spaces.unflatten(ordered, steps.observations[index])
        advised = observed.pop(ACTION_KEY)
        if steps.positions[index] == 0:
            controller.reset()
        action = controller(observed[OBSERVATION_KEY] if own is space.spaces.get(OBSERVATION_KEY) else observed)
        misses += bool((abs(action - advised) > TOLERANCE * (space[ACTION_KEY].high - space[ACTION_KEY].low)).any())
        controller.applied = correction.apply(advised, reach * steps.actions[index].reshape(advised.shape))
    if misses <= MAX_MISSES * len(order):
        return ""
    return f"the given controller acts otherwise than that of the training in {misses} of {len(order)} stored steps"
