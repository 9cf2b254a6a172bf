"""A second chance for a simulator that fails to start with the numbers that it drew from the global RNGs.

Those RNGs are seeded, so two runs with the same seed draw the same "random" port or file name, and the second fails.
Leaving them unseeded would make every environment that draws its layout from them irreproducible. So the seeded draws
come first, and others only after a failure.
"""

from __future__ import annotations

import random
import secrets
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import numpy as np

from gala.errors import GalaError, describe_exception
from gala_worker.environments.creation.connections import ConnectionWatch
from gala_worker.environments.creation.readiness import wait_until_ready
from gala_worker.system.notices import notify
from gala_worker.system.user_code.seeding import seed_global_rngs

RETRIES: Final = 2


class Redraw:
    """Watches the start of one simulator: its creation, and then its first reset."""

    def __init__(self, environment_id: str, seed: int | None = None) -> None:
        """`seed` is that of the global RNGs at its creation."""
        self._id, self._seed = environment_id, seed
        self._has_drawn = False
        self._connections = ConnectionWatch()

    def attempt[T](self, action: Callable[[], T], retry: Callable[[], T], errors: type[Exception] = Exception) -> T:
        """Return the result of `action`, or of `retry` if that fails after drawing numbers, or its server is not ready.

        Raises: the error of `action`, if the retries fail too. Otherwise as `wait_until_ready`.
        """

        def begin_again() -> T:
            if self._seed is not None:
                seed_global_rngs(self._seed)
            return self._attempt(retry, retry, errors)

        return wait_until_ready(self._id, lambda: self._attempt(action, retry, errors), begin_again)

    def _attempt[T](self, action: Callable[[], T], retry: Callable[[], T], errors: type[Exception]) -> T:
        before = _read_states()
        try:
            with self._connections.watch():
                result = action()
        except errors as error:
            if isinstance(error, GalaError) or not (self._has_drawn or _read_states() != before):
                raise
            for _ in range(RETRIES):
                seed_global_rngs(secrets.randbits(63))
                with suppress(Exception), self._connections.watch():
                    result = retry()
                    break
            else:
                raise
            notify(
                f"{self._id} started only with other random numbers than its seed gives, so what it drew at its start "
                "is not repeatable; if that was a port, derive it from a parameter simulator_index. The error was: "
                f"{describe_exception(error)}",
                source=__name__,
            )
        self._has_drawn |= _read_states() != before
        return result


def _read_states() -> tuple[Any, ...]:
    of_numpy: Any = np.random.get_state()
    return random.getstate(), of_numpy[1].tobytes(), of_numpy[2]
