"""An actor's interface to the hub: push contributions and fetch the newest parameters.

client = HubClient(plan, identity, loop=loop, contribution_bytes=size)
client.start()
while training:
    parameters = client.latest()            # None: nothing new
    ...act with the newest parameters...
    client.request()                        # optional, some time before the next `latest`
    client.push([payload], version=parameters.header.version, steps=160, timeout=1.0, give_up=stopping)
client.close()

`HubClient` outlives streams and owns one `ClientSession` at a time. They run on the transport thread. State shared
with the learner thread is guarded by `HubClient.lock`, which is held only for bookkeeping.
"""

from __future__ import annotations

import logging
import random
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
from torch import Tensor

from gala.errors import MessageError
from gala.plan import RunPlan
from gala_worker.baselines.hub.framing import WIRE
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
from gala_worker.system.network.loop_thread import LoopThread
from gala_worker.transport.base import Link
from gala_worker.transport.codec import BufferPool, Reassembler, is_finite
from gala_worker.transport.event_log import EventLog
from gala_worker.transport.grpc.tls import MutualTls
from gala_worker.transport.grpc.transport import GrpcTransport
from gala_worker.transport.membership import Identity
from gala_worker.transport.messages import Leave, Leaving, Progress, Reason, Refusal
from gala_worker.transport.ring import Backoff
from gala_worker.transport.sessions import OutboundSession, SessionState
from gala_worker.transport.stats import EdgeCounters, GossipStats
from gala_worker.transport.timeouts import StallDetector

log = logging.getLogger(__name__)

CLOSE_SECONDS: Final = 1.0
"""The timeout for a graceful close."""
BytesLike = bytes | bytearray | memoryview

_GIVE_UP_SECONDS: Final = 0.1
"""The interval at which a blocked call polls `give_up`."""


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

    def __init__(self, owner: HubClient, link: Link, hello: HubHello) -> None:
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
                self._owner.progress = frame.progress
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


class HubClient:
    """One actor's client. Only the learner thread may call `push` and `latest`."""

    def __init__(
        self,
        plan: RunPlan,
        identity: Identity,
        *,
        loop: LoopThread,
        contribution_bytes: int,
        transport: GrpcTransport | None = None,
        tls: MutualTls | None = None,
        pinned: bool = False,
    ) -> None:
        """Set up the client without connecting.

        Args:
            identity: the rank, the incarnation, and the schema of the parameters [N].
            contribution_bytes: the size of every contribution.
            transport: replaces the default gRPC transport on `loop`.
            tls: None for unencrypted connections.
            pinned: use page-locked buffers, for parameters that go to a GPU.
        """
        self._transport = transport or GrpcTransport(loop, wire=WIRE, tls=tls)
        settings = self.settings = HubSettings(plan, identity, contribution_bytes)
        self.lock = threading.Condition()
        self.session: ClientSession | None = None
        self.server_incarnation: int | None = None
        """The incarnation in the hub's most recent welcome."""
        self.ready: Parameters | None = None
        self.progress: Progress = {}
        """The steps that the hub has trained on, by rank, as last reported. Replaced atomically."""
        self.finished = False
        """Whether the hub has reported that the run is complete. The final parameters may have been lost in transit."""
        self.contributions, self.parameters = EdgeCounters(), EdgeCounters()
        self.replaced = 0
        """The number of parameter messages superseded before they were taken."""
        self.lost = 0
        """The number of contributions dropped because the hub restarted."""
        self.event_log = EventLog(log)
        self.buffers = BufferPool(settings.message_bytes, settings.precision, pinned=pinned)
        self._uploads: list[HubMessage] = []
        """The contributions that the hub's learner has not taken yet."""
        self._serial = 0
        self._backoff = Backoff(random.Random(f"{plan.run_uid}/{identity.rank}/{identity.incarnation}"))
        self._dialled_at = 0.0
        self._gone = False
        self._closing = False
        self._stall_detector = StallDetector()
        self._upload_buffers = BufferPool(contribution_bytes)
        self._taken_from: int | None = None
        """The hub incarnation that published the parameters taken last."""
        self._seconds = self._waited_seconds = 0.0
        self._started = False
        self.is_waiting = False
        """Whether the learner is blocked in `push` or `latest`. Any thread may read it."""

    def start(self) -> None:
        """Connect in the background, and reconnect whenever the stream breaks."""
        self._transport.watch(self.tick, self.settings.heartbeat / 2)
        self._transport.call_soon(self.dial)
        self._started = True

    def set_plan(self, plan: RunPlan) -> None:
        """Switch to a newer plan, in which the hub may have another address. Thread-safe."""
        self._transport.call_soon(lambda: self._follow_plan(plan))

    def close(self) -> None:
        """Send a leave message and close the connection. Idempotent."""
        if not self._started:
            return
        self._started = False
        why = Leaving.FINISHED if self.finished else Leaving.STOPPED
        self._transport.call_soon(lambda: self.leave(why))
        self._transport.close(CLOSE_SECONDS)

    # ---------------------------------------------------------------- every update

    def push(
        self,
        payload: Sequence[BytesLike],
        *,
        version: int,
        steps: int,
        timeout: float,
        give_up: Callable[[], bool] = lambda: False,
    ) -> bool:
        """Copy a contribution and send it in the background.

        Blocks until there is credit: an actor may have at most `MAX_UNPROCESSED` contributions in transit or queued at
        the hub, even while the hub is unreachable. Also requests newer parameters if none are ready. Contributions
        reach the hub's learner exactly once and in order; pending ones are lost if the hub's process dies.

        Args:
            payload: contiguous pieces that total `contribution_bytes`; may be modified once this returns.
            version: the version of the parameters that produced it.
            steps: the number of steps in it.
            timeout: seconds to wait for credit.
            give_up: polled while waiting.

        Returns: False if no credit arrived in time; the caller may retry. True if the contribution was queued, or was
        dropped because its parameters came from a hub process that has been replaced (`stats` counts it as replaced).

        Raises: ValueError if the payload has the wrong size.
        """
        began = time.perf_counter()
        try:
            with self.lock:
                if self.ready is None:
                    self.request()
                if not self._wait(lambda: len(self._uploads) < MAX_UNPROCESSED or self._is_outdated, timeout, give_up):
                    return False
            copy = self._upload_buffers.take().numpy()
            np.concatenate([np.frombuffer(piece, np.uint8) for piece in payload], out=copy)
            with self.lock:
                if self._is_outdated:
                    self.lost += 1
                else:
                    self._serial += 1
                    self._uploads.append(HubMessage(self._serial, HubHeader(len(copy), version, steps), copy.data))
                    if self.session is not None:
                        self.session.link.wake()
            return True
        finally:
            self._seconds += time.perf_counter() - began

    def request(self) -> None:
        """Request the newest parameters without blocking, unless a request is outstanding.

        They arrive in the background. Call this shortly before `latest` to get the freshest parameters.
        """
        with self.lock:
            if self.session is not None:
                self.session.request_parameters()

    def latest(self, timeout: float = 0.0, give_up: Callable[[], bool] = lambda: False) -> Parameters | None:
        """Return the newest parameters that have not been returned yet. If there are none, request some.

        Args:
            timeout: seconds to wait for parameters before returning None.
            give_up: polled while waiting.
        """
        began = time.perf_counter()
        with self.lock:
            if self.ready is None:
                self.request()
                if timeout > 0:
                    self._wait(lambda: self.ready is not None or self.finished, timeout, give_up)
            parameters, self.ready = self.ready, None
        if parameters is not None:
            self._taken_from = parameters.server_incarnation
        self._seconds += time.perf_counter() - began
        return parameters

    # ---------------------------------------------------------------- progress and statistics

    @property
    def connected(self) -> bool:
        """Whether the stream to the hub is open."""
        return (session := self.session) is not None and session.state is SessionState.OPEN

    def stats(self) -> GossipStats:
        """Return a consistent snapshot of the statistics. `seconds` is the time spent in `push` and `latest`."""
        with self.lock:
            state = self.session.state if self.session is not None else SessionState.CLOSED
            inward, hub = ("live", (HUB_RANK,)) if state is SessionState.OPEN else ("gone", ())
            return GossipStats(
                seconds=self._seconds,
                waited_seconds=self._waited_seconds,
                in_peers=hub,
                out_peers=hub,
                edges=(
                    self.contributions.stats(HUB_RANK, "out", state.value, self.lost),
                    self.parameters.stats(HUB_RANK, "in", inward, self.replaced),
                ),
                refusals=self.event_log.counts,
            )

    def events(self) -> list[dict[str, Any]]:
        """Return the events since the last call, oldest first: peer-gone, peer-back and refused."""
        return self.event_log.drain()

    # ---------------------------------------------------------------- the lock is held

    @property
    def _is_outdated(self) -> bool:
        """Whether the parameters taken last came from a hub process that has been replaced."""
        return self._taken_from is not None and self._taken_from != self.server_incarnation

    def _wait(self, predicate: Callable[[], bool], timeout: float, give_up: Callable[[], bool]) -> bool:
        if predicate():
            return True
        began = time.perf_counter()
        self.is_waiting = True
        deadline = time.monotonic() + timeout
        try:
            while (remaining := deadline - time.monotonic()) > 0 and not give_up():
                if self.lock.wait_for(predicate, min(remaining, _GIVE_UP_SECONDS)):
                    return True
            return False
        finally:
            self.is_waiting = False
            self._waited_seconds += time.perf_counter() - began

    # ---------------------------------------------------------------- on the transport thread

    def dial(self) -> None:
        """Open a stream, unless one exists, the back-off has not expired, or the run is over."""
        now = self._transport.now()
        if self._closing or self.finished or self.session is not None or not self._backoff.is_due(now):
            return
        self._dialled_at = now
        self._transport.connect(self.settings.address, self._new_session)

    def _follow_plan(self, plan: RunPlan) -> None:
        """Reconnect if a plan has moved the hub, unless it is older or of another run."""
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
