"""A shared-memory mailbox that replaces stream frames between two learners on one machine.

Each stream frame wakes two threads in both processes, and each message needs two frames: its handle and its
acknowledgement. Neither is needed until the other side next uses it. So the sender posts the handle in the mailbox,
which the receiver's learner polls before mixing, and the receiver writes its acknowledgement there, which the sender's
learner polls when it offers. A side that blocks sets a flag, and the other side then uses the stream.

A wake-up must not be lost if one side posts or acknowledges just as the other starts to wait. Each side therefore
writes its field, executes a memory fence, and then reads the other's field, so that at least one of them sees the
other's write. The fence is needed because x86-64 may reorder a store after later loads (its only reordering).

`out_peers` and `in_peers` use the mailbox; `transport.shared_memory` provides its memory.
"""

from __future__ import annotations

import mmap
import os
import platform
import secrets
import threading
from typing import Final

from gala.errors import GossipError
from gala.names import MAX_LEARNERS
from gala_worker.transport.messages import SharedMemory
from gala_worker.transport.shared_memory import SharedSegment, map_segment

ORDERED_STORES: Final = platform.machine() in ("x86_64", "AMD64")
"""Whether other processes see stores in program order. If not, mailboxes are not used for signalling."""
_TOKEN_BYTES: Final = 16
_DONE, _ACK_IS_AWAITED, _POSTED, _POSTED_AT, _MESSAGE_IS_AWAITED, _FRAME_BYTES, _NUMBERS = range(7)
_FRAME_AT: Final = _TOKEN_BYTES + 8 * _NUMBERS
_BYTES: Final = _FRAME_AT + 256 + 32 * MAX_LEARNERS
"""Large enough for a handle with the progress map and the history of the largest run."""


class Mailbox:
    """The mailbox of one stream. Each field has a single writer and is written atomically."""

    def __init__(self, memory: mmap.mmap) -> None:
        self._frame = memoryview(memory)[_FRAME_AT:]
        self._numbers = memoryview(memory)[_TOKEN_BYTES:_FRAME_AT].cast("Q")
        self._fence = threading.Lock()

    def _write(self, index: int, number: int) -> None:
        """Store a field, then fence: the store is visible to the other process before this one's next load."""
        self._numbers[index] = number
        # Acquiring a Python lock (a futex or semaphore) executes a locked instruction, which is a full fence on x86-64.
        # The mailbox has a separate lock because re-entering the peer's condition would execute no such instruction.
        with self._fence:
            pass

    # ---------------------------------------------------------------- the sender writes, the receiver reads

    def post(self, version: int, frame: bytes, now: float) -> None:
        """Post an encoded shared-memory handle. The previous one must have been acknowledged.

        If `message_is_awaited` reads False afterwards, the receiver will poll again before it blocks.
        """
        self._frame[: len(frame)] = frame
        self._numbers[_POSTED_AT] = int(now * 1e9)
        self._numbers[_FRAME_BYTES] = len(frame)
        self._write(_POSTED, version)  # written last, so that a reader that sees it also sees the fields above

    @property
    def posted(self) -> int:
        """The version of the last posted message; 0 if none."""
        return self._numbers[_POSTED]

    @property
    def posted_at(self) -> float:
        """The sender's clock at the last post, in seconds. On Linux all processes share this clock."""
        return self._numbers[_POSTED_AT] / 1e9

    def read(self) -> bytes:
        """Return the posted frame's bytes, unvalidated."""
        return bytes(self._frame[: self._numbers[_FRAME_BYTES]])

    @property
    def ack_is_awaited(self) -> bool:
        """Whether the sender has another message queued and needs the acknowledgement on the stream."""
        return self._numbers[_ACK_IS_AWAITED] != 0

    @ack_is_awaited.setter
    def ack_is_awaited(self, value: bool) -> None:
        self._write(_ACK_IS_AWAITED, value)

    # ---------------------------------------------------------------- the receiver writes, the sender reads

    @property
    def done(self) -> int:
        """The version of the last acknowledged message, whether shared or chunked; 0 if none."""
        return self._numbers[_DONE]

    @done.setter
    def done(self, version: int) -> None:
        self._write(_DONE, version)

    @property
    def message_is_awaited(self) -> bool:
        """Whether the receiver's learner is blocked and not polling."""
        return self._numbers[_MESSAGE_IS_AWAITED] != 0

    @message_is_awaited.setter
    def message_is_awaited(self, value: bool) -> None:
        self._write(_MESSAGE_IS_AWAITED, value)


class SenderMailbox(Mailbox):
    """The sender's mailbox, advertised in its hello. A receiver that can map it can also map the sender's snapshots."""

    def __init__(self) -> None:
        """Allocate the mailbox. Raises: OSError if shared memory is unavailable."""
        self._segment = SharedSegment(_BYTES)
        token = secrets.token_bytes(_TOKEN_BYTES)
        self._segment.memory[:_TOKEN_BYTES] = token
        self.address: Final = SharedMemory(os.getpid(), self._segment.descriptor, token)
        super().__init__(self._segment.memory)


def open_mailbox(address: SharedMemory) -> Mailbox:
    """Map a neighbour's mailbox. Raises: GossipError if it is not accessible from this process."""
    memory = map_segment(address.process, address.descriptor, _BYTES)
    if memory[:_TOKEN_BYTES] != address.token:
        raise GossipError(f"mailbox token mismatch: local process {address.process} is not the neighbour")
    return Mailbox(memory)
