"""The messages of the gossip protocol as plain dataclasses; `framing` converts them to and from protobuf.

The classes are named as in gossip.proto, except `SharedHandle` (`Loan`) and `Leave` (`Farewell`).
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

CHUNK_BYTES: Final = 1 << 20
"""The maximum payload of one frame."""
MAX_FRAME_BYTES: Final = CHUNK_BYTES + (64 << 10)
"""The maximum encoded size of a frame: one payload plus the progress map and history of the largest run."""

Progress = Mapping[int, int]
"""Steps completed, by rank. Entries never decrease; maps are merged by maximum."""


class Reason(enum.IntEnum):
    """The reason for a refusal. Values match gossip.proto."""

    WRONG_RUN = 1
    WRONG_SCHEMA = 2
    WRONG_PRECISION = 3
    WRONG_RECEIVER = 4
    STALE_EPOCH = 5
    STALE_INCARNATION = 6
    NOT_MY_PEER = 7
    MALFORMED = 8
    NOT_FINITE = 9
    TOO_BUSY = 10
    NOTHING_YET = 11
    RESUMING = 12

    @classmethod
    def _missing_(cls, value: object) -> Reason:
        return cls.MALFORMED  # an unknown value from a newer version is still a refusal

    @property
    def text(self) -> str:
        """A description for logs and for the refused peer."""
        return _TEXTS[self]


_TEXTS: Final = {
    Reason.WRONG_RUN: "the run UID does not match",
    Reason.WRONG_SCHEMA: "parameter names, shapes or types do not match",
    Reason.WRONG_PRECISION: "gossip.precision does not match",
    Reason.WRONG_RECEIVER: "the hello is addressed to another rank",
    Reason.STALE_EPOCH: "the caller's plan epoch is outdated",
    Reason.STALE_INCARNATION: "a newer process of the caller's rank is already known",
    Reason.NOT_MY_PEER: "the caller's rank is not in the plan",
    Reason.MALFORMED: "malformed message",
    Reason.NOT_FINITE: "the message contains NaN or infinity",
    Reason.TOO_BUSY: "too many pending requests; retry later",
    Reason.NOTHING_YET: "no state yet: the learner has made no update",
    Reason.RESUMING: "no state yet: the learner is restoring a checkpoint",
}


class Precision(enum.IntEnum):
    """The payload's element type; always little-endian."""

    FLOAT32 = 1
    BFLOAT16 = 2

    @property
    def itemsize(self) -> int:
        """Bytes per element."""
        return 4 if self is Precision.FLOAT32 else 2


class Leaving(enum.IntEnum):
    """The reason in a leave message. Names and values match gossip.proto, and events report the names."""

    FINISHED = 1
    STOPPED = 2
    REKNIT = 3
    """The peer stays in the run, but the topology was reconfigured without this edge."""

    @classmethod
    def _missing_(cls, value: object) -> Leaving:
        return cls.STOPPED  # an unknown value from a newer version still means that the peer leaves


@dataclass(frozen=True, slots=True)
class SharedMemory:
    """The location of the sender's mailbox, and the token that proves a receiver has mapped the right memory."""

    process: int
    descriptor: int
    token: bytes


@dataclass(frozen=True, slots=True)
class Hello:
    """The first frame of a stream, from sender to receiver."""

    run_uid: str
    rank: int
    receiver: int
    incarnation: int
    epoch: int
    schema_hash: str
    num_elements: int
    precision: int
    """A `Precision` value; not validated when decoded."""
    memory: SharedMemory | None = None
    """Set if the receiver may be on the same machine."""


@dataclass(frozen=True, slots=True)
class Welcome:
    """The receiver's reply to an accepted hello."""

    run_uid: str
    rank: int
    incarnation: int
    epoch: int
    progress: Progress = field(default_factory=dict)
    accepted: int = 0
    """Push-sum: the last version from this sender process that the receiver's learner took; 0 if none."""
    sees_memory: bool = False
    """Whether the receiver found the sender's token, so that messages can be sent as shared-memory handles."""


@dataclass(frozen=True, slots=True)
class Refusal:
    """The receiver's rejection of a stream. It is the stream's last frame."""

    reason: Reason
    detail: str = ""


@dataclass(frozen=True, slots=True)
class Header:
    """A message's metadata, carried by its first chunk or its shared-memory handle."""

    num_bytes: int
    round: int
    weight: float
    """Push-sum: the weight transferred with the message. Otherwise 1.0."""
    age_seconds: float
    """The time that the message was queued at the sender."""
    progress: Progress = field(default_factory=dict)
    history: Progress = field(default_factory=dict)
    """The steps that have gone into the parameters (see `gossip.history`); empty if the sender does not track them."""
    retention: float = 0.0
    """Their `History.retention`; 0 if the sender does not track it."""
    idle_seconds: float | None = None
    """The time since the sender read the last acknowledgement, or the welcome; None if it does not measure that."""
    delay_seconds: float = 0.0
    """The time of a message on the run's slowest link, as far as the sender knows."""


@dataclass(frozen=True, slots=True)
class BaseChunk[H]:
    """Chunk `index` of the `count` chunks of a message; the base of gossip and hub chunks."""

    number: int
    """The message's number, which increases from message to message."""
    index: int
    count: int
    payload: bytes | memoryview
    """Possibly a view into a reused buffer; valid until the next frame is requested."""
    header: H | None = None
    """Set only if `index` is 0."""


@dataclass(frozen=True, slots=True)
class Chunk(BaseChunk[Header]):
    """A chunk of parameters, from sender to receiver. `number` is the message's version."""


@dataclass(frozen=True, slots=True)
class SharedHandle:
    """A zero-copy message: a reference to the sender's shared memory, valid until it is acknowledged."""

    version: int
    header: Header
    descriptor: int
    serial: int
    """The segment's ID. Unlike descriptor numbers, it is never reused."""


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """A liveness signal. `version` is the last message that a sender sent, or that a receiver acknowledged."""

    version: int
    progress: Progress = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Ack:
    """The receiver's acknowledgement of a message, which permits the next one."""

    version: int
    refused: Reason | None = None


@dataclass(frozen=True, slots=True)
class Leave:
    """The last frame of a graceful close, from either side. The peer stops waiting for its sender."""

    why: Leaving
    progress: Progress = field(default_factory=dict)


Frame = Hello | Welcome | Refusal | Chunk | SharedHandle | Heartbeat | Ack | Leave


@dataclass(frozen=True, slots=True)
class StateRequest:
    """A starting learner's request for a neighbour's training state."""

    run_uid: str
    rank: int
    schema_hash: str
    incarnation: int
