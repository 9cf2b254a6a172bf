"""Detection of training episodes that never end, which leave a run without a return."""

from __future__ import annotations

from typing import Final

from gala.spec import Environment
from gala_worker.checkpointing.state import Counters
from gala_worker.evaluation.results.result import ENDLESS_REMEDY
from gala_worker.system.notices import notify
from gala_worker.training.checks.base import Check, Training

ENDLESS_STEPS: Final = 10_000
"""Steps of each simulator without the end of any episode, after which the user is told."""


class EndlessEpisodes(Check):
    """Publishes a notice if the episodes of an environment without a time limit do not end."""

    def __init__(self, environment: Environment, counters: Counters) -> None:
        self._environment = environment
        self._episodes, self._steps = counters.episodes, counters.steps - counters.adopted
        """The counters when an episode was last seen to end."""

    def on_tick(self, training: Training, now: float) -> None:
        counters = training.counters
        steps = counters.steps - counters.adopted
        if counters.episodes != self._episodes:
            self._episodes, self._steps = counters.episodes, steps
        if (steps - self._steps) // self._environment.simulators >= ENDLESS_STEPS:
            span = f"{ENDLESS_STEPS:,} steps of each simulator"
            notify(f"no episode of {self._environment.id} has ended in {span}; {ENDLESS_REMEDY}", topic="endless")
