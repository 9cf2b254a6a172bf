"""The factor on the learning rate of a rolling window, with which a ring moves by the sum of its learners' steps."""

from __future__ import annotations

import math
from typing import Final

from gala_worker.algorithms.ring import MIN_CONTRIBUTORS

MAX_RATE_FACTOR: Final = 8
"""The largest nominal factor on the rate. In simulation, rings of 32 gained nothing from a larger one."""
MAX_CORRECTED_FACTOR: Final = 2 * MAX_RATE_FACTOR
"""The same with the correction for mixing, which undoes just under half of a large ring's displacement."""


def choose_nominal_factor(contributors: float, mixes: float) -> float:
    """Return the factor on the learning rate that a learner would need if mixing undid no displacement.

    A ring moves by the mean of its n learners' displacements, and with the factor n by their sum. A slow learner
    counts as a fraction in n. The factor is at most a learner's `mixes` in an update, which average its noise away.
    """
    return min(contributors, max(mixes, MIN_CONTRIBUTORS), MAX_RATE_FACTOR)


def adapt_rate_factor(
    factor: float, kl: float, limit: float, *, nominal: float, retention: float, slowness: float = 1.0
) -> float:
    """Return the factor on the learning rate for the next update, from the last one's `factor` and mean KL.

        correction = 1 / clip(retention, nominal / MAX_CORRECTED_FACTOR, 1)
        exempt     = min(correction, slowness)
        change     = clip(exempt * sqrt(limit / kl), 1/2, 2)
        result     = clip(factor * change, exempt, nominal * correction)

    Mixing keeps only the share `retention` of the ring's displacement, so the aim is `nominal * correction`. The KL
    grows with the square of the factor, so `change` steers it to at most `exempt ** 2 * limit`.

    `slowness` is the ring's mean speed over this learner's, from 1 to 2; at 1, `exempt` is 1. A slow learner's KL comes
    mostly from the other learners' displacements, which their corrections have enlarged. Lowering its own rate would
    hardly lower that KL, and only give its data less influence on the model. `exempt` therefore raises its limit.
    """
    correction = 1 / min(1.0, max(retention, nominal / MAX_CORRECTED_FACTOR))
    exempt = min(correction, slowness)
    change = exempt * math.sqrt(limit / kl) if kl > 0 else 2.0 if kl == 0 else 0.5  # NaN lowers it
    return max(exempt, min(factor * min(2.0, max(0.5, change)), nominal * correction))
