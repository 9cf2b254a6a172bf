"""The pull of a correcting policy towards its controller, which fades as the critics earn trust.

The actor's loss gains, for each dimension of an action x in [-1, 1] whose mean before the tanh is m,

    NOISE_PULL * x^2 + pull * m^2,    pull = TRUST * (the critics' mean squared error) / (the steps learned from)

The errors of the critics' slopes have a variance of that form, so the policy follows only slopes that stand out from
them. A squared error of 0.25 after 4,000 steps gives a pull of 1. It acts on the mean, since a pull on the noise would
raise the temperature, and with that the critics' errors.
"""

from __future__ import annotations

import math
from typing import Final, SupportsFloat

from gala_worker.system.hardware.transfer import read_numbers

TRUST: Final = 16_000.0
NOISE_PULL: Final = 0.3
"""It keeps the first temperature from widening the noise while the critics are still flat."""
ERROR_RATE: Final = 0.1
"""The share by which the root mean squared error approaches that of a minibatch."""
MEASURED_MINIBATCHES: Final = 16
"""Trained critics' errors are measured on this many, before the first step. `TRUST` would undo the correction."""


class Pull:
    """One learner's pull. It follows from the critics' errors, so it is neither stored nor sent."""

    def __init__(self) -> None:
        self.weight = TRUST
        self._error: float | None = None
        self.awaited = 0
        """The calls of `follow` before `weight` may be used."""
        self.unread: list[tuple[SupportsFloat, int]] = []
        """Arguments of `follow` whose losses may still be on a GPU."""

    def forget(self) -> None:
        """Note that the critics are trained ones, whose errors this process has not seen."""
        self._error, self.awaited, self.unread = None, MEASURED_MINIBATCHES, []

    def catch_up(self) -> None:
        """Follow the `unread` losses. The host waits once for a GPU."""
        unread, self.unread = self.unread, []
        for loss, (_, steps) in zip(read_numbers([loss for loss, _ in unread]), unread, strict=True):
            self.follow(loss, steps)

    def follow(self, critic_loss: float, steps: int) -> None:
        """Take a minibatch's mean squared error into account, after the run has learned from that many `steps`."""
        self.awaited = max(0, self.awaited - 1)
        if math.isfinite(error := math.sqrt(critic_loss)):
            self._error = error if self._error is None else self._error + ERROR_RATE * (error - self._error)
            self.weight = TRUST * self._error**2 / max(steps, 1)
