"""The hub's bounded, fair queue of contributions. Nothing here locks; the owner holds its lock around every call."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

from gala_worker.baselines.hub.messages import MAX_UNPROCESSED


@dataclass(slots=True, eq=False)
class Contribution:
    """One complete gradient or rollout from an actor."""

    rank: int
    incarnation: int
    """The incarnation of the actor process, which may have exited since."""
    serial: int
    version: int
    """The version of the parameters that produced it."""
    steps: int
    """The number of steps in it."""
    payload: memoryview
    """Exactly `contribution_bytes`, writable."""
    received_at: float
    """`time.monotonic()` when it was complete."""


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

    def put(self, contribution: Contribution) -> None:
        """Add a contribution. If the rank's queue is full, evict its oldest, left by an earlier process."""
        self._waiting.setdefault(contribution.rank, deque(maxlen=MAX_UNPROCESSED)).append(contribution)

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
