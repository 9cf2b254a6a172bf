"""The notice that a GALA-SAC learner is too slow for its gradient steps, which changes what the run learns."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

from gala.formats.notices import Kind
from gala_worker.algorithms.replay.learner import ReplayLearner
from gala_worker.system.notices import notify
from gala_worker.training.checks.base import Check, Training

FIELD: Final = "spec.hyperparameters.gradientStepsPerStep"
INTERVAL_SECONDS: Final = 10.0
MAX_DROPPED_SHARE: Final = 0.1


class DroppedSteps(Check):
    """Compares a learner's gradient steps with those that it owed."""

    def __init__(self, learner: ReplayLearner, rank: int) -> None:
        self._learner, self._rank = learner, rank
        self._next_check = time.monotonic() + INTERVAL_SECONDS

    def on_tick(self, training: Training, now: float) -> None:
        if now >= self._next_check:
            self._next_check = now + INTERVAL_SECONDS
            self._check()

    def on_end(self, training: Training, give_up: Callable[[], bool]) -> None:
        self._check()

    def _check(self) -> None:
        made, dropped = self._learner.gradient_steps, self._learner.dropped_steps
        if dropped > MAX_DROPPED_SHARE * (made + dropped):
            notify(
                f"learner {self._rank} has made only {made:,} of its {made + dropped:,} gradient steps, because the "
                f"others are far faster and do not wait, so the run learns less from each step; give it as much CPU as "
                f"them, make its simulators independent if they are the slow part, or lower {FIELD}",
                Kind.GRADIENT_STEPS_DROPPED,
            )
