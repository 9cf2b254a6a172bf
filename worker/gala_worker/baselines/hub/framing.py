"""Protobuf encoding and decoding of hub frames, and the hub's `Wire`."""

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
    """Decode one `HubFrame` message. Raises: MessageError unless it is well-formed."""
    message = framing.parse(pb.HubFrame(), data)
    for kind in ChunkKind:
        if message.HasField(name := kind.name.lower()):
            return _read_chunk(kind, getattr(message, name))
    frame: HubFrame = framing.read_frame(message, _KINDS)
    if isinstance(frame, HubWelcome) and len(frame.held) > MAX_UNPROCESSED:
        raise MessageError(f"welcome lists {len(frame.held)} contributions held; the limit is {MAX_UNPROCESSED}")
    return frame


WIRE: Final = Wire("gala.wire.v1.Hub", "Attend", encode, decode, serves_state=False)


def _read_chunk(kind: ChunkKind, chunk: Any) -> HubChunk:
    header = framing.read_fields(HubHeader, chunk.header) if chunk.HasField("header") else None
    if header and max(header.version, header.steps) >= COUNT_LIMIT:
        raise MessageError("message version or step count is out of range")
    return HubChunk(chunk.serial, chunk.index, chunk.count, chunk.payload, header, kind=kind)
