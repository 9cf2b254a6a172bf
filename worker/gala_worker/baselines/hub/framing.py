"""Protobuf encoding and decoding of hub frames, and the hub's `Wire`.

A payload is copied once when encoding and not at all when decoding.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from gala.errors import MessageError
from gala.names import COUNT_LIMIT
from gala.wire import hub_pb2
from gala_worker.baselines.hub.messages import (
    MAX_UNPROCESSED,
    ChunkKind,
    HubChunk,
    HubFrame,
    HubHeader,
    HubHeartbeat,
    HubHello,
    HubWelcome,
    Taken,
    Want,
)
from gala_worker.transport import framing
from gala_worker.transport.grpc.stream import Wire
from gala_worker.transport.messages import Leave, Refusal

pb: Any = hub_pb2
"""The generated module, untyped: incoming values are validated here."""

_LENGTH_DELIMITED: Final = 2
_TAGS: Final = {kind << 3 | _LENGTH_DELIMITED: kind for kind in ChunkKind}
"""The kind of chunk, by the first byte of its frame."""
_KINDS: Final[Mapping[type, str]] = {
    HubHello: "hello",
    HubWelcome: "welcome",
    Refusal: "refusal",
    Want: "want",
    Taken: "taken",
    HubHeartbeat: "heartbeat",
    Leave: "farewell",
}
"""The field of `HubFrame` for each other kind of frame."""


def encode(frame: HubFrame) -> bytes:
    """Encode a frame as one `HubFrame` message."""
    if isinstance(frame, HubChunk):
        header = frame.header and framing.list_fields(frame.header)
        head = pb.HubChunk(serial=frame.number, index=frame.index, count=frame.count, header=header)
        return framing.join_chunk(frame.kind << 3 | _LENGTH_DELIMITED, head.SerializeToString(), frame.payload)
    return framing.write_frame(pb.HubFrame, _KINDS, frame)


def decode(data: bytes) -> HubFrame:
    """Decode one `HubFrame` message. A chunk's payload is a view into `data`.

    Raises: MessageError unless `data` is exactly one well-formed frame.
    """
    kind = _TAGS.get(data[0]) if data else None
    if kind is not None:
        return _decode_chunk(kind, memoryview(data))
    frame: HubFrame = framing.read_frame(pb.HubFrame, _KINDS, data)
    if isinstance(frame, HubWelcome) and len(frame.held) > MAX_UNPROCESSED:
        raise MessageError(f"welcome lists {len(frame.held)} contributions held; the limit is {MAX_UNPROCESSED}")
    return frame


WIRE: Final = Wire("gala.wire.v1.Hub", "Attend", encode, decode, serves_state=False)


def _decode_chunk(kind: ChunkKind, data: memoryview) -> HubChunk:
    encoded, payload = framing.split_chunk(data)
    head = framing.parse(pb.HubChunk(), encoded)
    header = framing.read_fields(HubHeader, head.header) if head.HasField("header") else None
    if header and max(header.version, header.steps) >= COUNT_LIMIT:
        raise MessageError("message version or step count is out of range")
    return HubChunk(head.serial, head.index, head.count, payload, header, kind=kind)
