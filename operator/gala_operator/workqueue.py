"""The work queue: it de-duplicates keys, and hands each to one worker task at a time.

A key that is added while it is being processed is processed again afterwards. Urgent keys (a lost pod) come before
watch events, and routine keys (polls, resyncs) come last, so that a busy operator still replaces a pod at once.

A failed key is retried with exponential back-off; `add_after` is for deadlines. The queue belongs to one event loop.
"""

from __future__ import annotations

import asyncio
import enum
import logging
import random
from collections.abc import Awaitable, Callable, Hashable
from typing import Final

from gala.errors import GalaError

log = logging.getLogger(__name__)


type Handler[K] = Callable[[K], Awaitable[float | None]]
"""Processes a key. Returns a requeue delay in seconds, or None for no requeue."""

FIRST_BACK_OFF_SECONDS: Final = 0.25
MAX_BACK_OFF_SECONDS: Final = 60.0
ROUTINE_BACK_OFF_SECONDS: Final = 10.0
"""Delay of routine adds for a failing key, so that a lasting refusal is not retried after every poll."""
FAIR_TURN: Final = 8
"""Every nth turn goes to the key that has waited longest, whatever its urgency."""


class _Urgency(enum.IntEnum):
    URGENT = 0
    EVENT = 1
    ROUTINE = 2


class WorkQueue[K: Hashable]:
    """A de-duplicating priority queue that serialises work per key."""

    def __init__(self, *, waited: Callable[[float], None] = lambda seconds: None) -> None:
        """`waited` is called with the seconds that each key waited for a worker."""
        self._waited = waited
        self._ready: dict[_Urgency, dict[K, None]] = {urgency: {} for urgency in _Urgency}
        """Ready keys by urgency, in insertion order."""
        self._turns = 0
        self._added: dict[K, tuple[float, _Urgency]] = {}
        """Pending keys with their time of addition and urgency, including keys that are still being processed."""
        self._busy: set[K] = set()
        """Keys that are being processed."""
        self._due: dict[K, asyncio.TimerHandle] = {}
        """Delayed keys and their timers."""
        self._failures: dict[K, int] = {}
        self._logged: dict[K, str] = {}
        """The last expected error of each failing key; it is logged once, however often it repeats."""
        self._wakeup = asyncio.Event()

    def __len__(self) -> int:
        """Return the number of keys waiting for a worker, not counting delayed ones."""
        return len(self._added)

    def add(self, key: K) -> None:
        """Add a key. If it is being processed, it is processed again afterwards."""
        self._add(key, _Urgency.EVENT)

    def add_urgent(self, key: K) -> None:
        """Add a key ahead of all others."""
        self._add(key, _Urgency.URGENT)

    def add_routine(self, key: K) -> None:
        """Add a key behind all others; if it is failing, after `ROUTINE_BACK_OFF_SECONDS`."""
        if key in self._failures:
            self.add_after(key, ROUTINE_BACK_OFF_SECONDS)
        else:
            self._add(key, _Urgency.ROUTINE)

    def _add(self, key: K, urgency: _Urgency) -> None:
        since, known = self._added.get(key, (asyncio.get_running_loop().time(), None))
        if known is not None and known <= urgency:
            return
        self._added[key] = since, urgency
        if key in self._busy:
            return
        if known is not None:
            del self._ready[known][key]
        self._ready[urgency][key] = None
        self._wakeup.set()

    def add_after(self, key: K, seconds: float) -> None:
        """Add a key after a delay, unless it is already due earlier."""
        loop = asyncio.get_running_loop()
        if key not in self._due or loop.time() + seconds < self._due[key].when():
            self._drop_delay(key)
            self._due[key] = loop.call_later(seconds, self._end_delay, key)

    def _end_delay(self, key: K) -> None:
        del self._due[key]
        self.add(key)

    def _drop_delay(self, key: K) -> None:
        if timer := self._due.pop(key, None):
            timer.cancel()

    def retry(self, key: K) -> float:
        """Requeue a failed key and return its back-off, which doubles until `forget`."""
        failures = self._failures.get(key, 0)
        self._failures[key] = failures + 1
        seconds = min(FIRST_BACK_OFF_SECONDS * 2.0 ** min(failures, 30), MAX_BACK_OFF_SECONDS)
        seconds *= random.uniform(0.8, 1.2)  # jitter spreads keys that failed together
        self.add_after(key, seconds)
        return seconds

    def forget(self, key: K) -> None:
        """Reset a key's back-off after a success."""
        self._failures.pop(key, None)
        self._logged.pop(key, None)

    async def get(self) -> K:
        """Return the next key; the caller must call `done`. Its pending delay is dropped, as the handler sets a new
        one.
        """
        while not any(self._ready.values()):
            self._wakeup.clear()
            await self._wakeup.wait()
        key = self._next()
        self._waited(asyncio.get_running_loop().time() - self._added.pop(key)[0])
        self._drop_delay(key)
        self._busy.add(key)
        return key

    def done(self, key: K) -> None:
        """Mark a key as processed, successfully or not."""
        self._busy.discard(key)
        if key in self._added:
            self._ready[self._added[key][1]][key] = None
            self._wakeup.set()

    async def work(self, handle: Handler[K], *, workers: int) -> None:
        """Pass keys to `handle` on `workers` concurrent tasks, until cancelled.

        An exception is logged, and its key is retried with back-off.
        """
        async with asyncio.TaskGroup() as group:
            for number in range(workers):
                group.create_task(self._worker(handle), name=f"reconcile-{number}")

    async def _worker(self, handle: Handler[K]) -> None:
        while True:
            key = await self.get()
            try:
                delay = await handle(key)
                self.forget(key)
                if delay is not None:
                    self.add_after(key, delay)
            except GalaError as error:  # expected, such as a quota's refusal: a traceback would add nothing
                seconds = self.retry(key)
                if self._logged.get(key) != str(error):
                    self._logged[key] = str(error)
                    log.warning("%s failed, retrying with back-off from %.1f s: %s", key, seconds, error)
            except Exception:
                log.exception("%s failed, retrying within %.1f s", key, self.retry(key))
            finally:
                self.done(key)

    def _next(self) -> K:
        self._turns += 1
        heads = [next(iter(keys)) for keys in self._ready.values() if keys]
        key = min(heads, key=self._added.__getitem__) if self._turns % FAIR_TURN == 0 else heads[0]
        del self._ready[self._added[key][1]][key]
        return key
