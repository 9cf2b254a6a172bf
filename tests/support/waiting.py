"""Waiting for a condition that comes true sooner or later, on a machine that may be busy."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

PATIENCE_SECONDS = 120.0
"""The longest that a test waits for a condition."""


def eventually(condition: Callable[[], object], seconds: float = PATIENCE_SECONDS, pause: float = 0.005) -> None:
    """Returns as soon as the condition is true; fails when it is not in time."""
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"not within {seconds:g} s"
        threading.Event().wait(pause)
