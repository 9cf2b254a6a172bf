"""The actor's side of the hub protocol: pending uploads, received parameters and reconnection. No I/O.

`ClientConnection` outlives streams and owns one `ClientSession` at a time. They run on the transport thread. State
shared with the learner thread is guarded by `ClientConnection.lock`, which is held only for bookkeeping.
"""

from __future__ import annotations

import logging
import random
import threading
from collections.abc import Iterator
from dataclasses import dataclass

from torch import Tensor

from gala.errors import MessageError
from gala.plan import RunPlan
from gala_worker.baselines.hub.messages import (
    HUB_RANK,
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
from gala_worker.transport.base import Link, Transport
from gala_worker.transport.codec import BufferPool, Reassembler, is_finite
from gala_worker.transport.event_log import EventLog
from gala_worker.transport.messages import Leave, Leaving, Progress, Reason, Refusal
from gala_worker.transport.ring import Backoff
from gala_worker.transport.sessions import OutboundSession, SessionState
from gala_worker.transport.stats import EdgeCounters
from gala_worker.transport.timeouts import StallDetector

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Parameters:
    """The parameters that an actor receives from the hub."""

    vector: Tensor
    """[N] on the CPU, in the wire precision."""
    header: HubHeader
    server_incarnation: int
    """That of the hub process that published them. The version can decrease when it changes."""


class ClientSession(OutboundSession):
    """The actor's end of one stream to the hub; a `Session`."""

    def __init__(self, owner: ClientConnection, link: Link, hello: HubHello) -> None:
        super().__init__(link)
        self.server_incarnation = 0
        """The hub's incarnation, once its welcome has arrived."""
        self._owner = owner
        self._hello = hello
        self._heartbeat = owner.settings.heartbeat
        # Contributions, to the hub.
        self._chunks: Iterator[HubChunk] = iter(())
        self._last_serial = 0
        """That of the contribution in `_chunks`, or of the last that the hub had at its welcome."""
        # Parameters, from the hub.
        self.outstanding = True
        """Whether parameters are expected. The hub sends the first ones without a request."""
        self._request_due = False
        self._reassembler = Reassembler[HubHeader](owner.settings.message_bytes)

    def request_parameters(self) -> None:
        """Request parameters unless a request is outstanding. Call on either thread, under the owner's lock."""
        if self.state is SessionState.OPEN and not self.outstanding:
            self.outstanding = self._request_due = True
            self.link.wake()

    # ---------------------------------------------------------------- sending

    def next_frame(self, now: float) -> HubFrame | None:
        """Return the next frame: first the hello, then requests, contributions, heartbeats and a leave message."""
        if not self._hello_sent:
            self._hello_sent = True
            return self._hello
        if self.state is not SessionState.OPEN:
            return None
        frame: HubFrame | None = None
        if self._request_due:
            self._request_due = False
            frame = Want(self._reassembler.number)
        frame = frame or self._next_chunk()
        if frame is None and self._leaving is not None:
            self.state = SessionState.CLOSED
            frame = Leave(self._leaving)
        if frame is None and now - self._last_sent_at >= self._heartbeat:
            frame = HubHeartbeat()
        if frame is not None:
            self._last_sent_at = now
        return frame

    def _next_chunk(self) -> HubChunk | None:
        if (chunk := next(self._chunks, None)) is not None or self._leaving is not None:
            return chunk
        if (upload := self._owner.next_upload(self._last_serial)) is not None:
            self._last_serial = upload.serial
            self._chunks = upload.send(ChunkKind.CONTRIBUTION, self._owner.contributions)
        return next(self._chunks, None)

    # ---------------------------------------------------------------- receiving

    def receive(self, frame: HubFrame, now: float) -> None:
        """Handle a frame: first a welcome or refusal, then parameters, credits, heartbeats and a leave message."""
        self.last_received_at = now
        match frame:
            case HubWelcome() if self.state is SessionState.CONNECTING:
                if frame.run_uid != self._hello.run_uid:
                    raise MessageError(f"welcome from the hub of another run, {frame.run_uid[:40]!r}")
                self.state = SessionState.OPEN
                self.server_incarnation = frame.incarnation
                self._last_sent_at = now
                self._last_serial = self._owner.on_welcome(self, frame)
            case Refusal():
                self.state = SessionState.CLOSED
                self._owner.on_refusal(frame)
            case HubChunk(kind=ChunkKind.PARAMETERS) if self.state is SessionState.OPEN:
                self._on_chunk(frame)
            case Taken() if self.state is SessionState.OPEN:
                if frame.serial > self._last_serial:
                    raise MessageError(f"the hub reports contribution {frame.serial} as taken, but it was not sent")
                self._owner.on_taken(frame.serial, frame.refused)
            case HubHeartbeat() if self.state is SessionState.OPEN:
                self._owner.on_progress(frame.progress)
            case Leave():
                self.state = SessionState.CLOSED
                self._owner.on_hub_left(frame.why, frame.progress)
            case _ if self.state is SessionState.CLOSED:
                pass  # sent before the hub saw the leave message
            case _:
                raise MessageError(f"unexpected {type(frame).__name__} frame from the hub while {self.state.value}")
        self.link.wake()

    def _on_chunk(self, chunk: HubChunk) -> None:
        owner = self._owner
        complete = self._reassembler.add(chunk, lambda header: owner.buffers.take())
        owner.parameters.bytes += len(chunk.payload)
        if complete is None:
            return
        header, vector = complete
        if is_finite(vector):
            owner.on_parameters(self, vector, header)
        else:
            owner.on_not_finite(header.version)
            self.outstanding = False  # allow the next request to try again

    def reject(self, problem: str) -> None:
        """Abort the stream after an invalid reply. The owner reconnects later."""
        self.state = SessionState.CLOSED
        self._owner.on_refusal(Refusal(Reason.MALFORMED, problem))
        self.link.abort()

    def ended(self, now: float, why: str) -> None:
        """Release the session's buffers and notify the owner."""
        self.state = SessionState.CLOSED
        self._chunks = iter(())
        self._reassembler.discard()
        self._owner.on_session_ended(self, now, why)


class ClientConnection:
    """An actor's connection to the hub, with the state that survives a broken stream."""

    def __init__(self, settings: HubSettings, *, transport: Transport, pinned: bool) -> None:
        self.settings = settings
        self.lock = threading.Condition()
        self.session: ClientSession | None = None
        self.server_incarnation: int | None = None
        """The incarnation in the hub's most recent welcome."""
        self.ready: Parameters | None = None
        self.progress: dict[int, int] = {}
        self.finished = False
        self.contributions, self.parameters = EdgeCounters(), EdgeCounters()
        self.replaced = 0
        """The number of parameter messages superseded before they were taken."""
        self.lost = 0
        """The number of contributions dropped because the hub restarted."""
        self.event_log = EventLog(log)
        self.buffers = BufferPool(settings.message_bytes, settings.precision, pinned=pinned)
        self._transport = transport
        self._uploads: list[HubMessage] = []
        """The contributions that the hub's learner has not taken yet."""
        self._serial = 0
        random_source = random.Random(
            f"{settings.plan.run_uid}/{settings.identity.rank}/{settings.identity.incarnation}"
        )
        self._backoff = Backoff(random_source)
        self._dialled_at = 0.0
        self._gone = False
        self._closing = False
        self._stall_detector = StallDetector()

    @property
    def is_open(self) -> bool:
        """Whether the handshake with the hub is complete."""
        return self.session is not None and self.session.state is SessionState.OPEN

    # ---------------------------------------------------------------- commands, on the transport thread

    def dial(self) -> None:
        """Open a stream, unless one exists, the back-off has not expired, or the run is over."""
        now = self._transport.now()
        if self._closing or self.finished or self.session is not None or not self._backoff.is_due(now):
            return
        self._dialled_at = now
        self._transport.connect(self.settings.address, self._new_session)

    def set_plan(self, plan: RunPlan) -> None:
        """Switch to a newer plan, reconnecting if the hub has moved. Ignores older plans and plans of other runs."""
        if plan.epoch <= self.settings.plan.epoch or plan.run_uid != self.settings.plan.run_uid:
            return
        moved = plan.learner(HUB_RANK).address.gossip != self.settings.address
        self.settings = HubSettings(plan, self.settings.identity, self.settings.contribution_bytes)
        if moved and self.session is not None:
            self.session.leave(Leaving.REKNIT)
        self._backoff.reset()
        self.dial()

    def leave(self, why: Leaving) -> None:
        """Send a leave message and stop reconnecting."""
        self._closing = True
        if self.session is not None:
            self.session.leave(why)

    def tick(self, now: float) -> None:
        """Close a timed-out stream, or reconnect if an attempt is due."""
        was_stalled = self._stall_detector.was_stalled(now, self.settings.timeout)
        session = self.session
        if session is None:
            self.dial()
            return
        if was_stalled:
            session.last_received_at, self._dialled_at = now, now
        if session.is_silent(now, self.settings.timeout, self._dialled_at):
            session.link.abort()

    # ---------------------------------------------------------------- for the session

    def _new_session(self, link: Link) -> ClientSession:
        session = ClientSession(self, link, self.settings.hello())
        with self.lock:
            self.session = session
        return session

    def on_welcome(self, session: ClientSession, welcome: HubWelcome) -> int:
        """Handle a completed handshake. Return the serial of the last contribution that need not be resent."""
        if self._gone:
            self.event_log.record("peer-back", peer=HUB_RANK)
        self._gone = False
        self._backoff.reset()
        with self.lock:
            if self.server_incarnation not in (None, welcome.incarnation):
                self.lost += len(self._uploads)  # the new hub process's state is authoritative
                self._uploads, self.ready = [], None
            self.server_incarnation = welcome.incarnation
            self._uploads = [it for it in self._uploads if it.serial > welcome.received or it.serial in welcome.held]
            self.lock.notify_all()
        return welcome.received

    def on_refusal(self, refusal: Refusal) -> None:
        """Record a refusal by the hub, or an invalid reply from it."""
        text = f"refused by the hub: {refusal.reason.text} ({refusal.detail!r})"
        self.event_log.record_refusal(refusal.reason.name, HUB_RANK, text, self._transport.now())

    def on_taken(self, serial: int, refused: Reason | None) -> None:
        """Free the credit of a contribution that the hub has taken or refused."""
        with self.lock:
            self._uploads = [upload for upload in self._uploads if upload.serial != serial]
            self.lock.notify_all()
        if refused is not None:
            self.contributions.refused += 1
            self.on_refusal(Refusal(refused, f"contribution {serial}"))

    def next_upload(self, after: int) -> HubMessage | None:
        """Return the first pending upload with a serial greater than `after`."""
        with self.lock:
            return next((upload for upload in self._uploads if upload.serial > after), None)

    def on_parameters(self, session: ClientSession, buffer: Tensor, header: HubHeader) -> None:
        """Store a complete parameters message, replacing any untaken one."""
        with self.lock:
            self.replaced += self.ready is not None
            self.ready = Parameters(buffer, header, session.server_incarnation)
            self.progress = dict(header.progress)
            self.parameters.messages += 1
            session.outstanding = False
            self.finished = header.finished
            self.lock.notify_all()
        if header.finished:
            session.leave(Leaving.FINISHED)

    def on_not_finite(self, version: int) -> None:
        """Record the refusal of non-finite parameters."""
        self.contributions.refused += 1
        text = f"refusing parameters version {version} from the hub: {Reason.NOT_FINITE.text}"
        self.event_log.record_refusal(Reason.NOT_FINITE.name, HUB_RANK, text, self._transport.now())

    def on_progress(self, progress: Progress) -> None:
        """Store the step counts from the hub's heartbeat."""
        with self.lock:
            self.progress = dict(progress)

    def on_hub_left(self, why: Leaving, progress: Progress) -> None:
        """Handle the hub's leave message. Unless the run is finished, the hub may come back."""
        with self.lock:
            self.progress = dict(progress)
            self.finished = self.finished or why is Leaving.FINISHED
            self.lock.notify_all()

    def on_session_ended(self, session: ClientSession, now: float, why: str) -> None:
        """Handle the closing of the stream by either side."""
        if self.session is not session:
            return
        with self.lock:
            self.session = None
            self.lock.notify_all()
        if not session.is_leaving:
            self._backoff.record_failure(now)
            # An actor may start before the hub, so a hub that has never been reached is not reported as gone.
            if self.server_incarnation is not None and not self._gone and not self.finished:
                self._gone = True
                self.event_log.record("peer-gone", peer=HUB_RANK, reason=why)
        self.dial()

    # ---------------------------------------------------------------- for the learner thread; the lock is held

    @property
    def has_credit(self) -> bool:
        """Whether another contribution can be queued."""
        return len(self._uploads) < MAX_UNPROCESSED

    def enqueue(self, header: HubHeader, payload: memoryview) -> None:
        """Queue a contribution for sending."""
        self._serial += 1
        self._uploads.append(HubMessage(self._serial, header, payload))
        if self.session is not None:
            self.session.link.wake()
