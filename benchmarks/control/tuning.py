"""The rival that needs no policy: the controller with its gains tuned by CMA-ES, in as many steps as a training has."""

from __future__ import annotations

from contextlib import closing
from typing import Any, Final

import numpy as np
from gymnasium.wrappers import RecordEpisodeStatistics

from control.scenarios import FIRST_TRAINING_SCENARIO, play_episode
from control.tasks import TASKS, Counting, make_controller, score

FIRST_SPREAD: Final = 0.3
"""Of the logarithms of the factors on the gains, which begin at 1."""


def measure_tuning(task: str, env: Counting, seed: int, steps: int) -> dict[str, Any]:
    """Tune the gains, and score the mean of the last distribution. A generation's candidates play the same episode.

    It makes whole generations until it has `steps`, so it may get somewhat more than a training does.
    """
    import cma

    rng, counting = np.random.default_rng(seed), Counting(task)
    search = cma.CMAEvolutionStrategy(np.zeros(TASKS[task].gains), FIRST_SPREAD, {"seed": seed + 1, "verbose": -9})
    with closing(RecordEpisodeStatistics(counting, steps)) as training:
        while sum(training.length_queue) < steps:
            scenario, candidates = int(rng.integers(FIRST_TRAINING_SCENARIO, 2**31)), search.ask()
            played = [
                play_episode(training, make_controller(task, training, np.exp(it)), scenario) for it in candidates
            ]
            search.tell(candidates, [-total for total in played])
    factors = np.exp(search.result.xfavorite)
    scored = score(task, env, make_controller(task, env, factors))
    return scored | {"checks": [], "factors": factors.round(3).tolist()} | counting.tally
