"""The state that the parts of a gossip peer share: `in_peers`, `out_peers`, their sessions, and `rules`.

Fields that the learner thread also accesses are guarded by `lock`, which is held only for bookkeeping. The other fields
belong to the transport thread.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable

from gala.plan import RunPlan
from gala.spec.mode import ModeFacts, choose_mode
from gala_worker.gossip.buffers import Buffers
from gala_worker.gossip.mailbox import ORDERED_STORES
from gala_worker.gossip.pacing import RingDelay
from gala_worker.gossip.push_sum import WeightAccount, is_acceptable
from gala_worker.transport.event_log import EventLog
from gala_worker.transport.membership import Identity, Membership
from gala_worker.transport.messages import Leave, Leaving, Progress, Reason

log = logging.getLogger(__name__)


class PeerState:
    """One rank's plan, identity, buffers and view of the run's progress."""

    def __init__(
        self,
        plan: RunPlan,
        identity: Identity,
        *,
        condition: threading.Condition,
        buffers: Buffers,
        now: Callable[[], float],
    ) -> None:
        """`now` is the transport's clock, in seconds."""
        self.identity = identity
        self.rank = identity.rank
        self.membership = Membership(plan, identity)
        self.push_sum = self.membership.push_sum
        """Whether messages carry weights and are acknowledged only if they are taken."""
        self.uses_mailboxes = ORDERED_STORES and not self.push_sum
        """Whether shared-memory messages are signalled by mailbox. Push-sum settles weights only on the stream."""
        self.lock = condition
        self.buffers = buffers
        self.now = now
        self.account = WeightAccount()
        """The learner's push-sum weight; stays 1.0 with other mixing rules."""
        self.mode = choose_mode(plan.spec, ModeFacts()).mode
        """The learner's mode, which selects the arithmetic of averaging."""
        self.version = 0
        """The learner's update count at its last offer, or at its start."""
        self.has_started = False
        """Whether the learner has offered, or has joined a run in progress, so that it may have missed messages."""
        self.resumes = False
        """Whether the learner starts from a checkpoint."""
        self.known_progress: dict[int, int] = {}
        self.delay = RingDelay()
        self.finished_at = 0
        """The run's total steps when a neighbour last reported that it had reached them; 0 if none has."""
        self.num_waiters = 0
        """The number of threads waiting for messages. While positive, senders use the stream instead of the mailbox."""
        self.event_log = EventLog(log)
        self.on_superseded: Callable[[int], object] = lambda peer: None
        """Called with the rank of an out-peer that knows a newer process of this rank."""
        self.closing = False
        """Set on shutdown: no more streams are accepted or opened."""

    @property
    def plan(self) -> RunPlan:
        """The newest plan."""
        return self.membership.plan

    def adopt_plan(self, plan: RunPlan) -> bool:
        """Switch to a newer plan. Return False if the plan is not newer or belongs to another run."""
        if plan.epoch <= self.plan.epoch or plan.run_uid != self.plan.run_uid:
            return False
        self.membership = Membership(plan, self.identity)
        return True

    def notify(self) -> None:
        """Wake the threads that wait on `lock`."""
        with self.lock:
            self.lock.notify_all()

    def progress(self) -> dict[int, int]:
        """Return a copy of the known step counts, by rank."""
        with self.lock:
            return dict(self.known_progress)

    def merge_progress(self, progress: Progress) -> None:
        """Merge step counts by taking the maximum per rank."""
        with self.lock:
            known = self.known_progress
            for rank, steps in progress.items():
                if steps > known.get(rank, -1):
                    known[rank] = steps

    def merge_leave(self, leave: Leave) -> None:
        """Merge a leaving neighbour's step counts, and record whether it has finished the run as it is planned now."""
        self.merge_progress(leave.progress)
        if leave.why is Leaving.FINISHED and sum(leave.progress.values()) >= self.plan.total_steps:
            self.finished_at = self.plan.total_steps

    def accepts_weight(self, weight: float) -> bool:
        """Return whether a message's weight is valid. Without push-sum, any weight is."""
        return not self.push_sum or is_acceptable(weight, len(self.membership.ranks))

    def refuse(self, reason: Reason, peer: int | None, text: str) -> None:
        """Count a refusal and log it, rate-limited. `peer` is None for an unidentified client."""
        sender = "an unidentified client" if peer is None else f"rank {peer}"
        line = f"refused {sender}: {reason.text} ({text[:200]})"
        self.event_log.record_refusal(reason.name, peer, line, self.now(), direction="in")
