"""The limit of one write per second and key, which Google Cloud Storage and Cloudflare R2 document.

It is kept for all S3 servers, since an endpoint does not tell its provider. A process knows only its own writes, and
those of others that it has collided with.
"""

from __future__ import annotations

import threading
import time
from typing import Final

INTERVAL_SECONDS: Final = 1.0
PACED_SCHEMES: Final = ("s3://", "gs://")

_free_at: Final[dict[str, float]] = {}
"""The monotonic time from which an object may be written again, by its URI."""
_lock: Final = threading.Lock()


def wait_for_turn(uri: str) -> None:
    """Sleep until the object at `uri` may be written."""
    while (left := _free_at.get(uri, 0.0) - time.monotonic()) > 0:
        time.sleep(left)


def note_write(uri: str, intervals: float = 1.0) -> None:
    """Record that the object at `uri` has just been written, and keep further writes off for so many intervals."""
    if uri.startswith(PACED_SCHEMES):
        now = time.monotonic()
        with _lock:
            for expired in [each for each, free_at in _free_at.items() if free_at <= now]:
                del _free_at[expired]
            _free_at[uri] = now + intervals * INTERVAL_SECONDS
