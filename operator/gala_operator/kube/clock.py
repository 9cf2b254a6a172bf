"""The cluster's time, taken from the Date header of API responses.

Object timestamps are compared with this clock rather than the local one, which can be hours off on a node that has just
booted. Runs would otherwise exceed their deadline, or be deleted with their volumes by their TTL.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from typing import Final

TOLERANCE_SECONDS: Final = 2.0
"""Differences up to this are ignored: the header has whole seconds, and a response takes time."""


class ClusterClock:
    """Advances monotonically between responses. Before the first it shows the local time."""

    def __init__(self, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._monotonic = monotonic
        self._zero = time.time() - monotonic()

    def now(self) -> datetime:
        """Return the current time in UTC."""
        return datetime.fromtimestamp(self._zero + self._monotonic(), UTC)

    def sync(self, date: str | None) -> None:
        """Adjust the clock to the Date header of a response that has just arrived."""
        try:
            told = parsedate_to_datetime(date or "").timestamp()
        except ValueError, OverflowError:
            return
        if abs(told - self.now().timestamp()) > TOLERANCE_SECONDS:
            self._zero = told - self._monotonic()
