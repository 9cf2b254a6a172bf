"""The messages of the hub protocol as plain dataclasses; `framing` converts them to and from protobuf."""

from __future__ import annotations

import enum
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import ClassVar, Final, NamedTuple

from gala_worker.transport.codec import split
from gala_worker.transport.messages import BaseChunk, Leave, Progress, Reason, Refusal
from gala_worker.transport.stats import EdgeCounters

HUB_RANK: Final = 0
"""The rank that holds the parameters."""
MAX_UNPROCESSED: Final = 2
"""An actor's credit: the limit on its contributions that are in transit or queued at the hub."""


class ChunkKind(enum.IntEnum):
    """The type of message that a chunk belongs to. Names and values are those of its field in hub.proto."""

    CONTRIBUTION = 1
    PARAMETERS = 2


@dataclass(frozen=True, slots=True)
class HubHello:
    """The first frame of a stream, from actor to hub."""

    run_uid: str
    rank: int
    incarnation: int
    epoch: int
    schema_hash: str
    num_elements: int
    precision: int
    """A `Precision` value; not validated when decoded."""
    contribution_bytes: int
    receiver: ClassVar[int] = HUB_RANK


@dataclass(frozen=True, slots=True)
class HubWelcome:
    """The hub's reply to an accepted hello."""

    run_uid: str
    incarnation: int
    epoch: int
    received: int = 0
    """The serial of the last contribution fully received from this actor process."""
    held: tuple[int, ...] = ()
    """The serials of the received contributions that are still queued."""


@dataclass(frozen=True, slots=True)
class HubHeader:
    """A message's metadata, carried by its first chunk."""

    num_bytes: int
    version: int
    """The version of the parameters; for a contribution, of the parameters that produced it."""
    steps: int = 0
    """Contributions only: the number of steps."""
    progress: Progress = field(default_factory=dict)
    """Parameters only: the steps trained on, by rank."""
    finished: bool = False
    """Parameters only: whether they are the run's final ones."""
    frozen: tuple[float, ...] = ()
    """Parameters only: the fingerprint of the hub's frozen ones. Empty without any."""


@dataclass(frozen=True, slots=True)
class HubChunk(BaseChunk[HubHeader]):
    """A chunk in either direction. `number` is the message's serial among the messages of its kind."""

    kind: ChunkKind = field(kw_only=True)


class HubMessage(NamedTuple):
    """A whole contribution or set of parameters, before it is sent."""

    serial: int
    header: HubHeader
    payload: memoryview

    def send(self, kind: ChunkKind, counters: EdgeCounters) -> Iterator[HubChunk]:
        """Yield its chunks, and count them."""
        for chunk in split(self.payload, self.header, partial(HubChunk, self.serial, kind=kind)):
            counters.bytes += len(chunk.payload)
            yield chunk
        counters.messages += 1


@dataclass(frozen=True, slots=True)
class Want:
    """An actor's request for the newest parameters after this serial, answered as soon as there are any."""

    serial: int


@dataclass(frozen=True, slots=True)
class Taken:
    """The hub's notice that a contribution was taken or refused, which returns one credit."""

    serial: int
    refused: Reason | None = None


@dataclass(frozen=True, slots=True)
class HubHeartbeat:
    """A liveness signal in either direction."""

    progress: Progress = field(default_factory=dict)


HubFrame = HubHello | HubWelcome | Refusal | HubChunk | Want | Taken | HubHeartbeat | Leave
