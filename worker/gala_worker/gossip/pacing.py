"""The limits on the frequency of a learner's offers, in CPU time and in bytes, and the pace of others' messages."""

from __future__ import annotations

import math
import statistics
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from gala_worker.transport.messages import CHUNK_BYTES, Chunk

SHARE_PER_LEARNER: Final = 0.025
MAX_SHARE: Final = 0.15
"""The share of a learner's time that its exchanges may take. A larger ring needs more of them, and gains more."""
UPDATE_SHARE: Final = 1 / 3
"""The same if it exchanges only after whole updates."""
MAX_SAVED_SECONDS: Final = 0.05
"""The unused CPU time that carries over. Without a bound, a pause would be followed by a flood of messages."""
MAX_DEBT_SECONDS: Final = 1.0
"""The debt that carries over. Exchanges that are made whatever they cost would let it grow without a bound."""
MAX_SAVED_TRAFFIC_SECONDS: Final = 1.0
"""The same for bytes."""
NUM_INTERVALS: Final = 9
"""An in-peer's pace is the median of this many intervals, so that its pauses do not count."""
DELAY_DECAY: Final = 0.02
"""The seconds by which the known delay falls in a second. It would otherwise circle the ring after a link recovers."""
MAX_DELAY_SECONDS: Final = 600.0


def read_own_seconds() -> float:
    """Return a clock for the calling thread that stands still while it waits for a core, where Linux tells that.

    On a busy machine, exchanges would otherwise take a multiple of their share of the CPU time.
    """
    try:
        with open("/proc/thread-self/schedstat", "rb", buffering=0) as file:  # noqa: PTH123 Path costs as much again
            return time.monotonic() - int(file.read(100).split()[1]) / 1e9
    except OSError:
        return time.monotonic()


def choose_share(learners: int, *, is_frequent: bool) -> float:
    """Return the share of a learner's time that its exchanges may take."""
    return min(MAX_SHARE, SHARE_PER_LEARNER * learners) if is_frequent else UPDATE_SHARE


class ExchangePacer:
    """A token bucket of CPU time, which fills as the learner computes or sleeps. Owned by the learner thread.

    Small networks and slow simulators therefore exchange at every opportunity, and large networks as often as they can
    afford.
    """

    def __init__(
        self, clock: Callable[[], float] = read_own_seconds, cpu_clock: Callable[[], float] = time.thread_time
    ) -> None:
        self._clock, self._cpu_clock = clock, cpu_clock
        self._balance, self._filled_at = 0.0, clock()
        self._transport_seconds: float | None = None
        self._charged_seconds: float | None = None

    def is_due(self, share: float) -> bool:
        """Return whether the earlier exchanges are paid for, with that share of the time."""
        if self._balance <= 0:  # reading the clock would take a twentieth of a small network's update
            now = self._clock()
            self._balance = min(MAX_SAVED_SECONDS, self._balance + share * (now - self._filled_at))
            self._filled_at = now
        return self._balance >= 0

    @contextmanager
    def charging(self) -> Iterator[None]:
        """Charge the CPU time of the block, which makes an exchange, and the transport's since the last one."""
        began = self._cpu_clock()
        yield
        self._balance = max(self._balance, -MAX_DEBT_SECONDS) - (self._cpu_clock() - began)
        read, self._charged_seconds, charged = self._transport_seconds, self._transport_seconds, self._charged_seconds
        if read is not None and charged is not None:
            self._balance -= read - charged

    def read_transport_clock(self) -> None:
        """Note the CPU time of the calling thread, which must be the transport's. Over gRPC it has most of the cost."""
        self._transport_seconds = self._cpu_clock()


class ByteBudget:
    """A token bucket of bytes. A message may be sent once the earlier ones are paid for."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._balance, self._filled_at = 0.0, clock()

    def allows(self, bytes_per_second: float) -> bool:
        """Return whether the earlier messages are paid for at this rate, which may be infinite."""
        now = self._clock()
        earned = bytes_per_second * (now - self._filled_at) if now > self._filled_at else 0.0
        self._balance = min(bytes_per_second * MAX_SAVED_TRAFFIC_SECONDS, self._balance + earned)
        self._filled_at = now
        return self._balance >= 0

    def charge(self, num_bytes: int) -> None:
        """Pay for a message. One that was sent although it was not allowed replaces the debt."""
        self._balance = max(self._balance, 0.0) - num_bytes


class Transit:
    """The time that one stream's messages spend in the network, without the time that they wait for either learner.

    It is extrapolated from the median of the last chunks. So it is known before a large message is complete, and the
    pause of a process does not count.
    """

    def __init__(self, now: float) -> None:
        self.seconds = 0.0
        self.awaited_since = now
        """The time of the last chunk, or of the welcome or acknowledgement that has allowed the next one."""
        self._samples: deque[float] = deque(maxlen=NUM_INTERVALS)

    def add(self, chunk: Chunk, message_bytes: int, now: float) -> None:
        """Record a chunk's arrival."""
        idle_seconds = 0.0 if chunk.header is None else chunk.header.idle_seconds
        size = min(message_bytes, CHUNK_BYTES)
        if idle_seconds is not None and len(chunk.payload) == size:
            self._samples.append((now - self.awaited_since - idle_seconds) * message_bytes / size)
            self.seconds = statistics.median_low(self._samples) if len(self._samples) > 1 else 0.0
        self.awaited_since = now


class RingDelay:
    """The time of a message on the run's slowest link. Messages pass it on, since that link delays everyone's steps."""

    def __init__(self) -> None:
        self._zero_at = -math.inf

    def add(self, seconds: float, now: float) -> None:
        """Record a measured or reported delay."""
        self._zero_at = max(self._zero_at, now + min(seconds, MAX_DELAY_SECONDS) / DELAY_DECAY)

    def estimate(self, now: float) -> float:
        """Return the delay in seconds."""
        return max(0.0, self._zero_at - now) * DELAY_DECAY


class OfferInterval:
    """The interval between one in-peer's offers, including those that it left out because its last was not taken."""

    def __init__(self) -> None:
        self._last: tuple[int, float] | None = None
        self._intervals: deque[float] = deque(maxlen=NUM_INTERVALS)

    def add(self, version: int, offered_at: float) -> None:
        """Record a message. The interval is that of one version."""
        if self._last is not None and version > self._last[0]:
            self._intervals.append(max(0.0, offered_at - self._last[1]) / (version - self._last[0]))
        self._last = version, offered_at

    def estimate(self, since: float) -> float:
        """Return the interval in seconds. With a single message, it is the time from `since` until that one."""
        if self._intervals:
            return statistics.median(self._intervals)
        return math.inf if self._last is None or self._last[1] < since else self._last[1] - since
