"""The inbound side of gossip: admitting in-peers, and validating and acknowledging their messages. No I/O.

`InPeers` owns one `InEdge` per rank and one `ReceiverSession` per stream. They run on the transport thread, except when
the learner thread polls a mailbox. State that the learner thread reads is guarded by `PeerState.lock`.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from functools import partial
from typing import Literal

from torch import Tensor

from gala.errors import GossipError, MessageError
from gala_worker.gossip.buffers import Inbox, ReceivedMessage
from gala_worker.gossip.mailbox import Mailbox
from gala_worker.gossip.pacing import Transit
from gala_worker.gossip.peer_state import PeerState
from gala_worker.transport import codec, framing
from gala_worker.transport.base import Link
from gala_worker.transport.codec import Reassembler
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
from gala_worker.transport.sessions import Acceptor, InboundSession, RemoteRank
from gala_worker.transport.shared_memory import SegmentMapper
from gala_worker.transport.stats import EdgeCounters, EdgeStats


class InEdge(RemoteRank):
    """The state of the edge from one current or former in-peer."""

    session: ReceiverSession | None

    def __init__(self, rank: int, inbox: Inbox) -> None:
        super().__init__(rank)
        self.inbox = inbox
        self.counters = EdgeCounters()
        self.valid_at = 0.0
        """The time of its last valid message, or of its hello."""
        self.gone_at: float | None = None
        """The time at which it was lost or stopped; None if it is connected or only switched to another out-peer."""
        self.accepted = 0
        """Push-sum: the last version from its current process that the local learner took."""
        self.mixed_version = 0
        """Push-sum: the local version when that message was taken, or when the stream opened."""

    def stats(self) -> EdgeStats:
        """Return a snapshot of the counters. The caller holds the lock."""
        return self.counters.stats(self.rank, "in", "live" if self.session else "gone", self.inbox.replaced)


class ReceiverSession(InboundSession[Frame]):
    """The receiving end of one gossip stream; a `Session`."""

    _hello_type = Hello

    def __init__(self, owner: InPeers, link: Link, now: float) -> None:
        super().__init__(link, now)
        self.edge: InEdge | None = None
        """None until a hello is accepted."""
        self.is_confirmed = False
        """Whether the sender has used the stream, which shows that it has read the welcome."""
        self.transit = Transit(now)
        self._owner = owner
        self._peer_state = owner.peer_state
        self._heartbeat = owner.peer_state.membership.heartbeat
        self._reassembler = Reassembler[Header](owner.peer_state.membership.message_bytes)
        self._mapper: SegmentMapper | None = None
        self._mailbox: Mailbox | None = None
        """The sender's mailbox, if handles and acknowledgements go through it."""
        self._polled_version = owner.peer_state.version
        """The local version at the last poll. The next posted message counts as having arrived then."""
        self._receive_lock = threading.Lock()
        """Serialises message handling between the transport thread and the learner's `poll_mailbox`."""
        self._arriving_since = 0.0
        self._done = 0
        self._acknowledged = 0
        self._taken = 0
        self._refused: Ack | None = None

    def _next_frame(self, now: float) -> Frame | None:
        """Return the next acknowledgement, heartbeat or leave message, if one is due."""
        if self.finished:
            return None
        unacknowledged = self._done > self._acknowledged
        if self._leaving is not None and not (unacknowledged and self._peer_state.push_sum):
            self.finished = True
            return Leave(self._leaving, self._peer_state.progress()) if self.edge else None
        if self.edge is None:
            return None
        if self._refused is not None:
            refused, self._refused = self._refused, None
            self._acknowledged, self.transit.awaited_since = refused.version, now
            return refused
        if self._done > self._acknowledged:
            self._acknowledged, self.transit.awaited_since = self._done, now
            return Ack(self._done)
        if now - self._last_sent_at >= self._heartbeat:
            version = self._taken if self._peer_state.push_sum else self._acknowledged
            return Heartbeat(version, self._peer_state.progress())
        return None

    def poll_mailbox(self, now: float) -> None:
        """Deliver a newly posted message, if any. Call on the learner thread without holding `PeerState.lock`."""
        mailbox = self._mailbox
        if mailbox is None:
            return
        try:
            with self._receive_lock:
                self._poll(mailbox, now)
        except MessageError as error:
            self.reject(str(error))
        self._polled_version = self._peer_state.version

    def publish_waiting(self) -> None:
        """Tell the sender whether a thread is waiting for messages. The caller holds `PeerState.lock`."""
        if self._mailbox is not None:
            self._mailbox.message_is_awaited = self._peer_state.num_waiters > 0

    def receive(self, frame: Frame, now: float) -> None:
        """Handle a frame: first a hello, then chunks, handles, heartbeats and a leave message."""
        with self._receive_lock:
            self._receive(frame, now)

    def _receive(self, frame: Frame, now: float) -> None:
        self.last_received_at = now
        if self.finished or self.rejected:
            return
        edge = self.edge
        if edge is None:
            self._handshake(frame, now)
            return
        self.is_confirmed = True
        match frame:
            case Chunk():
                self._on_chunk(edge, frame, now)
            case SharedHandle():
                self._on_handle(edge, frame, now, self._peer_state.version, now)
            case Heartbeat():
                if self._mailbox is not None:
                    self._poll(self._mailbox, now)
                if self._reassembler.in_progress or frame.version > self._reassembler.number:
                    raise MessageError(f"message {frame.version} or a part of it was lost in transit")
                self._peer_state.merge_progress(frame.progress)
            case Leave():
                self.finished = True
                self._peer_state.merge_leave(frame)
                self._owner.mark_gone(edge, frame.why.name.lower())
            case _:
                raise MessageError(f"unexpected {type(frame).__name__} frame from a sender")

    def _answer_hello(self, hello: Hello, now: float) -> Welcome | Refusal:
        verdict = self._owner.admit(self, hello, now)
        if isinstance(verdict, Refusal):
            return verdict
        self.edge = verdict
        found = self._peer_state.buffers.attach(hello)
        if found is not None:
            mailbox, self._mapper = found
            with self._peer_state.lock:  # a thread may be waiting already, or start to while the stream opens
                self._mailbox = mailbox if self._peer_state.uses_mailboxes else None
                self.publish_waiting()
        return self._owner.make_welcome(verdict, sees_memory=found is not None)

    def _on_chunk(self, edge: InEdge, chunk: Chunk, now: float) -> None:
        def allocate(header: Header) -> Tensor:
            self._expect(chunk.number)
            self._check(edge, chunk.number, header)
            self._arriving_since = now
            return edge.inbox.buffers.take()

        complete = self._reassembler.add(chunk, allocate)
        edge.counters.bytes += len(chunk.payload)
        self.transit.add(chunk, self._peer_state.membership.message_bytes, now)
        self._peer_state.delay.add(self.transit.seconds, now)
        if complete is not None:
            self._deliver(edge, chunk.number, *complete, now, self._peer_state.version, shared=False)

    def _poll(self, mailbox: Mailbox, now: float) -> None:
        if self.edge is None or self.finished or self.rejected or mailbox.posted <= self._reassembler.number:
            return
        frame = framing.decode(mailbox.read())
        if not isinstance(frame, SharedHandle):
            raise MessageError(f"unexpected {type(frame).__name__} frame in the mailbox")
        self._on_handle(self.edge, frame, now, self._polled_version, min(now, mailbox.posted_at))

    def _on_handle(self, edge: InEdge, handle: SharedHandle, now: float, since: int, began_at: float) -> None:
        if self._mapper is None:
            raise MessageError("received a shared-memory handle, but the sender's memory is not mapped")
        self.is_confirmed = True
        self._expect(handle.version)
        self._reassembler.skip(handle.version, handle.header.num_bytes)
        self._check(edge, handle.version, handle.header)
        dtype = codec.DTYPES[self._peer_state.membership.precision]
        try:
            buffer = self._mapper.view(handle.descriptor, handle.serial, handle.header.num_bytes, dtype)
        except GossipError as error:
            raise MessageError(str(error)) from error
        edge.counters.bytes += handle.header.num_bytes
        self._arriving_since = began_at
        self._deliver(edge, handle.version, handle.header, buffer, now, since, shared=True)

    def _expect(self, version: int) -> None:
        if self._reassembler.number > self._done:
            raise MessageError(f"message {version} arrived before message {self._reassembler.number} was acknowledged")

    def _check(self, edge: InEdge, version: int, header: Header) -> None:
        if self._peer_state.push_sum and version <= edge.accepted:
            raise MessageError(f"message {version} is not newer than message {edge.accepted} of an earlier stream")
        if not self._peer_state.accepts_weight(header.weight):
            raise MessageError(f"message {version} has an invalid push-sum weight of {header.weight:g}")

    def _deliver(
        self, edge: InEdge, version: int, header: Header, buffer: Tensor, now: float, since: int, *, shared: bool
    ) -> None:
        """Put a complete message into the inbox, unless it is not finite or the stream has ended."""
        self._peer_state.merge_progress(header.progress)
        self._peer_state.delay.add(header.delay_seconds, now)
        if not codec.is_finite(buffer):
            edge.counters.refused += 1
            self._refused = Ack(
                version, Reason.NOT_FINITE
            )  # before `_done`, or the other thread might send a plain Ack
            self._done = version
            self._peer_state.refuse(Reason.NOT_FINITE, edge.rank, f"message {version} is not finite")
            self.link.wake()
            return
        edge.counters.messages += 1
        received = ReceivedMessage(
            buffer,
            edge.incarnation,
            version,
            header.round,
            header.weight,
            max(0.0, header.age_seconds),
            self._arriving_since,
            since,
            self._message_done,
            shared,
            header.history,
            header.retention,
            self.transit.seconds / (2 * codec.num_chunks(header.num_bytes)),
        )
        with self._peer_state.lock:
            if edge.session is not self:
                return  # the stream has just ended
            edge.inbox.deliver(received)
            edge.valid_at = now
            self._peer_state.lock.notify_all()

    def _message_done(self, version: int) -> None:
        """Acknowledge a message; see `ReceivedMessage.done`. Called on either thread, under `PeerState.lock`."""
        self._done = self._taken = version
        if self._mailbox is not None:
            self._mailbox.done = version
            if not self._mailbox.ack_is_awaited:
                self._acknowledged = version  # only the next heartbeat repeats it on the stream
                return
        self.link.wake()

    def _on_malformed(self, problem: str) -> None:
        if self.edge is not None:
            self.edge.counters.refused += 1
        self._peer_state.refuse(Reason.MALFORMED, None if self.edge is None else self.edge.rank, problem)

    def ended(self, now: float, why: str) -> None:
        """Release any partly received message and notify the owner."""
        self.finished = True
        self._reassembler.discard()
        self._owner.on_session_ended(self, now, why)


class InPeers(Acceptor[ReceiverSession]):
    """All in-edges and inbound streams of a peer."""

    def __init__(self, peer_state: PeerState, on_admitted: Callable[[int, int], None]) -> None:
        """Call `on_admitted` with the rank and the incarnation of each peer that is admitted."""
        super().__init__(partial(ReceiverSession, self), peer_state.refuse, peer_state.event_log, direction="in")
        self.peer_state = peer_state
        self.edges: dict[int, InEdge] = {}
        """By rank, including disconnected ranks that are still in the plan. Modified under the lock."""
        self._on_admitted = on_admitted

    def live(self) -> list[ReceiverSession]:
        """Return the sessions of the connected in-peers. Thread-safe."""
        with self.peer_state.lock:
            return [edge.session for edge in self.edges.values() if edge.session is not None]

    def add_waiters(self, difference: Literal[1, -1]) -> None:
        """Adjust the number of threads waiting for messages, and publish it to the mailboxes. Thread-safe."""
        with self.peer_state.lock:
            self.peer_state.num_waiters += difference
            for session in self.live():
                session.publish_waiting()

    def tick(self, now: float) -> None:
        """Close timed-out streams."""
        self._abort_silent(now, self.peer_state.membership.timeout)

    def follow_plan(self) -> None:
        """Apply a newer plan: drop the removed ranks, and stop waiting for the others, whose rounds may change."""
        state = self.peer_state
        with state.lock:
            for edge in self.edges.values():
                edge.valid_at = -math.inf
        for rank in [rank for rank in self.edges if rank not in state.membership.ranks]:
            edge = self.edges[rank]
            if edge.session is not None:
                edge.session.leave(Leaving.REKNIT)
            with state.lock:
                edge.inbox.clear()
                del self.edges[rank]
                state.lock.notify_all()

    # ---------------------------------------------------------------- for the sessions

    def admit(self, session: ReceiverSession, hello: Hello, now: float) -> InEdge | Refusal:
        """Check a hello, and return the edge that the session now serves or a refusal."""
        state, edge = self.peer_state, self.edges.get(hello.rank)
        if refusal := self._claim_rank(hello, edge, state.membership, now):
            return refusal
        if edge is None:
            edge = InEdge(hello.rank, state.buffers.new_inbox(exact=state.push_sum))
        if edge.gone_at is not None:
            state.event_log.record("peer-back", peer=edge.rank, direction="in")
        with state.lock:
            self.edges[hello.rank] = edge
            if state.push_sum:
                edge.inbox.clear()  # the welcome promises that a message not taken by now will never be taken
                edge.accepted = edge.accepted if hello.incarnation == edge.incarnation else 0
                edge.mixed_version = state.version
            edge.session, edge.incarnation, edge.gone_at = session, hello.incarnation, None
            # Its last offer may have been lost or sent to another rank, so wait for it only after its next message.
            edge.valid_at = -math.inf if state.has_started else now
        self._on_admitted(hello.rank, hello.incarnation)
        return edge

    def make_welcome(self, edge: InEdge, *, sees_memory: bool) -> Welcome:
        """Build the reply to an accepted hello."""
        state = self.peer_state
        incarnation, epoch = state.identity.incarnation, state.plan.epoch
        return Welcome(state.plan.run_uid, state.rank, incarnation, epoch, state.progress(), edge.accepted, sees_memory)

    def on_session_ended(self, session: ReceiverSession, now: float, why: str) -> None:
        """Handle the closing of an inbound stream by either side."""
        self.sessions.discard(session)
        edge = session.edge
        if edge is not None and edge.session is session:
            # A sender that has found a nearer peer during the handshake drops the stream without a leave message.
            self.mark_gone(edge, why if session.is_confirmed or why == "silent" else Leaving.REKNIT.name.lower())

    def mark_gone(self, edge: InEdge, why: str) -> None:
        """Stop waiting for an in-peer that has left or is lost."""
        state, now = self.peer_state, self.peer_state.now()
        with state.lock:
            edge.session, edge.ended_at = None, now
            edge.inbox.clear()
            state.lock.notify_all()
        if edge.gone_at is None and why != Leaving.REKNIT.name.lower() and not state.closing:
            edge.gone_at = now
            state.event_log.record("peer-gone", peer=edge.rank, direction="in", reason=why)
