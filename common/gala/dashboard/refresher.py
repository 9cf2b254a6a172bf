"""Slow reads in the background, so that a frozen learner or an unreachable cluster never holds up the page."""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from gala.errors import GalaError

log = logging.getLogger(__name__)

WAIT_SECONDS: Final = 1.0
"""A request waits this long for the read that it has started, and then gets the previous result."""
CPU_SHARE: Final = 0.1
"""A read is repeated less often if it would take more than this share of a core, as that of a week's metrics does."""
FORGET_SECONDS: Final = 120.0


class Reading(NamedTuple):
    """The latest result of a read. Both fields are None until its first attempt has ended."""

    value: object = None
    """The result of the last attempt that succeeded."""
    error: Exception | None = None
    """The error of the last attempt."""


@dataclass(slots=True)
class _Entry:
    reading: Reading = field(default_factory=Reading)
    due: float = -math.inf
    """The `time.monotonic` from which the read is repeated; infinite while it runs."""


class Refresher:
    """Keeps the latest result of each read, and repeats a read only while somebody asks for it. Thread-safe."""

    def __init__(self) -> None:
        self._entries: dict[Hashable, _Entry] = {}
        self._lock = threading.Lock()

    def get(self, key: Hashable, read: Callable[[], object], seconds: float) -> Reading:
        """Return the latest result for `key`. `read` is called at most once in `seconds`, and never twice at once."""
        with self._lock:
            now = time.monotonic()
            self._entries = {name: each for name, each in self._entries.items() if each.due > now - FORGET_SECONDS}
            entry = self._entries.setdefault(key, _Entry())
            if now < entry.due:
                return entry.reading
            entry.due = math.inf
        # A daemon, because a request to a lost node can hang, and must not delay Ctrl-C.
        thread = threading.Thread(target=_refresh, args=(entry, read, now + seconds), name="refresh", daemon=True)
        thread.start()
        thread.join(WAIT_SECONDS)
        return entry.reading


def _refresh(entry: _Entry, read: Callable[[], object], due: float) -> None:
    try:
        entry.reading = Reading(read())
    except Exception as error:
        if not isinstance(error, GalaError | OSError) and repr(error) != repr(entry.reading.error):
            log.exception("the dashboard cannot read a run")
        entry.reading = Reading(entry.reading.value, error)
    entry.due = max(due, time.monotonic() + time.thread_time() / CPU_SHARE)
