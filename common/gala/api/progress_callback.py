"""The argument `callback` of `gala.train` and `gala.submit`, and the warnings that both print."""

from __future__ import annotations

import sys
from collections.abc import Callable

from gala.errors import UsageError


def prepare_callback[Run](caller: str, callback: Callable[[Run], object] | None) -> Callable[[Run], None] | None:
    """Return a function that calls `callback`, and warns once if it returns False, as Stable-Baselines3's do to stop.

    Raises: UsageError if it is not callable.
    """
    if callback is None:
        return None
    remedy = "classes that run inside the learners go into callbacks=[...]"
    if not callable(callback):
        raise UsageError(f"{caller}: callback must be a function that takes the run, got {callback!r:.80}; {remedy}")
    if isinstance(callback, type) and any(name.startswith("on_") for name in dir(callback)):
        warn(f"{caller}: the callback {callback.__name__} is called with the run, and its methods are not; {remedy}")
    has_warned = False

    def call(run: Run) -> None:
        nonlocal has_warned
        result = callback(run)
        if type(result).__name__ == "bool" and not result and not has_warned:  # NumPy's bool has this name too
            has_warned = True
            warn(
                f"{caller}: the callback returned False, which has no effect; call run.finish() in it to end the run "
                "with its final model and score"
            )

    return call


def warn(message: str) -> None:
    """Print a warning, also with `progress=False`."""
    sys.stderr.write(f"warning: {message}\n")
