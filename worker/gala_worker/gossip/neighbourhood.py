"""The transport endpoint of a gossip peer, which tracks its neighbours as they connect and leave. No I/O.

It combines the shared `PeerState` with the inbound side (`InPeers`) and the outbound side (`OutPeers`).
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Final

from gala.plan import RunPlan
from gala_worker.gossip.buffers import Buffers
from gala_worker.gossip.in_peers import InPeers, ReceiverSession
from gala_worker.gossip.out_peers import OutPeers
from gala_worker.gossip.peer_state import PeerState
from gala_worker.transport.base import Link, Transport
from gala_worker.transport.membership import Identity
from gala_worker.transport.messages import Leaving, Reason, StateRequest
from gala_worker.transport.ring import MAX_RETRY_SECONDS
from gala_worker.transport.stats import EdgeStats
from gala_worker.transport.timeouts import StallDetector

DNS_SECONDS: Final = 30.0
"""The time for which a cluster's DNS may keep a learner's former address."""


class Neighbourhood:
    """The `Endpoint` of a learner's transport. Runs on the transport thread, except where noted."""

    def __init__(
        self,
        plan: RunPlan,
        identity: Identity,
        *,
        transport: Transport,
        condition: threading.Condition,
        buffers: Buffers,
    ) -> None:
        self.peer_state = PeerState(plan, identity, condition=condition, buffers=buffers, now=transport.now)
        self.out_peers = OutPeers(self.peer_state, transport)
        self.in_peers = InPeers(self.peer_state, self.out_peers.on_seen)
        self.state_requests: dict[int, Callable[[bytes | Reason], None]] = {}
        """The reply callbacks of pending state requests, by rank. Guarded by the lock."""
        self._stall_detector = StallDetector()
        self._awake_since = transport.now()

    # ---------------------------------------------------------------- commands

    def join(self) -> None:
        """Start connecting to the out-peers."""
        self._awake_since = self.peer_state.now()
        self.out_peers.join()

    def set_plan(self, plan: RunPlan) -> None:
        """Reconfigure the topology for a newer plan. An older plan is ignored."""
        if self.peer_state.adopt_plan(plan):
            self.in_peers.follow_plan()
            self.out_peers.follow_plan()

    def leave(self, why: Leaving | None) -> None:
        """Stop opening edges and send a leave message on every open one. With None, send nothing."""
        self.peer_state.closing = True
        with self.peer_state.lock:
            unanswered = list(self.state_requests.values())
            self.state_requests.clear()
        for answer in unanswered:
            answer(Reason.TOO_BUSY)
        self.out_peers.leave(why)
        self.in_peers.leave(why)

    # ---------------------------------------------------------------- Endpoint

    def accept(self, link: Link, now: float) -> ReceiverSession | None:
        """Return a session for an inbound stream, or None to reject it."""
        return self.in_peers.accept(link, now)

    def tick(self, now: float) -> None:
        """Close timed-out streams and retry connections that are due."""
        if self._stall_detector.was_stalled(now, self.peer_state.membership.timeout):
            self._awake_since = now
            for session in self.in_peers.sessions:
                session.last_received_at = now
            for edge in self.out_peers.edges.values():
                if edge.session is not None:
                    edge.session.last_received_at = now
        self.in_peers.tick(now)
        self.out_peers.tick(now)
        self.peer_state.notify()

    def state_requested(self, request: StateRequest, answer: Callable[[bytes | Reason], None]) -> None:
        """Refuse a state request, or queue it for the learner thread, which owns the training state."""
        state = self.peer_state
        reason = state.membership.check_state_request(request)
        if reason is None:
            self.out_peers.on_seen(request.rank, request.incarnation)
        if reason is None and (state.version == 0 or state.closing):
            reason = Reason.RESUMING if state.resumes and not state.closing else Reason.NOTHING_YET
        if reason is not None:
            if reason not in (Reason.NOTHING_YET, Reason.RESUMING):
                state.refuse(reason, state.membership.member_rank(request), f"state request from rank {request.rank}")
            answer(reason)
            return
        with state.lock:
            self.state_requests[request.rank] = answer

    # ---------------------------------------------------------------- for the learner

    def find_unreachable(self) -> tuple[int, ...] | None:
        """Return `WorkerStatus.unreachable_peers`. Thread-safe."""
        began = self.peer_state.now() - min(self.peer_state.membership.timeout, DNS_SECONDS) - 2 * MAX_RETRY_SECONDS
        if self._awake_since > began:
            return None
        return tuple(rank for rank, since in self.out_peers.unreachable_since.items() if since <= began)

    def edge_stats(self) -> tuple[EdgeStats, ...]:
        """Return the statistics of all edges. The caller holds the lock."""
        return tuple(edge.stats() for edges in (self.in_peers.edges, self.out_peers.edges) for edge in edges.values())
