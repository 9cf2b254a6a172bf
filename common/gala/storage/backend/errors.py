"""The errors of object storage, and retries with back-off. No message contains a credential."""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Callable
from typing import Final

from gala.errors import GalaError, UsageError

log = logging.getLogger(__name__)

MAX_BACKOFF_SECONDS: Final = 15.0


class StorageError(GalaError):
    """The storage is unreachable or failing; a retry may help."""


class ThrottledError(StorageError):
    """The storage has not carried out the request, because it gets too many."""


class DeleteDeniedError(StorageError):
    """The storage responds, but does not permit or implement a deletion. A run can go on without it."""


class StorageRefusedError(UsageError):
    """A retry will not help: the credentials or the bucket are wrong, or the location belongs to another run."""


class RequestRefusedError(StorageRefusedError):
    """The storage responds, but does not permit or implement this kind of request."""


def backoff_seconds(failures: int, longest: float = MAX_BACKOFF_SECONDS) -> float:
    """Return the pause after this many consecutive failures. It is jittered, so that learners do not retry together."""
    return min(0.5 * 2.0 ** min(failures, 16), longest) * random.SystemRandom().uniform(0.5, 1.0)


def retry[Result](
    action: Callable[[], Result],
    *,
    report: Callable[[str], object] = log.warning,
    should_stop: Callable[[], bool] = lambda: False,
) -> Result:
    """Call `action` until it raises no StorageError, and report each different error once.

    Raises: the last StorageError, once `should_stop` returns True.
    """
    import tenacity  # slow to import, and most commands need no storage

    reported = ""

    def report_and_wait(state: tenacity.RetryCallState) -> bool:
        """Return whether to give up. The pause is made here, so that no request follows a stop."""
        nonlocal reported
        if (message := str(state.outcome and state.outcome.exception())) != reported:
            report(f"{message}; retrying")
        reported = message
        until = time.monotonic() + backoff_seconds(state.attempt_number)
        while not should_stop():
            if (left := until - time.monotonic()) <= 0:
                return False
            time.sleep(min(left, 0.1))  # `should_stop` can only be polled
        return True

    outage = tenacity.retry_if_exception_type(StorageError)
    return tenacity.Retrying(retry=outage, stop=report_and_wait, reraise=True)(action)
