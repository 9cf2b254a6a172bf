"""The notices that a GALA-SAC learner's gradient steps, and not its simulators, set the pace of the run."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from gala.formats.notices import Kind
from gala_worker.algorithms.replay.learner import ReplayLearner
from gala_worker.system import time_shares
from gala_worker.system.notices import notify
from gala_worker.training.checks.base import Check, Training

FIELD: Final = "spec.hyperparameters.gradientStepsPerStep"
MEASURED_SECONDS: Final = 10.0
MIN_LEARNING_SHARE: Final = 0.6
"""Acting, storing and gossip take most of the remaining time of a learner that never waits."""
MAX_WAITING_SHARE: Final = 0.2
MAX_DROPPED_SHARE: Final = 0.1


class ReplayPace(Check):
    """Measures the learner's time shares in consecutive intervals."""

    def __init__(self, learner: ReplayLearner, rank: int) -> None:
        self._learner, self._rank = learner, rank
        self._earlier = self._read()

    def _read(self) -> tuple[float, ...]:
        shares = time_shares.total_seconds()
        seconds = sum(shares.values()), shares[time_shares.LEARNING], shares[time_shares.SIMULATORS]
        return *seconds, self._learner.gradient_steps

    def on_tick(self, training: Training, now: float) -> None:
        """Publish the notices that apply, if an interval has ended."""
        reading = self._read()
        total, learning, waiting, made = (new - old for new, old in zip(reading, self._earlier, strict=True))
        if total < MEASURED_SECONDS:
            return
        self._earlier = reading
        if made and learning >= MIN_LEARNING_SHARE * total and waiting <= MAX_WAITING_SHARE * total:
            notify(
                f"learner {self._rank} holds its simulators back: its {made / total:,.0f} gradient steps a second take "
                f"{learning / total:.0%} of its time, and more simulators or learners would not help; for more steps a "
                f"second lower {FIELD}, or use GALA-PPO, both of which need more steps",
                Kind.LEARNING_HOLDS_BACK,
            )
        self._check_dropped_steps()

    def on_end(self, training: Training, give_up: Callable[[], bool]) -> None:
        self._check_dropped_steps()

    def _check_dropped_steps(self) -> None:
        made, dropped = self._learner.gradient_steps, self._learner.dropped_steps
        if dropped > MAX_DROPPED_SHARE * (made + dropped):
            notify(
                f"learner {self._rank} has made only {made:,} of its {made + dropped:,} gradient steps, because the "
                f"others are far faster and do not wait, so the run learns less from each step; give it as much CPU as "
                f"them, make its simulators independent if they are the slow part, or lower {FIELD}",
                Kind.GRADIENT_STEPS_DROPPED,
            )
