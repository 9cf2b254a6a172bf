"""The count of a run's steps, as one gossip learner knows it."""

from __future__ import annotations

from gala.plan import RunPlan
from gala_worker.checkpointing.state import Counters
from gala_worker.gossip.history import History
from gala_worker.gossip.peer import GossipPeer


class Progress:
    """Keeps `Counters` up to date with the learner's steps, its peers' reports and its parameters' history.

    Steps that the parameters lack do not count, so the ring makes up for discarded training. But a learner that is
    behind ends with a neighbour that has finished. Owned by the learner thread.
    """

    def __init__(self, peer: GossipPeer, rank: int, counters: Counters) -> None:
        """Continue from restored `counters`, and tell the peer the steps that they know of."""
        self._peer, self._rank, self.counters = peer, rank, counters
        known = {rank: counters.steps, **counters.progress}
        self.history = (
            History(rank, counters.history) if counters.history else History.estimate(rank, known, counters.missed)
        )
        self._trained_steps = counters.global_steps - counters.missed
        """The global steps that the parameters are known to reflect. It names checkpoints, so it never decreases."""
        counters.uncounted, counters.missed = counters.uncounted + counters.missed, 0
        self._discarded, self._mixed_steps = counters.uncounted, 0
        """The known steps that mixing did not bring, and `History.mixed_steps` when they were last counted."""
        peer.merge_progress(known)

    def add_steps(self, steps: int, plan: RunPlan, update_steps: int | None, rate_factor: float) -> None:
        """Count steps that the parameters learn from. The arguments are those of `History.add_update`."""
        counters = self.counters
        self.history.add_update(steps, plan, counters.wall_seconds, update_steps=update_steps, rate_factor=rate_factor)
        counters.steps += steps
        self._peer.merge_progress({self._rank: counters.steps})
        self.refresh()

    def refresh(self) -> None:
        """Copy the peers' progress and the history into the counters."""
        counters, history = self.counters, self.history
        finished_at = self._peer.finished_at  # read first: the progress then includes that neighbour's
        counters.progress, counters.history = self._peer.progress(), history.steps
        if (recorded := counters.progress.get(self._rank, 0)) > counters.steps:
            counters.adopt_steps(recorded)
        counters.discarded = max(0, counters.steps - history.steps.get(self._rank, 0))
        counters.tolerated = history.final_tolerance
        total = sum(counters.progress.values())
        lacking = max(0, total - history.total)
        if history.is_near(lacking - self._discarded, total):
            lacking = min(lacking, self._discarded)  # the rest is on its way
        if self._mixed_steps != history.mixed_steps:
            # Remembered, or the tolerance would cover them as it grows with the run.
            self._discarded, self._mixed_steps = lacking, history.mixed_steps
        self._trained_steps = max(self._trained_steps, total - lacking)
        counters.uncounted = max(0, total - max(self._trained_steps, finished_at))
        counters.missed = max(0, counters.global_steps - self._trained_steps)
