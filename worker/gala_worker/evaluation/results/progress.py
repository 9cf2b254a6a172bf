"""Progress reporting for evaluations, which can take minutes for a single Atari episode.

Evaluators call a `ProgressCallback` after every step. `finalize` and `evaluate` show the progress to the user, and
`video` writes it below each frame.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import NamedTuple


class EvaluationProgress(NamedTuple):
    """The progress of a running evaluation."""

    ended: int
    """Finished episodes, or the scores that a custom trainer has produced."""
    episodes: int | None = None
    """The total number of episodes; None for a custom trainer."""
    steps: int = 0
    """The steps of all episodes so far."""
    score: float = 0.0
    """The sum of their raw rewards."""

    def advance(self, before: EvaluationProgress, after: EvaluationProgress) -> EvaluationProgress:
        """Return this progress plus that which a part of the evaluation has made."""
        ended, steps, score = after.ended - before.ended, after.steps - before.steps, after.score - before.score
        return EvaluationProgress(self.ended + ended, self.episodes, self.steps + steps, self.score + score)

    @property
    def description(self) -> str:
        """A one-line summary for the user."""
        if self.episodes is None:
            return f"scores so far: {self.ended:,}"
        return f"{self.ended:,} of {self.episodes:,} episodes after {self.steps:,} steps"


ProgressCallback = Callable[[EvaluationProgress], None]


def throttle(
    seconds: float, on_progress: ProgressCallback, clock: Callable[[], float] = time.monotonic
) -> ProgressCallback:
    """Wrap `on_progress` so that it is called at most once every `seconds`, and not in the first `seconds`."""
    due = clock() + seconds

    def throttled(progress: EvaluationProgress) -> None:
        nonlocal due
        if (now := clock()) >= due:
            due = now + seconds
            on_progress(progress)

    return throttled
