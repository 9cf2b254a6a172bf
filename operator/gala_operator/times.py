"""Timestamps in Kubernetes's format: UTC and whole seconds, as in `2026-11-22T18:02:00Z`."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Final

MAX_MILLISECONDS: Final = 10**14
"""The year 5138."""


def format_time(time: datetime) -> str:
    """Format a time, dropping fractions of a second."""
    return time.astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def from_milliseconds(milliseconds: int) -> datetime:
    """Return the time of an incarnation, which counts milliseconds since the epoch."""
    return datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=min(milliseconds, MAX_MILLISECONDS))


def not_after(time: datetime | None, now: datetime) -> datetime:
    """Return a time from a status, or `now` if it is missing or a wrong clock put it in the future."""
    return min(time or now, now)
