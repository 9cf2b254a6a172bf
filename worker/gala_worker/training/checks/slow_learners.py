"""The notice that a slow learner holds back a ring whose relay is off by default."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from gala.formats.notices import Kind
from gala_worker.system.notices import notify
from gala_worker.training.checks.base import Check, Training

MEASURED_SECONDS: Final = 30.0
SLOWNESS: Final = 3
"""Below this, the relay gains nothing."""


class SlowLearnerCheck(Check):
    """Compares the learners' steps, period after period."""

    def __init__(self, rank: int) -> None:
        self._rank = rank
        self._before: Mapping[int, int] = {}
        self._next_check = 0.0

    def on_tick(self, training: Training, now: float) -> None:
        """Publish the notice if a learner has trained in the last period, but far less than this one."""
        if now < self._next_check or not training.algorithm.mode.could_relay:
            return
        progress = training.counters.progress
        gains = {rank: steps - self._before.get(rank, 0) for rank, steps in progress.items()} if self._before else {}
        self._before, self._next_check = dict(progress), now + MEASURED_SECONDS
        if slow := [rank for rank, gain in gains.items() if 0 < SLOWNESS * gain <= gains.get(self._rank, 0)]:
            notify(
                f"spec.gossip.relay: learner {slow[0]} makes {gains[slow[0]] / gains[self._rank]:.0%} of the steps of "
                f"learner {self._rank}, and may hold the ring back so that its data keeps its weight; set it to true "
                "if all learners' data are alike",
                Kind.SLOW_LEARNER,
            )
