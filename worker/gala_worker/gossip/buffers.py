"""Message buffers, and the latest-wins outboxes and inboxes between the learner thread and the transport thread.

Nothing here locks. The owner holds its lock around every outbox, inbox and pool call, but never while copying
parameters or doing network I/O. Memory per edge is bounded: the sender has at most one message in flight and one
queued, and the receiver one ready (or being mixed) and one arriving.
"""

from __future__ import annotations

import logging
import math
import weakref
from collections.abc import Callable, Container
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from gala.errors import GossipError
from gala_worker.gossip.mailbox import Mailbox, SenderMailbox, open_mailbox
from gala_worker.gossip.pacing import OfferInterval
from gala_worker.transport import codec
from gala_worker.transport.messages import Hello, Precision, Progress
from gala_worker.transport.shared_memory import SegmentMapper, SharedSegment

log = logging.getLogger(__name__)


@dataclass(slots=True, eq=False, weakref_slot=True)
class ParameterSnapshot:
    """A copy of the parameters at one version, shared by the out-edges that send it. Keep it while using its buffer."""

    buffer: Tensor
    segment: SharedSegment | None = None
    """The shared memory behind `buffer`, if any."""
    version: int = 0
    round: int = 0
    taken_at: float = 0.0
    weight: float = 1.0
    """Push-sum: the weight that each edge carries. Otherwise 1.0."""
    recycling: weakref.finalize[Any, Any] | None = None
    """Returns the memory to its pool when this object is dropped."""
    history: Progress = field(default_factory=dict)
    """The steps in these parameters, by rank; empty if they are not tracked."""
    retention: float = 0.0
    is_filled: bool = True
    """False while `buffer` awaits its copy from a GPU."""
    on_gpu: Tensor | None = None
    """The source of that copy."""
    gpu_sum: float = 0.0
    """The sum of its elements, once `buffer` is filled."""

    @property
    def values(self) -> Tensor:
        """The parameters [N] of a learner's own offer, on its device."""
        return self.buffer if self.on_gpu is None else self.on_gpu

    def is_finite(self) -> bool:
        """Return whether all parameters are finite, without waiting for a GPU."""
        return codec.is_finite(self.buffer) if self.on_gpu is None else math.isfinite(self.gpu_sum)


class SnapshotPool:
    """The memory of snapshots."""

    def __init__(self, make: Callable[[], ParameterSnapshot]) -> None:
        self._make = make
        self._free: list[ParameterSnapshot] = []
        self._existing = weakref.WeakSet[ParameterSnapshot]()

    @property
    def allocated(self) -> int:
        """The number of buffers: at most two per out-edge, the learner's last two offers and the relay's."""
        return len(self._existing)

    def acquire(self) -> ParameterSnapshot:
        """Return a snapshot to fill."""
        spare = self._free.pop() if self._free else self._make()
        self._existing.add(spare)
        snapshot = ParameterSnapshot(spare.buffer, spare.segment)
        snapshot.recycling = weakref.finalize(snapshot, self._free.append, spare)
        return snapshot

    def trim(self, edges: int) -> None:
        """Free the buffers that this number of out-edges cannot use."""
        while self._free and self.allocated > 2 * edges + 2:
            self._free.pop()


class Outbox:
    """The send queue of one out-edge: at most one message in flight and one queued."""

    def __init__(self) -> None:
        self._waiting: ParameterSnapshot | None = None
        self._streaming: ParameterSnapshot | None = None
        self.last_sent = 0
        """The version of the newest message started on the current stream."""
        self._unacknowledged = False
        self._shared = False
        self.replaced = 0
        self.timed_out = False
        """Set after a wait for this receiver timed out. It is not waited for until its next acknowledgement."""

    @property
    def is_waiting(self) -> bool:
        """Whether a message is queued."""
        return self._waiting is not None

    @property
    def in_flight(self) -> bool:
        """Whether a message has been started but not acknowledged."""
        return self._unacknowledged

    @property
    def is_busy(self) -> bool:
        """Whether a message is in flight, or queued and still on its way from a GPU."""
        return self._unacknowledged or (self._waiting is not None and not self._waiting.is_filled)

    def put(self, snapshot: ParameterSnapshot) -> None:
        """Queue a snapshot, replacing any queued one."""
        self.replaced += self._waiting is not None
        self._waiting = snapshot

    def begin(self) -> ParameterSnapshot | None:
        """Start and return the queued message, or return None if there is none or it cannot start yet."""
        if self._waiting is None or self.is_busy or self._streaming is not None:
            return None
        self._streaming, self._waiting = self._waiting, None
        self._unacknowledged = True
        self.last_sent = self._streaming.version
        return self._streaming

    def mark_shared(self) -> None:
        """Mark the current message as sent zero-copy, so that its buffer is held until it is acknowledged."""
        self._shared = True

    def sent(self) -> None:
        """Release the current buffer: all chunks are written, or the receiver has finished reading shared memory."""
        self._shared, self._streaming = False, None

    def acknowledge(self, version: int) -> None:
        """Handle the acknowledgement of all messages up to `version`."""
        if version >= self.last_sent:
            self._unacknowledged = False
            self.timed_out = False
            if self._shared:
                self.sent()

    @property
    def is_settled(self) -> bool:
        """Whether the stream can close without leaving a message's outcome unknown."""
        return True

    def refuse(self, version: int) -> None:
        """Handle the receiver's refusal of a message."""
        self.acknowledge(version)

    def settle(self, accepted: int, receiver: int) -> None:
        """Reconcile with the last version that the receiver reports as taken. Called for every new stream.

        This method, `withdraw` and `give_up` do nothing except with push-sum.
        """

    def withdraw(self) -> None:
        """Handle the receiver's departure."""

    def give_up(self, before: float) -> None:
        """Treat the receiver as gone if the stream broke before the time `before`."""

    def reset(self, now: float) -> None:
        """Drop the in-flight and queued messages after the stream has closed."""
        if self._shared and self._streaming is not None and self._streaming.recycling is not None:
            self._streaming.recycling.detach()  # the receiver may still be reading it, so it is never reused
        self.sent()
        self._waiting = None
        self._unacknowledged = self.timed_out = False
        self.last_sent = 0


@dataclass(slots=True, eq=False)
class ReceivedMessage:
    """A complete, validated message that is ready for mixing."""

    buffer: Tensor
    incarnation: int
    """The sender's incarnation."""
    version: int
    round: int
    weight: float
    age_seconds: float
    """The message's age when it started to arrive."""
    began_at: float
    """The time at which it started to arrive, on the receiver's clock."""
    updates_then: int
    """The receiver's version when the message was complete."""
    done: Callable[[int], None]
    """Acknowledges `version`. Called when the message is replaced or taken; if `shared`, replaced or fully read."""
    shared: bool = False
    """Whether `buffer` is the sender's shared memory. The sender does not write to it until `done` is called."""
    history: Progress = field(default_factory=dict)
    """The steps in these parameters, by rank; empty if the sender does not track them."""
    retention: float = 0.0
    network_seconds: float = 0.0
    """An estimate of its time in the network before `began_at`: half the round trip of one chunk."""


@dataclass(slots=True, eq=False)
class Inbox:
    """The newest message of one in-edge, and the buffers for it and the next one."""

    buffers: codec.BufferPool
    exact: bool = False
    """Push-sum: do not acknowledge a replaced message, so that its sender reclaims the weight."""
    replaced: int = 0
    pace: OfferInterval = field(default_factory=OfferInterval)
    _ready: ReceivedMessage | None = None

    @property
    def is_fresh(self) -> bool:
        """Whether an unmixed message is ready."""
        return self._ready is not None

    @property
    def round(self) -> int | None:
        """The round of the unmixed message, if there is one."""
        return None if self._ready is None else self._ready.round

    def deliver(self, received: ReceivedMessage) -> None:
        """Store a complete message, replacing any unmixed one."""
        self._drop()
        self._ready = received
        self.pace.add(received.version, received.began_at - received.age_seconds)

    def take(self) -> ReceivedMessage | None:
        """Remove and return the message for mixing, and acknowledge it unless it is shared. Call `release` after."""
        received, self._ready = self._ready, None
        if received is not None and not received.shared:
            received.done(received.version)
        return received

    def release(self, received: ReceivedMessage) -> None:
        """Finish with a message from `take`: acknowledge it if it is shared."""
        if received.shared:
            received.done(received.version)

    def clear(self) -> None:
        """Drop the unmixed message and free the idle buffers."""
        self._drop()
        self.buffers.free.clear()

    def _drop(self) -> None:
        old, self._ready = self._ready, None
        if old is not None:
            self.replaced += 1
            if not self.exact:
                old.done(old.version)


class Buffers:
    """Allocates a peer's message buffers on demand, all of one size and precision."""

    def __init__(
        self,
        num_elements: int,
        precision: Precision,
        *,
        pinned: bool = False,
        shared: bool = False,
        local_ranks: Container[int] | None = None,
    ) -> None:
        """Set up the pool without allocating.

        Args:
            pinned: use page-locked memory for fast copies to and from a GPU. Shared snapshots are never page-locked:
                an extra copy costs less than sending them in chunks.
            shared: use shared memory if the system supports it, because neighbours may be on this machine.
            local_ranks: the only ranks to share memory with, those of this learner's pod. Default: any.
        """
        self._num_elements = num_elements
        self._precision = precision
        self._pinned = pinned
        self._shared = shared
        self._local_ranks = local_ranks
        self.pool = SnapshotPool(self._make_snapshot)

    def may_share_with(self, rank: int) -> bool:
        """Return whether messages to and from `rank` may go through shared memory."""
        return self._shared and (self._local_ranks is None or rank in self._local_ranks)

    def new_mailbox(self) -> SenderMailbox | None:
        """Create the mailbox for a new outbound stream, or return None if memory is not shared."""
        if not self._shared:
            return None
        try:
            return SenderMailbox()
        except OSError as error:
            log.info("shared memory is unavailable, sending parameters in chunks: %s", error)
            return None

    def new_inbox(self, *, exact: bool) -> Inbox:
        """Create the inbox for one in-edge."""
        num_bytes = self._num_elements * self._precision.itemsize
        return Inbox(codec.BufferPool(num_bytes, self._precision, pinned=self._pinned), exact=exact)

    def attach(self, hello: Hello) -> tuple[Mailbox, SegmentMapper] | None:
        """Map the shared memory that a hello advertises. Return None if there is none or it is not on this machine."""
        if hello.memory is None or not self.may_share_with(hello.rank):
            return None
        try:
            mailbox = open_mailbox(hello.memory)
        except GossipError as error:
            log.info("rank %d sends its parameters in chunks: %s", hello.rank, error)
            return None
        log.info("rank %d sends its parameters through shared memory", hello.rank)
        return mailbox, SegmentMapper(hello.memory.process)

    def _make_snapshot(self) -> ParameterSnapshot:
        if self._shared:
            with suppress(OSError):  # out of file descriptors: this snapshot is sent in chunks
                segment = SharedSegment(self._num_elements * self._precision.itemsize)
                return ParameterSnapshot(segment.tensor(codec.DTYPES[self._precision]), segment)
        return ParameterSnapshot(codec.new_buffer(self._num_elements, self._precision, pinned=self._pinned))
