"""Detects a learner that receives from nobody or cannot reach a neighbour, and so may train apart."""

from __future__ import annotations

import logging
from collections.abc import Collection
from typing import Any

from gala.plan import NO_ADDRESS, RunPlan

log = logging.getLogger(__name__)


class Isolation:
    """The time for which a learner has had no in-peer. Owned by the learner thread."""

    def __init__(self) -> None:
        self.seconds = 0.0
        """0 until the time exceeds the peer timeout, within which a ring repairs itself."""
        self._since: float | None = None
        self._unreachable: Collection[int] = ()

    def log_unreachable(self, ranks: Collection[int], plan: RunPlan) -> None:
        """Log the first of the ranks that are newly unreachable. Only a launcher knows whether they run."""
        ranks = [rank for rank in ranks if rank in plan.ranks and plan.learner(rank).address != NO_ADDRESS]
        if new := [rank for rank in ranks if rank not in self._unreachable]:
            address = plan.learner(new[0]).address.gossip
            log.warning("cannot reach learner %d at %s; if it is running, the ring may be split", new[0], address)
        self._unreachable = ranks

    def update(self, is_alone: bool, now: float, timeout_seconds: float) -> list[dict[str, Any]]:
        """Record the state at the time `now`, in seconds. Log and return the event if an isolation begins or ends."""
        before = self.seconds
        if not is_alone:
            self._since = None
        elif self._since is None:
            self._since = now
        alone_seconds = 0.0 if self._since is None else now - self._since
        self.seconds = alone_seconds if alone_seconds > timeout_seconds else 0.0
        if self.seconds and not before:
            log.warning(
                "this learner has received from nobody for %.0f s and trains alone; check that the other learners "
                "run and can reach its gossip address",
                self.seconds,
            )
            return [{"event": "isolated"}]
        if before and not self.seconds:
            log.info("this learner is no longer isolated, after %.0f s", before)
            return [{"event": "isolation-ended", "seconds": before}]
        return []
