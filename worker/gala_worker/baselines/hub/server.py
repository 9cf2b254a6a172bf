"""Rank 0's interface to the actors: take their contributions and publish parameters.

server = HubServer(plan, identity, loop=loop, contribution_bytes=size)
server.start()
server.publish(vector, version=updates, progress=progress)
while training:
    contribution = server.take(1.0)              # None: nothing came within a second
    ...one update...
    server.publish(vector, version=updates, progress=progress)
server.publish(vector, version=updates, progress=progress, finished=True)
server.close()

`HubServer` owns one `ActorRecord` per rank and one `ServerSession` per stream. They run on the transport thread.
State shared with the learner thread is guarded by `HubServer.lock`, which is held only for bookkeeping.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, Final

from torch import Tensor

from gala.errors import MessageError
from gala.plan import RunPlan
from gala_worker.baselines.hub.contributions import Contribution, ContributionQueue
from gala_worker.baselines.hub.framing import WIRE
from gala_worker.baselines.hub.messages import (
    MAX_UNPROCESSED,
    ChunkKind,
    HubChunk,
    HubFrame,
    HubHeader,
    HubHeartbeat,
    HubHello,
    HubMessage,
    HubWelcome,
    Taken,
    Want,
)
from gala_worker.baselines.hub.settings import HubSettings
from gala_worker.system.network.loop_thread import LoopThread
from gala_worker.transport.base import Link
from gala_worker.transport.codec import BufferPool, Reassembler, as_bytes
from gala_worker.transport.event_log import EventLog
from gala_worker.transport.grpc.tls import MutualTls
from gala_worker.transport.grpc.transport import GrpcTransport
from gala_worker.transport.membership import Identity
from gala_worker.transport.messages import Leave, Leaving, Progress, Reason, Refusal, StateRequest
from gala_worker.transport.sessions import Acceptor, InboundSession, RemoteRank
from gala_worker.transport.stats import EdgeCounters, EdgeStats, GossipStats
from gala_worker.transport.timeouts import StallDetector

log = logging.getLogger(__name__)

CLOSE_SECONDS: Final = 1.0
"""The timeout for a graceful close."""
FINISH_SECONDS: Final = 10.0
"""The timeout for delivering the final parameters to all actors."""


class ActorRecord(RemoteRank):
    """The hub's record of one current or former actor."""

    session: ServerSession | None

    def __init__(self, rank: int) -> None:
        super().__init__(rank)
        self.contributions, self.parameters = EdgeCounters(), EdgeCounters()
        self.received = 0
        """The serial of the last complete contribution from this incarnation."""
        self.gone = False
        """Whether it disconnected without a leave message."""

    def stats(self) -> tuple[EdgeStats, EdgeStats]:
        """Return the statistics as two directed edges: in for contributions, out for parameters."""
        inward, outward = ("live", "open") if self.session else ("gone", "closed")
        return self.contributions.stats(self.rank, "in", inward), self.parameters.stats(self.rank, "out", outward)


class ServerSession(InboundSession[HubFrame]):
    """The hub's end of one stream from an actor; a `Session`."""

    _hello_type = HubHello

    def __init__(self, owner: HubServer, link: Link, now: float) -> None:
        super().__init__(link, now)
        self.actor: ActorRecord | None = None
        """None until a hello is accepted."""
        self.has_left = False
        """Whether the actor has sent a leave message."""
        self._owner = owner
        # Contributions, from the actor.
        self._reassembler = Reassembler[HubHeader](owner.settings.contribution_bytes)
        self._taken: deque[Taken] = deque()
        # Parameters, to the actor.
        self.wants_parameters = True
        self._chunks: Iterator[HubChunk] = iter(())
        self._last_serial = 0

    def return_credit(self, serial: int, refused: Reason | None = None) -> None:
        """Tell the actor that a contribution was taken or refused, so that it may send another. Thread-safe."""
        self._taken.append(Taken(serial, refused))
        self.link.wake()

    # ---------------------------------------------------------------- sending

    def _next_frame(self, now: float) -> HubFrame | None:
        """Return the next credit, parameter chunk, leave message or heartbeat, if one is due."""
        if self.finished or self.actor is None:
            self.finished = self.finished or self._leaving is not None
            return None
        if self._taken:
            return self._taken.popleft()
        chunk = self._next_chunk(self.actor)
        if chunk is not None:
            return chunk
        if self._leaving is not None:
            self.finished = True
            return Leave(self._leaving, self._owner.progress())
        if now - self._last_sent_at >= self._owner.settings.heartbeat:
            return HubHeartbeat(self._owner.progress())
        return None

    def _next_chunk(self, actor: ActorRecord) -> HubChunk | None:
        """Continue the present parameters, or else begin newer ones if they are requested or final."""
        if (chunk := next(self._chunks, None)) is not None:
            return chunk
        newest = self._owner.newest
        if newest and newest.serial > self._last_serial and (self.wants_parameters or newest.header.finished):
            self.wants_parameters, self._last_serial = False, newest.serial
            self._chunks = newest.send(ChunkKind.PARAMETERS, actor.parameters)
        return next(self._chunks, None)

    # ---------------------------------------------------------------- receiving

    def receive(self, frame: HubFrame, now: float) -> None:
        """Handle a frame: first a hello, then contributions, requests, heartbeats and a leave message."""
        self.last_received_at = now
        if self.finished or self.rejected:
            return
        actor = self.actor
        if actor is None:
            self._handshake(frame, now)
            return
        match frame:
            case HubChunk(kind=ChunkKind.CONTRIBUTION):
                self._on_chunk(actor, frame)
            case Want():
                if frame.serial > self._last_serial:
                    raise MessageError(f"request for parameters after serial {frame.serial}, which was not sent")
                self.wants_parameters = True
                self.link.wake()
            case HubHeartbeat():
                pass
            case Leave():
                self.finished = self.has_left = True
                self._owner.on_actor_left(actor, frame.why)
                self.link.wake()
            case _:
                raise MessageError(f"unexpected {type(frame).__name__} frame from an actor")

    def _answer_hello(self, hello: HubHello, now: float) -> HubWelcome | Refusal:
        verdict = self._owner.admit(self, hello, now)
        if isinstance(verdict, HubWelcome):
            self._reassembler = Reassembler[HubHeader](self._owner.settings.contribution_bytes, verdict.received)
        return verdict

    def _on_chunk(self, actor: ActorRecord, chunk: HubChunk) -> None:
        if not self._reassembler.in_progress and self._owner.num_held(actor) >= MAX_UNPROCESSED:
            raise MessageError(f"contribution {chunk.number} was sent without credit")
        complete = self._reassembler.add(chunk, lambda header: self._owner.buffers.take())
        actor.contributions.bytes += len(chunk.payload)
        if complete is None:
            return
        header, payload = complete[0], as_bytes(complete[1])
        refusal = self._owner.inspect(payload)
        if refusal is not None:
            actor.contributions.refused += 1
            actor.received = chunk.number
            why = f": {refusal.detail}" if refusal.detail else ""
            self._owner.record_refusal(refusal.reason, actor.rank, f"contribution {chunk.number}{why}")
            self.return_credit(chunk.number, refusal.reason)
            return
        self._owner.on_contribution(
            actor,
            Contribution(
                rank=actor.rank,
                incarnation=actor.incarnation,
                serial=chunk.number,
                version=header.version,
                steps=header.steps,
                payload=payload,
                received_at=time.monotonic(),
            ),
        )

    def _on_malformed(self, problem: str) -> None:
        if self.actor is not None:
            self.actor.contributions.refused += 1
        self._chunks = iter(())
        self._owner.record_refusal(Reason.MALFORMED, None if self.actor is None else self.actor.rank, problem)

    def ended(self, now: float, why: str) -> None:
        """Release the session's buffers and notify the owner."""
        self.finished = True
        self._chunks = iter(())
        self._reassembler.discard()
        self._owner.on_session_ended(self, now, why)


class HubServer(Acceptor[ServerSession]):
    """The hub, and the `Endpoint` of its transport. Only the learner thread may call `take` and `publish`."""

    def __init__(
        self,
        plan: RunPlan,
        identity: Identity,
        *,
        loop: LoopThread,
        contribution_bytes: int,
        inspect: Callable[[memoryview], Refusal | None] = lambda payload: None,
        transport: GrpcTransport | None = None,
        tls: MutualTls | None = None,
        pinned: bool = False,
    ) -> None:
        """Set up the server without listening.

        Args:
            identity: the rank, the incarnation, and the schema of the parameters [N].
            contribution_bytes: the size of every contribution. Actors with another size are refused.
            inspect: validates a complete contribution before `take` can return it. It runs on the loop thread, so it
                must be fast. A refused contribution is counted, reported to its actor and dropped.
            transport: replaces the default gRPC transport on `loop`.
            tls: None for unencrypted connections.
            pinned: use page-locked buffers, for a vector on a GPU.
        """
        self._transport = transport or GrpcTransport(loop, wire=WIRE, tls=tls)
        super().__init__(partial(ServerSession, self), self.record_refusal, EventLog(log))
        settings = self.settings = HubSettings(plan, identity, contribution_bytes)
        self.lock = threading.Condition()
        self.queue = ContributionQueue()
        self.newest: HubMessage | None = None
        """The parameters that were published last. Replaced atomically."""
        self.inspect = inspect
        self.actors: dict[int, ActorRecord] = {}
        self.buffers = BufferPool(settings.contribution_bytes)
        self._departed: set[int] = set()
        self._stall_detector = StallDetector()
        self._snapshots = BufferPool(settings.message_bytes, settings.precision, pinned=pinned)
        self._finished = False
        self._started = False

    def start(self) -> None:
        """Start listening. Connected actors receive parameters as soon as some are published.

        Raises: GossipError if the address cannot be bound.
        """
        self._transport.serve(self.settings.address, self, self.settings.heartbeat / 2)
        self._started = True

    def set_plan(self, plan: RunPlan) -> None:
        """Switch to a newer plan: disconnect the removed actors and admit the added ones. Thread-safe."""
        self._transport.call_soon(lambda: self._follow_plan(plan))

    def close(self) -> None:
        """Send leave messages and close all streams. Idempotent.

        After `publish(finished=True)`, first wait up to `FINISH_SECONDS` for every actor to receive the final
        parameters and leave, because an actor that connects later cannot learn that the run is over.
        """
        if not self._started:
            return
        self._started = False
        if self._finished:
            with self.lock:
                self.lock.wait_for(lambda: not self.remaining_actors(), FINISH_SECONDS)
        why = Leaving.FINISHED if self._finished else Leaving.STOPPED
        self._transport.call_soon(lambda: self.leave(why))
        self._transport.close(CLOSE_SECONDS)

    def take(self, timeout: float) -> Contribution | None:
        """Return the next contribution, or None after `timeout` seconds, and give its actor the credit back.

        The order is FIFO per actor and round-robin between actors, so a fast actor cannot starve the others.
        """
        with self.lock:
            self.lock.wait_for(lambda: len(self.queue), timeout)
            contribution = self.queue.take()
            if contribution is not None:
                actor = self.actors.get(contribution.rank)
                if actor is not None and actor.session is not None and actor.incarnation == contribution.incarnation:
                    actor.session.return_credit(contribution.serial)
            return contribution

    def publish(
        self,
        vector: Tensor,
        *,
        version: int,
        progress: Mapping[int, int],
        finished: bool = False,
        frozen: tuple[float, ...] = (),
    ) -> None:
        """Publish the parameters to the actors that request them, with one copy and without blocking.

        Args:
            vector: [N] float32; may be modified once this returns.
            version: the update count. It may decrease only across restarts.
            progress: the steps trained on, by rank.
            finished: whether these are the final parameters, which are sent to all actors without a request.
            frozen: see `HubHeader`.
        """
        payload = as_bytes(self._snapshots.take().copy_(vector.detach()))
        header = HubHeader(len(payload), version, 0, dict(progress), finished, frozen)
        self.newest = HubMessage(1 + (self.newest.serial if self.newest else 0), header, payload)
        self._finished = finished
        with self.lock:
            sessions = [actor.session for actor in self.actors.values() if actor.session is not None]
        for session in sessions:
            if finished or session.wants_parameters:
                session.link.wake()

    def remaining_actors(self) -> set[int]:
        """Return the plan's actors that have not sent a leave message. The caller holds the lock."""
        return set(self.settings.actors) - self._departed

    def stats(self) -> GossipStats:
        """Return a consistent snapshot of the statistics."""
        with self.lock:
            present = [self.actors[rank] for rank in sorted(self.actors) if rank in self.settings.actors]
            live = tuple(actor.rank for actor in present if actor.session is not None)
            edges = tuple(edge for actor in present for edge in actor.stats())
            return GossipStats(in_peers=live, out_peers=live, edges=edges, refusals=self.event_log.counts)

    def events(self) -> list[dict[str, Any]]:
        """Return the events since the last call, oldest first: peer-gone, peer-back and refused."""
        return self.event_log.drain()

    # ---------------------------------------------------------------- on the transport thread

    def _follow_plan(self, plan: RunPlan) -> None:
        """Disconnect the actors that a plan has removed, unless it is older or of another run."""
        if plan.epoch <= self.settings.plan.epoch or plan.run_uid != self.settings.plan.run_uid:
            return
        self.settings = HubSettings(plan, self.settings.identity, self.settings.contribution_bytes)
        # Keep their records, so that an actor that is added again continues without sending anything twice.
        for rank, actor in self.actors.items():
            if rank not in self.settings.actors and actor.session is not None:
                actor.session.leave(Leaving.REKNIT)
        with self.lock:
            self.lock.notify_all()

    def tick(self, now: float) -> None:
        """Close timed-out streams."""
        if self._stall_detector.was_stalled(now, self.settings.timeout):
            for session in self.sessions:
                session.last_received_at = now
        self._abort_silent(now, self.settings.timeout)

    def state_requested(self, request: StateRequest, answer: Callable[[bytes | Reason], None]) -> None:
        """Refuse the request. The hub serves no state, because actors need only the parameters."""
        answer(Reason.NOTHING_YET)

    # ---------------------------------------------------------------- for the sessions

    def admit(self, session: ServerSession, hello: HubHello, now: float) -> HubWelcome | Refusal:
        """Check a hello, register the actor if it is valid, and return the reply."""
        actor = self.actors.get(hello.rank)
        if refusal := self._claim_rank(hello, actor, self.settings, now):
            return refusal
        if actor is None:
            actor = ActorRecord(hello.rank)
        if actor.gone:
            self.event_log.record("peer-back", peer=actor.rank)
        plan = self.settings.plan
        with self.lock:
            self.actors[hello.rank] = session.actor = actor
            if hello.incarnation != actor.incarnation:
                actor.incarnation, actor.received = hello.incarnation, 0
            actor.session, actor.gone = session, False
            self._departed.discard(actor.rank)
            held = self.queue.held(actor.rank, actor.incarnation)
            self.lock.notify_all()
        return HubWelcome(plan.run_uid, self.settings.identity.incarnation, plan.epoch, actor.received, held)

    def num_held(self, actor: ActorRecord) -> int:
        """Return the number of queued contributions from the actor's current process."""
        with self.lock:
            return len(self.queue.held(actor.rank, actor.incarnation))

    def on_contribution(self, actor: ActorRecord, contribution: Contribution) -> None:
        """Queue a complete contribution and wake the learner."""
        with self.lock:
            actor.received = contribution.serial
            actor.contributions.messages += 1
            self.queue.put(contribution)
            self.lock.notify_all()

    def progress(self) -> Progress:
        """Return the step counts of the newest parameters."""
        return {} if self.newest is None else self.newest.header.progress

    def on_actor_left(self, actor: ActorRecord, why: Leaving) -> None:
        """Handle an actor's leave message."""
        self.event_log.record("peer-gone", peer=actor.rank, reason=why.name.lower())
        with self.lock:
            self._departed.add(actor.rank)
            self.lock.notify_all()

    def on_session_ended(self, session: ServerSession, now: float, why: str) -> None:
        """Handle the closing of a stream by either side."""
        self.sessions.discard(session)
        actor = session.actor
        if actor is None or actor.session is not session:
            return
        if not session.has_left:
            actor.gone = True
            self.event_log.record("peer-gone", peer=actor.rank, reason=why)
        with self.lock:
            actor.session, actor.ended_at = None, now
            self.lock.notify_all()

    def record_refusal(self, reason: Reason, rank: int | None, text: str) -> None:
        """Count a refusal and log it, rate-limited. `rank` is None for an unidentified client."""
        sender = "an unidentified client" if rank is None else f"rank {rank}"
        line = f"refusing {sender}: {reason.text} ({text})"
        self.event_log.record_refusal(reason.name, rank, line, self._transport.now())
