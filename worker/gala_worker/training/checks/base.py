"""The interface of the checks that watch a learner's training, and give notices or raise."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from gala.plan import RunPlan
from gala_worker.algorithms.base import Algorithm, UpdateResult
from gala_worker.checkpointing.state import Counters
from gala_worker.environments import Episode


class Training(NamedTuple):
    """The parts of a learner that checks read."""

    plan: RunPlan
    counters: Counters
    algorithm: Algorithm


class Check:
    """Overrides the hooks that it needs. The learner calls them on its own thread."""

    def on_episodes(self, episodes: Sequence[Episode]) -> None:
        """Take the episodes that have ended since the last call."""

    def on_update(self, training: Training, update: UpdateResult | None) -> None:
        """Take the result of an `Algorithm.step`, before the callbacks do."""

    def on_tick(self, training: Training, now: float) -> None:
        """Run about once a second, also within a long update. `now` is a `time.monotonic`."""

    def on_end(self, training: Training, give_up: Callable[[], bool]) -> None:
        """Run once if the run is complete, before the final model is saved. A wait must end if `give_up` is true."""
