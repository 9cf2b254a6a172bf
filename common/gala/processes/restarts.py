"""The restart rule of `gala run`, a pod's supervisor and the operator. It is pure; each of them has its own delays."""

from __future__ import annotations

from typing import Final, NamedTuple

EXIT_USAGE_ERROR: Final = 2
"""A worker's exit code for a configuration error."""
REFUSAL: Final = "; a restart would not help"
"""The end of the message of a configuration error that shows only in training. Every launcher reads that line."""
EARLY: Final = "; training had just begun"
"""The end of the message of an error that may be a glitch or a configuration error. Only restarts can tell."""
EARLY_RESTARTS: Final = 2
"""The restarts after which an `EARLY` error counts as a configuration error. Until a learner has trained, one does."""
GIL_ADVICE: Final = (
    "a long step can prevent the checkpoint if it is a custom trainer's, or native code that keeps Python's GIL; "
    "lower spec.checkpoint.everySeconds, or give a new run spec.environment.processes"
)
"""Follows the news that a learner was killed because it did not stop in time."""


class Failures(NamedTuple):
    """A learner's failures, as `runPolicy.backoffLimit` counts them."""

    number: int
    is_misconfigured: bool
    """Whether the last one is a configuration error, which a restart cannot fix."""

    def is_final(self, limit: int) -> bool:
        """Return whether the learner must not be restarted."""
        return self.is_misconfigured or self.number > limit


def count_failure(
    earlier: int, exit_code: int | None, *, was_healthy: bool, has_trained: bool, message: str = ""
) -> Failures:
    """Return a learner's failures after one more.

    Args:
        earlier: their number so far.
        exit_code: None if it is unknown, or the process could not be started.
        was_healthy: the process ran for `names.HEALTHY_SECONDS`, which clears the earlier failures unless it ended
            `EARLY`.
        has_trained: a learner of the run has trained, so the configuration works. Exit code 2 may then come from a
            passing outage, say of a data server or a package index, and counts like any other.
        message: the process's last line.
    """
    is_early = EARLY in message
    is_refused = exit_code == EXIT_USAGE_ERROR and (not has_trained or REFUSAL in message)
    is_repeated = is_early and earlier >= (EARLY_RESTARTS if has_trained else 1)
    return Failures(1 if was_healthy and not is_early else earlier + 1, is_refused or is_repeated)


def may_be_misconfigured(exit_code: int | None, message: str) -> bool:
    """Return whether an exit blames the configuration, so that its last line has the remedy."""
    return exit_code == EXIT_USAGE_ERROR or EARLY in message
