"""The frequency of exchanges for a learner that could exchange after every optimiser step."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

SHARE_PER_LEARNER: Final = 0.025
MAX_SHARE: Final = 0.15
"""The share of a learner's time that its exchanges may take. A larger ring needs more of them, and gains more."""
MAX_SAVED_SECONDS: Final = 0.05
"""The unused CPU time that carries over. Without a bound, a pause would be followed by a flood of messages."""


def read_own_seconds() -> float:
    """Return a clock for the calling thread that stands still while it waits for a core, where Linux tells that.

    On a busy machine, exchanges would otherwise take a multiple of their share of the CPU time.
    """
    try:
        with open("/proc/thread-self/schedstat", "rb", buffering=0) as file:  # noqa: PTH123 Path costs as much again
            return time.monotonic() - int(file.read(100).split()[1]) / 1e9
    except OSError:
        return time.monotonic()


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

    def is_due(self, learners: int) -> bool:
        """Return whether the earlier exchanges are paid for, in a ring of that many learners."""
        now, share = self._clock(), min(MAX_SHARE, SHARE_PER_LEARNER * learners)
        self._balance = min(MAX_SAVED_SECONDS, self._balance + share * (now - self._filled_at))
        self._filled_at = now
        return self._balance >= 0

    @contextmanager
    def charging(self) -> Iterator[None]:
        """Charge the CPU time of the block, which makes an exchange, and the transport's since the last one."""
        began = self._cpu_clock()
        yield
        self._balance -= self._cpu_clock() - began
        read, self._charged_seconds, charged = self._transport_seconds, self._transport_seconds, self._charged_seconds
        if read is not None and charged is not None:
            self._balance -= read - charged

    def read_transport_clock(self) -> None:
        """Note the CPU time of the calling thread, which must be the transport's. Over gRPC it has most of the cost."""
        self._transport_seconds = self._cpu_clock()
