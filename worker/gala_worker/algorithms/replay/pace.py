"""The number of gradient steps that a learner owes, and when it interrupts them. It reads no clock and calls nothing.

    earned(n) = gradientStepsPerStep x (m + min(recorded steps, RECORDED_PER_STEP x m)),    m = max(0, n - first steps)

Here n counts the steps of the *whole run*, so the ring's mean moves as one learner would with all the steps. A *round*
is one step of all the run's simulators, and a *turn* is a series of gradient steps between two visits to a learner's.
"""

from __future__ import annotations

import math
from typing import Final

RECORDED_PER_STEP: Final = 7
"""The recorded steps that count with each new one, until all have. New steps must correct the critics meanwhile."""
MAX_OWED_ROUNDS: Final = 16
"""Gradient steps are dropped beyond those for this many steps of all the run's simulators. The other learners do not
wait, so a slow one would otherwise owe ever more."""
MAX_TURN_ROUNDS: Final = 1.25
MAX_TURN_WAITS: Final = 4.0
"""A learner that owes gradient steps interrupts them, to serve its simulators, once both hold:

    gradient steps in this turn >= MAX_TURN_ROUNDS x gradientStepsPerStep x the run's simulators
    seconds of this turn        >  MAX_TURN_WAITS x the seconds between its last turn and this one

With 4 learners of 4 simulators, one gradient step for each step, and 10 ms since the last turn, that is after 20
gradient steps and 40 ms. If it paid all that it owes first, the learner with the fastest CPU would make nearly all the
run's steps, and the others would overfit their small buffers."""
EXCHANGE_STEPS: Final = 8
DUE_EXCHANGE_STEPS: Final = 64
"""The gradient steps between two exchanges if they are affordable, and otherwise."""
_ROUNDING: Final = 1e-6


class Pace:
    """The accounts of one process."""

    def __init__(self, ratio: float, *, first_steps: int, recorded_steps: int, run_steps: int) -> None:
        """The `run_steps` that have been made so far earn nothing."""
        self._ratio, self.first_steps, self._recorded = ratio, first_steps, recorded_steps
        self._counted, self.owed = run_steps, 0.0
        self.made = self.dropped = 0
        """The gradient steps that this process has made, and those that it was too slow for."""
        self._enough = self._turn_ends_at = 0.0
        self._turn_ended_at = math.inf

    def count_earned(self, run_steps: int) -> float:
        """Return the gradient steps that a learner owes for the run's first steps."""
        steps = max(0, run_steps - self.first_steps)
        return self._ratio * (steps + min(self._recorded, RECORDED_PER_STEP * steps))

    def earn(self, run_steps: int) -> None:
        """Add what the run's steps have earned since the last call."""
        earlier, self._counted = self._counted, max(self._counted, run_steps)
        self.owed += self.count_earned(self._counted) - self.count_earned(earlier)

    def forgive(self, run_steps: int) -> None:
        """Owe nothing for the run's steps so far."""
        self.owed, self._counted = 0.0, run_steps

    def begin_turn(self, now: float, round_steps: int, *, was_present: bool) -> None:
        """Start a turn, and drop a backlog. That counts as `dropped` if the learner `was_present` while it grew."""
        most = max(self.count_earned(self.first_steps + MAX_OWED_ROUNDS * round_steps), EXCHANGE_STEPS)
        if self.owed > most + EXCHANGE_STEPS:
            self.dropped += int(self.owed - most) * was_present
            self.owed = most
        of_round = self.count_earned(self._counted) - self.count_earned(self._counted - round_steps)
        self._enough = self.made + MAX_TURN_ROUNDS * of_round
        self._turn_ends_at = now + MAX_TURN_WAITS * max(0.0, now - self._turn_ended_at)

    @property
    def owes_step(self) -> bool:
        """Whether a whole gradient step is owed."""
        return self.owed > 1 - _ROUNDING

    def count_step(self, now: float) -> bool:
        """Count a gradient step that has just been made, and return whether it is the turn's last."""
        self.owed, self.made = self.owed - 1, self.made + 1
        return not self.owes_step or (self.made >= self._enough and now > self._turn_ends_at)

    def end_turn(self, now: float) -> None:
        """End the turn."""
        self._turn_ended_at = now
