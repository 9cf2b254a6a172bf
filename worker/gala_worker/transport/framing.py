"""Protobuf encoding and decoding of gossip frames. `hub.framing` reuses the helpers for the hub's frames.

Parameter chunks are most of the traffic, and copying them takes CPU time from the learner. Their payload therefore
bypasses protobuf: it is copied once when encoding and not at all when decoding. The bytes remain valid protobuf.
"""

from __future__ import annotations

import math
from typing import Any, Final

from google.protobuf.message import DecodeError

from gala.errors import MessageError
from gala.names import COUNT_LIMIT, MAX_LEARNERS
from gala.wire import gossip_pb2
from gala_worker.transport.messages import (
    Ack,
    Chunk,
    Frame,
    Header,
    Heartbeat,
    Hello,
    Leave,
    Leaving,
    Progress,
    Reason,
    Refusal,
    SharedHandle,
    SharedMemory,
    StateRequest,
    Welcome,
)

pb: Any = gossip_pb2
"""The generated module, untyped: incoming values are validated here."""

_CHUNK_TAG: Final = 0x12
"""Frame.chunk: field 2, length-delimited."""
_PAYLOAD_TAG: Final = 0x7A
"""Chunk.payload: field 15, length-delimited."""
MAX_DETAIL: Final = 200
"""The number of characters kept from a peer's refusal text."""


def encode(frame: Frame) -> bytes:
    """Encode a frame as one `Frame` message."""
    if isinstance(frame, Chunk):
        return _encode_chunk(frame)
    return bytes(_to_message(frame).SerializeToString())


def decode(data: bytes) -> Frame:
    """Decode one `Frame` message. A chunk's payload is a view into `data`.

    Raises: MessageError unless `data` is exactly one well-formed frame.
    """
    if data and data[0] == _CHUNK_TAG:
        return _decode_chunk(memoryview(data))
    return _from_message(parse(pb.Frame(), data))


def encode_request(request: StateRequest) -> bytes:
    """Encode a `StateRequest` message."""
    message = pb.StateRequest(
        run_uid=request.run_uid, rank=request.rank, schema_hash=request.schema_hash, incarnation=request.incarnation
    )
    return bytes(message.SerializeToString())


def decode_request(data: bytes) -> StateRequest:
    """Decode a `StateRequest` message. Raises: MessageError."""
    message = parse(pb.StateRequest(), data)
    return StateRequest(message.run_uid, message.rank, message.schema_hash, message.incarnation)


def encode_state(num_bytes: int, offset: int, payload: bytes | memoryview) -> bytes:
    """Encode one chunk of a state whose total size is `num_bytes`."""
    message = pb.StateChunk(num_bytes=num_bytes, offset=offset, payload=bytes(payload))
    return bytes(message.SerializeToString())


def encode_state_refusal(reason: Reason) -> bytes:
    """Encode the refusal of a state request."""
    return bytes(pb.StateChunk(refusal=refusal_to_proto(Refusal(reason, reason.text))).SerializeToString())


def decode_state(data: bytes) -> tuple[int, int, bytes] | Refusal:
    """Decode a `StateChunk` message into (total size, offset, payload) or a refusal.

    Raises: MessageError.
    """
    message = parse(pb.StateChunk(), data)
    if message.HasField("refusal"):
        return refusal_from_proto(message.refusal)
    return message.num_bytes, message.offset, message.payload


def parse(message: Any, data: bytes) -> Any:
    """Parse `data` into a protobuf message and return the message.

    Raises: MessageError.
    """
    try:
        message.ParseFromString(data)
    except DecodeError as error:
        raise MessageError(f"cannot parse {len(data)} bytes as a {message.DESCRIPTOR.name}") from error
    return message


def _encode_chunk(chunk: Chunk) -> bytes:
    head = pb.Chunk(version=chunk.number, index=chunk.index, count=chunk.count)
    if chunk.header is not None:
        _fill_header(head.header, chunk.header)
    return join_chunk(_CHUNK_TAG, head.SerializeToString(), chunk.payload)


def _decode_chunk(data: memoryview) -> Chunk:
    encoded, payload = split_chunk(data)
    head = parse(pb.Chunk(), encoded)
    header = None
    if head.HasField("header"):
        header = _header_from_proto(head.header)
    return Chunk(head.version, head.index, head.count, payload, header)


def _fill_header(message: Any, header: Header) -> None:
    message.num_bytes = header.num_bytes
    message.round = header.round
    message.weight = header.weight
    message.age_seconds = header.age_seconds
    message.progress.update(header.progress)
    message.history.update(header.history)
    message.retention = header.retention
    message.delay_seconds = header.delay_seconds
    if header.idle_seconds is not None:
        message.idle_seconds = header.idle_seconds


def _header_from_proto(message: Any) -> Header:
    if not (math.isfinite(message.weight) and math.isfinite(message.age_seconds)):
        raise MessageError("message weight or age is not finite")
    if not math.isfinite(message.retention):
        raise MessageError("message retention is not finite")
    if not (math.isfinite(message.idle_seconds) and math.isfinite(message.delay_seconds)):
        raise MessageError("message idle time or delay is not finite")
    if message.round >= COUNT_LIMIT:
        raise MessageError("message round is out of range")
    progress, history = progress_from_proto(message.progress), progress_from_proto(message.history)
    return Header(
        message.num_bytes,
        message.round,
        message.weight,
        message.age_seconds,
        progress,
        history,
        message.retention,
        message.idle_seconds if message.HasField("idle_seconds") else None,
        message.delay_seconds,
    )


def join_chunk(tag: int, head: bytes, payload: bytes | memoryview) -> bytes:
    """Encode a frame whose only field is a chunk message, copying the payload (field 15) once.

    Args:
        tag: the tag of the frame's length-delimited field.
        head: the encoded chunk message without its payload.
    """
    prefix = head + bytes([_PAYLOAD_TAG]) + _varint(len(payload))
    start = bytes([tag]) + _varint(len(prefix) + len(payload))
    return b"".join((start, prefix, payload))


def split_chunk(data: memoryview) -> tuple[bytes, bytes | memoryview]:
    """Invert `join_chunk`: return (head, payload), with the payload as a view into `data`.

    Raises: MessageError.
    """
    size, start = _read_varint(data, 1)
    if start + size != len(data):
        raise MessageError("chunk length does not match its length prefix")
    payload: memoryview | bytes = b""
    end = position = start
    while position < len(data):
        tag, after = _read_varint(data, position)
        kind = tag & 7
        if kind == 0:
            _, after = _read_varint(data, after)
        elif kind == 2:
            length, after = _read_varint(data, after)
            if tag == _PAYLOAD_TAG:
                if after + length != len(data):
                    raise MessageError("payload is not the chunk's last field")
                payload = data[after:]
            after += length
        else:
            raise MessageError("chunk has a field of an unsupported wire type")
        end = position if tag == _PAYLOAD_TAG else after
        position = after
    if position != len(data):
        raise MessageError("truncated chunk")
    return bytes(data[start:end]), payload


def _varint(value: int) -> bytes:
    out = bytearray()
    while value > 0x7F:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def _read_varint(data: memoryview, position: int) -> tuple[int, int]:
    value = shift = 0
    while position < len(data) and shift < 64:
        byte = data[position]
        position += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value, position
        shift += 7
    raise MessageError("unterminated varint")


def _to_message(frame: Frame) -> Any:
    match frame:
        case Hello(memory=memory):
            return pb.Frame(
                hello=pb.Hello(
                    run_uid=frame.run_uid,
                    rank=frame.rank,
                    receiver=frame.receiver,
                    incarnation=frame.incarnation,
                    epoch=frame.epoch,
                    schema_hash=frame.schema_hash,
                    num_elements=frame.num_elements,
                    precision=frame.precision,
                    memory=memory
                    and pb.SharedMemory(process=memory.process, descriptor=memory.descriptor, token=memory.token),
                )
            )
        case Welcome():
            return pb.Frame(
                welcome=pb.Welcome(
                    run_uid=frame.run_uid,
                    rank=frame.rank,
                    incarnation=frame.incarnation,
                    epoch=frame.epoch,
                    progress=frame.progress,
                    accepted=frame.accepted,
                    sees_memory=frame.sees_memory,
                )
            )
        case SharedHandle():
            handle = pb.Loan(version=frame.version, descriptor=frame.descriptor, serial=frame.serial)
            _fill_header(handle.header, frame.header)
            return pb.Frame(loan=handle)
        case Refusal():
            return pb.Frame(refusal=refusal_to_proto(frame))
        case Heartbeat():
            return pb.Frame(heartbeat=pb.Heartbeat(version=frame.version, progress=frame.progress))
        case Ack():
            return pb.Frame(ack=pb.Ack(version=frame.version, refused=int(frame.refused or 0)))
        case Leave():
            return pb.Frame(farewell=leave_to_proto(frame))
        case _:
            raise TypeError(f"not a frame: {type(frame).__name__}")


def _from_message(message: Any) -> Frame:
    match message.WhichOneof("kind"):
        case "hello":
            hello = message.hello
            memory = hello.memory if hello.HasField("memory") else None
            return Hello(
                hello.run_uid,
                hello.rank,
                hello.receiver,
                hello.incarnation,
                hello.epoch,
                hello.schema_hash,
                hello.num_elements,
                hello.precision,
                memory and SharedMemory(memory.process, memory.descriptor, memory.token),
            )
        case "welcome":
            welcome = message.welcome
            return Welcome(
                welcome.run_uid,
                welcome.rank,
                welcome.incarnation,
                welcome.epoch,
                progress_from_proto(welcome.progress),
                welcome.accepted,
                welcome.sees_memory,
            )
        case "loan":
            handle = message.loan
            return SharedHandle(handle.version, _header_from_proto(handle.header), handle.descriptor, handle.serial)
        case "refusal":
            return refusal_from_proto(message.refusal)
        case "heartbeat":
            return Heartbeat(message.heartbeat.version, progress_from_proto(message.heartbeat.progress))
        case "ack":
            refused = message.ack.refused
            return Ack(message.ack.version, reason_from_proto(refused) if refused else None)
        case "farewell":
            return leave_from_proto(message.farewell)
        case _:
            raise MessageError("frame is empty or of an unknown kind")


def refusal_to_proto(refusal: Refusal) -> Any:
    """Build a protobuf `Refusal`."""
    return pb.Refusal(reason=int(refusal.reason), detail=refusal.detail)


def leave_to_proto(leave: Leave) -> Any:
    """Build the protobuf form of a leave message, `Farewell`."""
    return pb.Farewell(why=int(leave.why), progress=leave.progress)


def refusal_from_proto(message: Any) -> Refusal:
    """Convert a protobuf `Refusal`, truncating its text to `MAX_DETAIL`."""
    return Refusal(reason_from_proto(message.reason), message.detail[:MAX_DETAIL])


def leave_from_proto(message: Any) -> Leave:
    """Convert a protobuf `Farewell` to a leave message.

    Raises: MessageError.
    """
    try:
        why = Leaving(message.why)
    except ValueError:
        why = Leaving.STOPPED  # an unknown value from a newer version still means that the peer leaves
    return Leave(why, progress_from_proto(message.progress))


def reason_from_proto(number: int) -> Reason:
    """Convert a protobuf `Reason` value."""
    try:
        return Reason(number)
    except ValueError:
        return Reason.MALFORMED  # an unknown value from a newer version is still a refusal


def progress_from_proto(entries: Any) -> Progress:
    """Validate and convert a protobuf map of rank -> steps.

    Raises: MessageError if it has too many entries, or a rank or step count is out of range.
    """
    if len(entries) > MAX_LEARNERS:
        raise MessageError(f"progress has {len(entries)} ranks; the limit is {MAX_LEARNERS}")
    progress = dict(entries)
    if progress and (max(progress) >= MAX_LEARNERS or max(progress.values()) >= COUNT_LIMIT):
        raise MessageError("progress has a rank or step count that is out of range")
    return progress
