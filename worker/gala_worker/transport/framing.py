"""Protobuf encoding and decoding of gossip frames. `hub.framing` reuses the helpers for the hub's frames.

A frame's dataclass has the fields of its protobuf message, under the same names. `_READERS` validates some by name.

Parameter chunks are most of the traffic, and copying them takes CPU time from the learner. Protobuf would copy their
payload three times when encoding, and twice when decoding, so `join_chunk` appends it and `_split_chunk` cuts it off.
The bytes remain valid protobuf.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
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
_LENGTH_DELIMITED: Final = 2
MAX_DETAIL: Final = 200
"""The number of characters kept from a peer's refusal text."""
_KINDS: Final[Mapping[type, str]] = {
    Hello: "hello",
    Welcome: "welcome",
    SharedHandle: "loan",
    Refusal: "refusal",
    Heartbeat: "heartbeat",
    Ack: "ack",
    Leave: "farewell",
}
"""The field of `Frame` for each kind of frame but chunks."""


def encode(frame: Frame) -> bytes:
    """Encode a frame as one `Frame` message."""
    if isinstance(frame, Chunk):
        header = frame.header and list_fields(frame.header)
        head = pb.Chunk(version=frame.number, index=frame.index, count=frame.count, header=header)
        return join_chunk(_CHUNK_TAG, head.SerializeToString(), frame.payload)
    return write_frame(pb.Frame, _KINDS, frame)


def decode(data: bytes) -> Frame:
    """Decode one `Frame` message. Raises: MessageError unless it is well-formed."""
    if parts := _split_chunk(data):
        chunk, payload = parse(pb.Chunk(), parts[0]), parts[1]
    elif (message := parse(pb.Frame(), data)).HasField("chunk"):
        chunk, payload = message.chunk, message.chunk.payload
    else:
        frame: Frame = read_frame(message, _KINDS)
        return frame
    header = _read_header(chunk.header) if chunk.HasField("header") else None
    return Chunk(chunk.version, chunk.index, chunk.count, payload, header)


def encode_request(request: StateRequest) -> bytes:
    """Encode a `StateRequest` message."""
    return bytes(pb.StateRequest(**list_fields(request)).SerializeToString())


def decode_request(data: bytes) -> StateRequest:
    """Decode a `StateRequest` message. Raises: MessageError."""
    return read_fields(StateRequest, parse(pb.StateRequest(), data))


def encode_state(num_bytes: int, offset: int, payload: bytes | memoryview) -> bytes:
    """Encode one chunk of a state whose total size is `num_bytes`."""
    message = pb.StateChunk(num_bytes=num_bytes, offset=offset, payload=bytes(payload))
    return bytes(message.SerializeToString())


def encode_state_refusal(reason: Reason) -> bytes:
    """Encode the refusal of a state request."""
    return bytes(pb.StateChunk(refusal=list_fields(Refusal(reason, reason.text))).SerializeToString())


def decode_state(data: bytes) -> tuple[int, int, bytes] | Refusal:
    """Decode a `StateChunk` message into (total size, offset, payload) or a refusal.

    Raises: MessageError.
    """
    message = parse(pb.StateChunk(), data)
    if message.HasField("refusal"):
        return read_fields(Refusal, message.refusal)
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


def write_frame(message_type: Any, kinds: Mapping[type, str], frame: Any) -> bytes:
    """Encode a frame that is no chunk, in the field of `message_type` that `kinds` gives for its class."""
    return bytes(message_type(**{kinds[type(frame)]: list_fields(frame)}).SerializeToString())


def read_frame(message: Any, kinds: Mapping[type, str]) -> Any:
    """Invert `write_frame` for a parsed message. Raises: MessageError."""
    found = message.WhichOneof("kind")
    for kind, name in kinds.items():
        if name == found:
            return read_fields(kind, getattr(message, name))
    raise MessageError("frame is empty or of an unknown kind")


def list_fields(value: Any) -> dict[str, Any]:
    """Return a dataclass as the arguments of its protobuf message."""
    fields = {name: getattr(value, name) for name in value.__match_args__}
    return fields | {name: list_fields(fields[name]) for name in ("header", "memory") if fields.get(name)}


def read_fields[T](kind: type[T], message: Any) -> T:
    """Return the dataclass for a protobuf message. Raises: MessageError."""
    names = kind.__match_args__  # type: ignore[attr-defined]
    return kind(*[_READERS[name](message) if name in _READERS else getattr(message, name) for name in names])


def _read_header(message: Any) -> Header:
    header = read_fields(Header, message)
    numbers = header.weight, header.age_seconds, header.retention, message.idle_seconds, header.delay_seconds
    if not all(map(math.isfinite, numbers)):
        raise MessageError("message weight, age, retention, idle time or delay is not finite")
    if header.round >= COUNT_LIMIT:
        raise MessageError("message round is out of range")
    return header


def join_chunk(tag: int, head: bytes, payload: bytes | memoryview) -> bytes:
    """Encode a frame whose only field is a chunk message, copying the payload (field 15) once.

    Args:
        tag: the tag of the frame's length-delimited field.
        head: the encoded chunk message without its payload.
    """
    prefix = head + bytes([_PAYLOAD_TAG]) + _varint(len(payload))
    start = bytes([tag]) + _varint(len(prefix) + len(payload))
    return b"".join((start, prefix, payload))


def _split_chunk(data: bytes) -> tuple[bytes, memoryview] | None:
    """Invert `join_chunk` without copying the payload. Return None if the frame is laid out in any other way."""
    start = position = 0
    for _ in range(6):  # the chunk, and its five fields; each has a tag of one byte and then a varint
        tag, number, field = data[position : position + 1], 0, position
        for position, byte in enumerate(data[field + 1 : field + 11], field + 2):
            number |= (byte & 0x7F) << 7 * (position - field - 2)
            if byte < 0x80:
                break
        else:
            return None
        is_last = position + number == len(data)
        if not field:
            if tag[0] != _CHUNK_TAG or not is_last:
                return None
            start = position
        elif tag[0] == _PAYLOAD_TAG and is_last:
            return data[start:field], memoryview(data)[position:]
        elif tag[0] & 7 == _LENGTH_DELIMITED:
            position += number
    return None


def _varint(value: int) -> bytes:
    out = bytearray()
    while value > 0x7F:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def _read_progress(entries: Any) -> Progress:
    """Validate and convert a protobuf map of rank -> steps.

    Raises: MessageError if it has too many entries, or a rank or step count is out of range.
    """
    if len(entries) > MAX_LEARNERS:
        raise MessageError(f"progress has {len(entries)} ranks; the limit is {MAX_LEARNERS}")
    progress = dict(entries)
    if progress and (max(progress) >= MAX_LEARNERS or max(progress.values()) >= COUNT_LIMIT):
        raise MessageError("progress has a rank or step count that is out of range")
    return progress


_READERS: Final[Mapping[str, Callable[[Any], Any]]] = {
    "progress": lambda message: _read_progress(message.progress),
    "history": lambda message: _read_progress(message.history),
    "header": lambda message: _read_header(message.header),
    "memory": lambda message: read_fields(SharedMemory, message.memory) if message.HasField("memory") else None,
    "idle_seconds": lambda message: message.idle_seconds if message.HasField("idle_seconds") else None,
    "reason": lambda message: Reason(message.reason),
    "refused": lambda message: Reason(message.refused) if message.refused else None,
    "why": lambda message: Leaving(message.why),
    "detail": lambda message: message.detail[:MAX_DETAIL],
    "held": lambda message: tuple(message.held),
    "frozen": lambda message: tuple(message.frozen),
}
"""The fields of either protocol that are not taken as protobuf gives them."""
