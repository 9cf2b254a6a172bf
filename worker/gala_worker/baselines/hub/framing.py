"""Protobuf encoding and decoding of hub frames, and the hub's `Wire`.

A payload is copied once when encoding and not at all when decoding.
"""

from __future__ import annotations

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


def encode(frame: HubFrame) -> bytes:
    """Encode a frame as one `HubFrame` message."""
    if isinstance(frame, HubChunk):
        return _encode_chunk(frame)
    return bytes(_to_message(frame).SerializeToString())


def decode(data: bytes) -> HubFrame:
    """Decode one `HubFrame` message. A chunk's payload is a view into `data`.

    Raises: MessageError unless `data` is exactly one well-formed frame.
    """
    kind = _TAGS.get(data[0]) if data else None
    if kind is not None:
        return _decode_chunk(kind, memoryview(data))
    return _from_message(framing.parse(pb.HubFrame(), data))


WIRE: Final = Wire("gala.wire.v1.Hub", "Attend", encode, decode, serves_state=False)


def _encode_chunk(chunk: HubChunk) -> bytes:
    head = pb.HubChunk(serial=chunk.number, index=chunk.index, count=chunk.count)
    if chunk.header is not None:
        header = chunk.header
        head.header.num_bytes = header.num_bytes
        head.header.version = header.version
        head.header.steps = header.steps
        head.header.progress.update(header.progress)
        head.header.finished = header.finished
        head.header.frozen.extend(header.frozen)
    return framing.join_chunk(chunk.kind << 3 | _LENGTH_DELIMITED, head.SerializeToString(), chunk.payload)


def _decode_chunk(kind: ChunkKind, data: memoryview) -> HubChunk:
    encoded, payload = framing.split_chunk(data)
    head = framing.parse(pb.HubChunk(), encoded)
    header = None
    if head.HasField("header"):
        fields = head.header
        if max(fields.version, fields.steps) >= COUNT_LIMIT:
            raise MessageError("message version or step count is out of range")
        progress = framing.progress_from_proto(fields.progress)
        header = HubHeader(
            fields.num_bytes, fields.version, fields.steps, progress, fields.finished, tuple(fields.frozen)
        )
    return HubChunk(head.serial, head.index, head.count, payload, header, kind=kind)


def _to_message(frame: HubFrame) -> Any:
    match frame:
        case HubHello():
            return pb.HubFrame(
                hello=pb.HubHello(
                    run_uid=frame.run_uid,
                    rank=frame.rank,
                    incarnation=frame.incarnation,
                    epoch=frame.epoch,
                    schema_hash=frame.schema_hash,
                    num_elements=frame.num_elements,
                    precision=frame.precision,
                    contribution_bytes=frame.contribution_bytes,
                )
            )
        case HubWelcome():
            return pb.HubFrame(
                welcome=pb.HubWelcome(
                    run_uid=frame.run_uid,
                    incarnation=frame.incarnation,
                    epoch=frame.epoch,
                    received=frame.received,
                    held=frame.held,
                )
            )
        case Refusal():
            return pb.HubFrame(refusal=framing.refusal_to_proto(frame))
        case Want():
            return pb.HubFrame(want=pb.Want(serial=frame.serial))
        case Taken():
            return pb.HubFrame(taken=pb.Taken(serial=frame.serial, refused=int(frame.refused or 0)))
        case HubHeartbeat():
            return pb.HubFrame(heartbeat=pb.HubHeartbeat(progress=frame.progress))
        case Leave():
            return pb.HubFrame(farewell=framing.leave_to_proto(frame))
        case _:
            raise TypeError(f"not a frame: {type(frame).__name__}")


def _from_message(message: Any) -> HubFrame:
    match message.WhichOneof("kind"):
        case "hello":
            hello = message.hello
            return HubHello(
                hello.run_uid,
                hello.rank,
                hello.incarnation,
                hello.epoch,
                hello.schema_hash,
                hello.num_elements,
                hello.precision,
                hello.contribution_bytes,
            )
        case "welcome":
            welcome = message.welcome
            if len(welcome.held) > MAX_UNPROCESSED:
                raise MessageError(
                    f"welcome lists {len(welcome.held)} contributions held; the limit is {MAX_UNPROCESSED}"
                )
            return HubWelcome(
                welcome.run_uid, welcome.incarnation, welcome.epoch, welcome.received, tuple(welcome.held)
            )
        case "refusal":
            return framing.refusal_from_proto(message.refusal)
        case "want":
            return Want(message.want.serial)
        case "taken":
            refused = message.taken.refused
            return Taken(message.taken.serial, framing.reason_from_proto(refused) if refused else None)
        case "heartbeat":
            return HubHeartbeat(framing.progress_from_proto(message.heartbeat.progress))
        case "farewell":
            return framing.leave_from_proto(message.farewell)
        case _:
            raise MessageError("frame is empty or of an unknown kind")
