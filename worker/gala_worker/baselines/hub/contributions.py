"""The hub's bounded, fair queue of contributions, and their buffer pool.

Nothing here locks; the owner holds its lock around every call. Memory is limited to `MAX_UNPROCESSED` buffers per
actor, plus those that the learner has taken and not yet released.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from gala_worker.baselines.hub.messages import MAX_UNPROCESSED


@dataclass(slots=True, eq=False)
class Contribution:
    """One complete gradient or rollout from an actor. Call `release` to recycle its memory."""

    rank: int
    incarnation: int
    """The incarnation of the actor process, which may have exited since."""
    serial: int
    version: int
    """The version of the parameters that produced it."""
    steps: int
    """The number of steps in it."""
    payload: memoryview
    """Exactly `contribution_bytes`, writable. Invalid after `release`."""
    received_at: float
    """`time.monotonic()` when it was complete."""
    give_back: Callable[[bytearray], None]
    buffer: bytearray | None

    def release(self) -> None:
        """Recycle the payload's buffer. Optional, thread-safe and idempotent."""
        buffer, self.buffer = self.buffer, None
        if buffer is not None:
            self.payload = memoryview(b"")
            self.give_back(buffer)


class BufferPool:
    """A pool of equally sized byte buffers."""

    def __init__(self, num_bytes: int) -> None:
        self._num_bytes = num_bytes
        self._free: list[bytearray] = []
        self.keep = 0
        """The maximum number of free buffers to retain."""

    def acquire(self) -> bytearray:
        """Return a buffer with arbitrary contents."""
        return self._free.pop() if self._free else bytearray(self._num_bytes)

    def give_back(self, buffer: bytearray) -> None:
        """Return a buffer to the pool, or drop it if the pool is full."""
        if len(self._free) < self.keep:
            self._free.append(buffer)


class ContributionQueue:
    """A queue of contributions: FIFO per actor, round-robin between actors."""

    def __init__(self) -> None:
        self._waiting: dict[int, deque[Contribution]] = {}
        self._served: dict[int, int] = {}
        self._turn = 0

    def __len__(self) -> int:
        return sum(len(queue) for queue in self._waiting.values())

    def held(self, rank: int, incarnation: int) -> tuple[int, ...]:
        """Return the serials of the queued contributions from one actor process."""
        return tuple(c.serial for c in self._waiting.get(rank, ()) if c.incarnation == incarnation)

    def put(self, contribution: Contribution) -> Contribution | None:
        """Add a contribution. If the rank's queue is full, evict and return its oldest, left by an earlier process."""
        queue = self._waiting.setdefault(contribution.rank, deque())
        displaced = queue.popleft() if len(queue) >= MAX_UNPROCESSED else None
        queue.append(contribution)
        return displaced

    def take(self) -> Contribution | None:
        """Remove and return a contribution of the least recently served actor. Ties go to the earliest arrival."""
        waiting = [queue for queue in self._waiting.values() if queue]
        if not waiting:
            return None
        queue = min(waiting, key=lambda queue: (self._served.get(queue[0].rank, 0), queue[0].received_at))
        contribution = queue.popleft()
        self._turn += 1
        self._served[contribution.rank] = self._turn
        return contribution
