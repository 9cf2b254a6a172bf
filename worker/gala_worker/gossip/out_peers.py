"""The outbound side of gossip: connecting to out-peers, sending messages, and repairing the topology. No I/O.

`OutPeers` owns one `OutEdge` per rank and one `SenderSession` per stream. Whenever a peer joins, leaves or recovers, it
reconfigures: it picks a live rank for each nominal out-peer (see `transport.ring`), opens streams to those ranks, and
closes the others. This runs on the transport thread; state that the learner thread reads is guarded by
`PeerState.lock`.
"""

from __future__ import annotations

import math
import random
from collections.abc import Iterator
from functools import partial
from typing import Final

from gala.errors import MessageError
from gala_worker.gossip.buffers import Outbox
from gala_worker.gossip.mailbox import Mailbox, SenderMailbox
from gala_worker.gossip.peer_state import PeerState
from gala_worker.gossip.push_sum import PushSumOutbox
from gala_worker.transport import codec, framing, ring
from gala_worker.transport.base import Link, Transport
from gala_worker.transport.messages import (
    Ack,
    Chunk,
    Frame,
    Header,
    Heartbeat,
    Hello,
    Leave,
    Leaving,
    Reason,
    Refusal,
    SharedHandle,
    Welcome,
)
from gala_worker.transport.ring import Backoff
from gala_worker.transport.sessions import OutboundSession, SessionState
from gala_worker.transport.stats import EdgeCounters, EdgeStats

MAX_DIALS: Final = 16
"""The limit on concurrent connection attempts."""


class OutEdge:
    """The state of the edge to one current or candidate out-peer."""

    def __init__(self, rank: int, outbox: Outbox, backoff: Backoff) -> None:
        self.rank = rank
        self.outbox = outbox
        self.counters = EdgeCounters()
        self.backoff = backoff
        self.session: SenderSession | None = None
        self.dialled_at = 0.0
        self.gone = False
        """Whether the rank is unreachable, so that its successor is used instead."""
        self.was_open = False
        self.incarnation = 0
        """The newest process of the rank that has shown itself, in either direction."""
        self.seen_at = -math.inf

    @property
    def is_open(self) -> bool:
        """Whether the handshake is complete and messages can be sent."""
        return self.session is not None and self.session.state is SessionState.OPEN

    def stats(self) -> EdgeStats:
        """Return a snapshot of the counters. The caller holds the lock."""
        state = self.session.state.value if self.session else "closed"
        return self.counters.stats(self.rank, "out", state, self.outbox.replaced)


class SenderSession(OutboundSession):
    """The sending end of one gossip stream, to `rank`; a `Session`."""

    def __init__(
        self,
        owner: OutPeers,
        link: Link,
        hello: Hello,
        outbox: Outbox,
        counters: EdgeCounters,
        mailbox: SenderMailbox | None = None,
    ) -> None:
        """`mailbox` is the one that `hello` advertises."""
        super().__init__(link)
        self.rank = hello.receiver
        self.incarnation: int | None = None
        """The receiver's incarnation; None before its welcome."""
        self._owner = owner
        self._peer_state = owner.peer_state
        self._hello = hello
        self._outbox = outbox
        self._counters = counters
        self._heartbeat = owner.peer_state.membership.heartbeat
        self._chunks: Iterator[Chunk] | None = None
        self._advertised_mailbox = mailbox
        self._zero_copy = False
        self._idle_since = 0.0
        """The arrival of the welcome, or of the last acknowledgement on the stream."""
        self._mailbox: Mailbox | None = None
        """The mailbox, if handles and acknowledgements go through it."""
        self._heartbeat_due = False
        """Whether to send a heartbeat immediately, which makes the receiver poll the mailbox. Guarded by the lock."""

    def on_offer(self, now: float) -> None:
        """Post the outbox's new message or wake the writer. Thread-safe."""
        with self._peer_state.lock:
            posted = self._post(now)
        if not posted:
            self.link.wake()

    def is_idle(self) -> bool:
        """Return whether the last message has been acknowledged. The caller holds the lock."""
        self._poll_ack()
        return not self._outbox.is_busy

    def _post(self, now: float) -> bool:
        """Try to send through the mailbox. Return True if the stream has nothing to send."""
        mailbox = self._mailbox
        if mailbox is None or self.state is not SessionState.OPEN or self._leaving is not None:
            return False
        self._poll_ack()
        if self._outbox.in_flight:
            return True  # the receiver will acknowledge on the stream
        handle = None if mailbox.message_is_awaited else self._begin(now)
        if handle is None:
            return False
        mailbox.post(handle.version, framing.encode(handle), now)
        # Check again: a receiver that started to wait meanwhile may have polled before the handle was posted.
        self._heartbeat_due = mailbox.message_is_awaited
        return not self._heartbeat_due

    def next_frame(self, now: float) -> Frame | None:
        """Return the next frame: first the hello, then chunks, handles, heartbeats and a leave message."""
        if not self._hello_sent:
            self._hello_sent = True
            return self._hello
        if self.state is not SessionState.OPEN:
            return None
        frame: Frame | None = self._next_data_frame(now)
        if frame is None and self._leaving is not None and self._may_close():
            self.state = SessionState.CLOSED
            frame = Leave(self._leaving, self._peer_state.progress())
        if frame is None and (self._heartbeat_due or now - self._last_sent_at >= self._heartbeat):
            with self._peer_state.lock:  # otherwise the heartbeat might name a message that is not posted yet
                self._heartbeat_due = False
                frame = Heartbeat(self._outbox.last_sent, self._peer_state.progress())
        if frame is not None:
            self._last_sent_at = now
        return frame

    def _may_close(self) -> bool:
        # A learner that stays in the run must learn the outcome of its last message; one that exits need not.
        return self._leaving is not Leaving.REKNIT or self._outbox.is_settled

    def _next_data_frame(self, now: float) -> Chunk | SharedHandle | None:
        with self._peer_state.lock:
            chunk = self._next_chunk()
            if chunk is not None or self._leaving is not None:
                return chunk
            self._poll_ack()
            return self._begin(now) or self._next_chunk()

    def _next_chunk(self) -> Chunk | None:
        """Return the next chunk of the current chunked message, if there is one."""
        if self._chunks is None:
            return None
        chunk = next(self._chunks, None)
        if chunk is not None:
            self._counters.bytes += len(chunk.payload)
            return chunk
        self._chunks = None
        self._counters.messages += 1
        self._outbox.sent()
        return None

    def _begin(self, now: float) -> SharedHandle | None:
        """Start the queued message if possible. Return its handle if it is zero-copy; otherwise prepare its chunks."""
        snapshot = self._outbox.begin()
        if snapshot is None:
            return None
        self._peer_state.notify()  # the queue has room again
        payload = codec.as_bytes(snapshot.buffer)
        age = max(0.0, now - snapshot.taken_at)
        progress = self._peer_state.progress()
        header = Header(
            len(payload),
            snapshot.round,
            snapshot.weight,
            age,
            progress,
            snapshot.history,
            snapshot.retention,
            None if self._zero_copy else now - self._idle_since,
            self._peer_state.delay.estimate(now),
        )
        segment = snapshot.segment
        if segment is None or not self._zero_copy:
            self._chunks = codec.split(payload, header, partial(Chunk, snapshot.version))
            return None
        self._outbox.mark_shared()
        self._counters.bytes += len(payload)
        self._counters.messages += 1
        return SharedHandle(snapshot.version, header, segment.descriptor, segment.serial)

    def _poll_ack(self) -> None:
        """Read the acknowledgement from the mailbox, and request it on the stream if another message is queued."""
        mailbox, outbox = self._mailbox, self._outbox
        if mailbox is None or not outbox.in_flight:
            return
        mailbox.ack_is_awaited = outbox.is_waiting  # set before reading `done`, or an acknowledgement could be missed
        if mailbox.done == outbox.last_sent:
            mailbox.ack_is_awaited = False
            outbox.acknowledge(outbox.last_sent)

    def receive(self, frame: Frame, now: float) -> None:
        """Handle a frame: first a welcome or refusal, then acknowledgements, heartbeats and a leave message."""
        self.last_received_at = now
        match frame:
            case Welcome() if self.state is SessionState.CONNECTING:
                if frame.run_uid != self._hello.run_uid or frame.rank != self.rank:
                    raise MessageError(
                        f"welcome from rank {frame.rank} of run {frame.run_uid[:40]!r}; expected rank {self.rank}"
                    )
                self.incarnation = frame.incarnation
                if self._owner.is_outdated(self, now):
                    self.abort()
                    return
                self.state = SessionState.OPEN
                self._zero_copy = frame.sees_memory and self._advertised_mailbox is not None
                self._mailbox = (
                    self._advertised_mailbox if self._zero_copy and self._peer_state.uses_mailboxes else None
                )
                self._last_sent_at = self._idle_since = now
                self._peer_state.merge_progress(frame.progress)
                self._owner.on_welcome(self, frame, now)
            case Refusal():
                self.state = SessionState.CLOSED
                self._owner.on_refusal(self, frame)
            case Ack() if self.state is SessionState.OPEN:
                self._idle_since = now
                self._on_ack(frame.version, frame.refused)
                if frame.refused is not None:
                    self._counters.refused += 1
                    self._owner.on_refusal(self, Refusal(frame.refused))
            case Heartbeat() if self.state is SessionState.OPEN:
                self._peer_state.merge_progress(frame.progress)
                self._on_ack(frame.version)
            case Leave():
                self.state = SessionState.CLOSED
                self._peer_state.merge_leave(frame)
                self._owner.on_receiver_left(self, frame.why)
            case _ if self.state is SessionState.CLOSED:
                pass  # sent before the peer saw the leave message
            case _:
                raise MessageError(f"unexpected {type(frame).__name__} frame from a receiver while {self.state.value}")
        self.link.wake()

    def _on_ack(self, version: int, refused: Reason | None = None) -> None:
        if version > self._outbox.last_sent:
            raise MessageError(f"acknowledgement of message {version}, which was not sent")
        with self._peer_state.lock:
            if refused is None:
                self._outbox.acknowledge(version)
            else:
                self._outbox.refuse(version)
        self._peer_state.notify()

    def reject(self, problem: str) -> None:
        """Abort the stream after an invalid reply. The owner reconnects later."""
        self._peer_state.refuse(Reason.MALFORMED, self.rank, f"invalid reply: {problem}")  # by this rank, not the peer
        self.abort()

    def abort(self) -> None:
        """Close the stream without a leave message."""
        self.state = SessionState.CLOSED
        self.link.abort()

    def ended(self, now: float, why: str) -> None:
        """Reset the outbox and notify the owner."""
        with self._peer_state.lock:
            self.state = SessionState.CLOSED
            self._chunks = None
            self._poll_ack()
            self._outbox.reset(now)
        self._owner.on_session_ended(self, now, why)


class OutPeers:
    """All out-edges of a peer, and the edges to use in each round."""

    def __init__(self, peer_state: PeerState, transport: Transport) -> None:
        self.peer_state = peer_state
        self.edges: dict[int, OutEdge] = {}
        """By rank, including unreachable ranks that are being retried. Modified under the lock."""
        self.routes: tuple[tuple[OutEdge, ...], ...] = ((),)
        """The open edges for each round of the topology's period. Replaced atomically, never mutated."""
        self.ranks: tuple[int, ...] = ()
        """The ranks in `routes`, in ascending order."""
        self.unreachable_since: dict[int, float] = {}
        """The ranks that are being retried, and the time at which that began. Replaced atomically."""
        self._transport = transport
        identity = peer_state.identity
        self._random = random.Random(f"{peer_state.plan.run_uid}/{identity.rank}/{identity.incarnation}")
        self._joined = False

    def join(self) -> None:
        """Start connecting to the out-peers."""
        self._joined = True
        self.reconfigure(self._transport.now())

    def follow_plan(self) -> None:
        """Reconfigure for a newer plan."""
        for edge in self.edges.values():  # a rank may have come back at another address
            edge.backoff.reset()
        self.reconfigure(self._transport.now())

    def leave(self, why: Leaving | None) -> None:
        """Clear the routes and send a leave message on every open edge. With None, send nothing."""
        self.routes, self.ranks = ((),) * self.peer_state.membership.period, ()
        if why is None:
            return
        for edge in self.edges.values():
            if edge.session is not None:
                edge.session.leave(why)

    def tick(self, now: float) -> None:
        """Close timed-out streams and retry connections that are due."""
        timeout = self.peer_state.membership.timeout
        for edge in list(self.edges.values()):
            with self.peer_state.lock:
                edge.outbox.give_up(now - timeout)
            if edge.session is not None and edge.session.is_silent(now, timeout, edge.dialled_at):
                edge.session.link.abort()
        self.reconfigure(now)

    def on_seen(self, rank: int, incarnation: int) -> None:
        """Handle a hello or state request of a rank: stop sending to an older process of it, and retry now."""
        edge, now = self.edges.get(rank), self._transport.now()
        if edge is None:
            return
        if incarnation >= edge.incarnation:
            edge.incarnation, edge.seen_at = incarnation, now
        if edge.session is not None and self.is_outdated(edge.session, now):
            edge.session.abort()
        if edge.gone:  # it has just shown that it is alive
            edge.backoff.reset()

    # ---------------------------------------------------------------- for the sessions

    def is_outdated(self, session: SenderSession, now: float) -> bool:
        """Return whether a newer process than the session's receiver has shown itself within the peer timeout."""
        edge = self.edges[session.rank]
        is_older = session.incarnation is not None and session.incarnation < edge.incarnation
        return is_older and now - edge.seen_at < self.peer_state.membership.timeout

    def on_welcome(self, session: SenderSession, welcome: Welcome, now: float) -> None:
        """Handle a completed handshake: settle the outbox and add the edge to the routes."""
        edge = self.edges[session.rank]
        with self.peer_state.lock:
            edge.outbox.settle(welcome.accepted, welcome.incarnation)
        if edge.was_open and edge.gone:
            self.peer_state.event_log.record("peer-back", peer=edge.rank, direction="out")
        edge.gone, edge.was_open = False, True
        edge.backoff.reset()
        self.reconfigure(now)

    def on_refusal(self, session: SenderSession, refusal: Refusal) -> None:
        """Record that an out-peer refused the stream or one message."""
        text = f"refused by rank {session.rank}: {refusal.reason.text} ({refusal.detail!r})"
        now = self._transport.now()
        self.peer_state.event_log.record_refusal(refusal.reason.name, session.rank, text, now, direction="out")
        if refusal.reason is Reason.STALE_INCARNATION:
            self.peer_state.on_superseded(session.rank)

    def on_receiver_left(self, session: SenderSession, why: Leaving) -> None:
        """Handle an out-peer's leave message: switch to its successor immediately."""
        edge = self.edges[session.rank]
        with self.peer_state.lock:
            edge.outbox.withdraw()
        self._mark_gone(edge, why.name.lower())
        self.reconfigure(self._transport.now())

    def on_session_ended(self, session: SenderSession, now: float, why: str) -> None:
        """Handle the closing of an outbound stream by either side."""
        edge = self.edges.get(session.rank)
        if edge is None or edge.session is not session:
            return
        with self.peer_state.lock:
            edge.session = None
        if session.is_leaving:
            edge.was_open = False  # if it is dialled again in vain, no connection has ended
        else:
            self._mark_gone(edge, why)
            edge.backoff.record_failure(now)
        self.reconfigure(now)

    # ---------------------------------------------------------------- topology repair

    def reconfigure(self, now: float) -> None:
        """Recompute the routes from the ranks known to be live, and open and close streams to match."""
        state, members = self.peer_state, self.peer_state.membership
        if not self._joined or state.closing:
            return
        gone = {rank for rank, edge in self.edges.items() if edge.gone}
        chosen = ring.choose_successors(members.out_peers, members.ranks, state.rank, gone)
        wanted = {peer for peer in chosen if peer is not None}
        wanted |= ring.skipped_ranks(members.out_peers, chosen, members.ranks, state.rank)
        self._close_unwanted(wanted)
        self.unreachable_since = {rank: self.unreachable_since.get(rank, now) for rank in sorted(gone & wanted)}
        successors = dict(zip(members.out_peers, chosen, strict=True))
        routes = tuple(
            tuple(
                self.edges[successor]
                for successor in (successors[peer] for peer in peers)
                if successor is not None and successor in self.edges and self.edges[successor].is_open
            )
            for peers in members.out_peers_by_round
        )
        ranks = tuple(sorted({edge.rank for edges in routes for edge in edges}))
        with state.lock:
            self.routes = routes
            if ranks != self.ranks:
                self.ranks = ranks
                state.event_log.record("ring", outPeers=list(ranks), epoch=state.plan.epoch)
            state.buffers.pool.trim(len(ranks))
            state.lock.notify_all()
        # Dial last, because a connection may fail immediately and re-enter this method. Start with the least recently
        # dialled ranks; otherwise an unreachable rack could occupy all `MAX_DIALS` attempts forever.
        for peer in sorted(
            wanted, key=lambda peer: (self.edges[peer].dialled_at if peer in self.edges else -1.0, peer)
        ):
            self._dial(peer, now)

    def _close_unwanted(self, wanted: set[int]) -> None:
        for edge in list(self.edges.values()):
            if edge.rank not in wanted and edge.session is not None:
                edge.session.leave(Leaving.REKNIT)
            if edge.rank not in self.peer_state.membership.ranks and edge.session is None:
                with self.peer_state.lock:
                    edge.outbox.withdraw()
                    del self.edges[edge.rank]

    def _dial(self, peer: int, now: float) -> None:
        state, edge = self.peer_state, self.edges.get(peer)
        if edge is None:
            outbox = PushSumOutbox(state.account) if state.push_sum else Outbox()
            edge = OutEdge(peer, outbox, ring.Backoff(self._random))
            with state.lock:
                self.edges[peer] = edge
        dials = sum(e.session is not None and not e.is_open for e in self.edges.values())
        if edge.session is not None or not edge.backoff.is_due(now) or dials >= MAX_DIALS:
            return
        edge.dialled_at = now
        self._transport.connect(state.plan.learner(peer).address.gossip, lambda link: self._new_session(edge, link))

    def _new_session(self, edge: OutEdge, link: Link) -> SenderSession:
        buffers = self.peer_state.buffers
        mailbox = buffers.new_mailbox() if buffers.may_share_with(edge.rank) else None
        hello = self.peer_state.membership.make_hello(edge.rank, None if mailbox is None else mailbox.address)
        session = SenderSession(self, link, hello, edge.outbox, edge.counters, mailbox)
        with self.peer_state.lock:
            edge.session = session
        return session

    def _mark_gone(self, edge: OutEdge, why: str) -> None:
        if edge.gone:
            return
        edge.gone = True
        if edge.was_open and not self.peer_state.closing:
            self.peer_state.event_log.record("peer-gone", peer=edge.rank, direction="out", reason=why)
