"""Payload handling: buffers in the wire precision, chunking, reassembly and validation.

Shapes: N is the length of the flat parameter vector.
"""

from __future__ import annotations

import math
import sys
import weakref
from collections.abc import Callable, Iterator
from typing import Any, Protocol

import torch
from torch import Tensor

from gala.errors import MessageError
from gala_worker.transport.messages import CHUNK_BYTES, BaseChunk, Precision

if sys.byteorder != "little":
    raise ImportError("GALA needs a little-endian machine: parameters are sent without byte swapping")

DTYPES = {Precision.FLOAT32: torch.float32, Precision.BFLOAT16: torch.bfloat16}


def new_buffer(num_elements: int, precision: Precision, *, pinned: bool = False) -> Tensor:
    """Allocate an uninitialised vector [N] in the wire precision. `pinned` speeds up copies from a GPU."""
    return torch.empty(num_elements, dtype=DTYPES[precision], pin_memory=pinned)


class BufferPool:
    """Buffers of one size, each of which returns to the pool when its last view is dropped, on whichever thread.

    New pages for every message of a large model would cost more than its copy.
    """

    def __init__(self, num_bytes: int, precision: Precision | None = None, *, pinned: bool = False) -> None:
        """Without a `precision`, the buffers hold bytes."""
        self._num_bytes, self._dtype, self._pinned = num_bytes, DTYPES[precision] if precision else torch.uint8, pinned
        self.free: list[Tensor] = []
        """The idle buffers. Only the thread that calls `take` may remove some."""

    def take(self) -> Tensor:
        """Return a vector with arbitrary contents."""
        kept = (
            self.free.pop() if self.free else torch.empty(self._num_bytes, dtype=torch.uint8, pin_memory=self._pinned)
        )
        lent = kept.numpy()  # every view of the result keeps this object alive
        weakref.finalize(lent, self.free.append, kept)
        return torch.from_numpy(lent).view(self._dtype)


def as_bytes(buffer: Tensor) -> memoryview:
    """Return a writable, zero-copy view of a CPU vector's bytes."""
    raw: Any = buffer.view(torch.uint8).numpy()
    return memoryview(raw)


def is_finite(buffer: Tensor) -> bool:
    """Return whether all elements are finite. Usually takes one pass over [N] and no temporary."""
    # Any NaN or infinity makes the sum non-finite, so the exact check is needed only if the sum overflows.
    # Sum in the buffer's dtype: summing bfloat16 as float32 would convert the whole buffer first.
    return math.isfinite(torch.sum(buffer).item()) or bool(torch.isfinite(buffer).all())


def num_chunks(num_bytes: int) -> int:
    """Return the number of chunks for a message of this size; at least 1."""
    return max(1, -(-num_bytes // CHUNK_BYTES))


class Sized(Protocol):
    """A message header that states the payload size."""

    @property
    def num_bytes(self) -> int:
        """The size of the whole payload."""


def split[H: Sized, P](
    payload: memoryview, header: H, make: Callable[[int, int, memoryview, H | None], P]
) -> Iterator[P]:
    """Yield a message's chunks as views into `payload`. Each is built by `make(index, count, payload, header)`."""
    count = num_chunks(len(payload))
    for index in range(count):
        part = payload[index * CHUNK_BYTES : (index + 1) * CHUNK_BYTES]
        yield make(index, count, part, header if index == 0 else None)


class Reassembler[H: Sized]:
    """Reassembles consecutive chunked messages into buffers, checking their order and size.

    After a MessageError the caller must close the stream.
    """

    def __init__(self, num_bytes: int, after: int = 0) -> None:
        """Accept only messages of exactly `num_bytes` whose number is greater than `after`."""
        self._num_bytes = num_bytes
        self._count = num_chunks(num_bytes)
        self._arriving: tuple[H, Tensor] | None = None
        self._next = 0
        self.number = after
        """The number of the current or most recent message."""

    @property
    def in_progress(self) -> bool:
        """Whether a message is partly received."""
        return self._arriving is not None

    def _check_first(self, chunk: BaseChunk[H]) -> H:
        if chunk.index != 0 or chunk.header is None:
            raise MessageError(f"message {chunk.number} starts with chunk {chunk.index}; expected chunk 0 and a header")
        if chunk.header.num_bytes != self._num_bytes or chunk.count != self._count:
            size = f"{chunk.header.num_bytes} bytes in {chunk.count} chunks"
            raise MessageError(f"message has {size}; expected {self._num_bytes} bytes in {self._count}")
        if chunk.number <= self.number:
            raise MessageError(f"message {chunk.number} is out of order: it follows message {self.number}")
        return chunk.header

    def discard(self) -> None:
        """Drop a partly received message, because its stream has ended."""
        self._arriving = None

    def skip(self, number: int, num_bytes: int) -> None:
        """Record a message that arrived through shared memory. Raises: MessageError for a wrong order or size."""
        if self.in_progress or number <= self.number:
            raise MessageError(f"message {number} is out of order: it follows or interrupts message {self.number}")
        if num_bytes != self._num_bytes:
            raise MessageError(f"message has {num_bytes} bytes; expected {self._num_bytes}")
        self.number = number

    def add(self, chunk: BaseChunk[H], allocate: Callable[[H], Tensor]) -> tuple[H, Tensor] | None:
        """Store a chunk. Return the header and the buffer if it completes the message.

        `allocate` gives the buffer, and is called only for a valid first chunk. Raises: MessageError.
        """
        if self._arriving is None:
            header = self._check_first(chunk)
            self._arriving, self.number, self._next = (header, allocate(header)), chunk.number, 0
        if chunk.number != self.number or chunk.index != self._next or chunk.count != self._count:
            raise MessageError(f"chunk {chunk.index} of message {chunk.number} is out of order")
        if chunk.index and chunk.header is not None:
            raise MessageError("message has a second header")
        start = self._next * CHUNK_BYTES
        end = min(start + CHUNK_BYTES, self._num_bytes)
        if len(chunk.payload) != end - start:
            raise MessageError(f"chunk has {len(chunk.payload)} bytes; expected {end - start}")
        as_bytes(self._arriving[1])[start:end] = chunk.payload
        self._next += 1
        if self._next < self._count:
            return None
        complete, self._arriving = self._arriving, None
        return complete
