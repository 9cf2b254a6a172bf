"""The loudness of a correction's noise, and the caution with limits, which both follow the harm in real steps.

A step does *harm* if it is beyond a bound, or ends its episode early and badly. Steps with almost no correction show
how often the controller itself does each kind, and a *mishap* is harm at more than `TOLERANCE` times that rate.
A learner that starts again begins quietly again, since the plant may have changed.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from gala.formats.limits import Bound
from gala.spec.learning import FIRST_STEPS
from gala_worker.algorithms.replay.steps.buffer import ReplayBuffer, Steps
from gala_worker.environments.infos import FLOAT32_ROUNDING

FIRST_LOUDNESS: Final = 0.1
MIN_LOUDNESS: Final = 0.05
LOG_LOUDNESS: Final = (-1.3, 1.2)
"""The range from which each period's factor on the noise is drawn, below a ceiling. Quiet periods show the model the
kinks close to the controller. Without loud ones it cannot tell a correction's effects from those of the states."""
QUIET: Final = 0.2
"""Steps are the controller's while their corrections are on average no larger than noise of this loudness."""
OUTGROWN: Final = 0.25
MAX_OUTGROWN_SHARE: Final = 1 / 3
"""Periods below this loudness are left out of the learning once they are at most this share of the steps."""
PERIOD: Final = 80
SIMULATOR_PERIOD: Final = 20
"""The steps of a period: of the run, and at least for each simulator, unless its episodes are shorter."""
GROWTH: Final = 0.5
"""After a period without a mishap, the ceiling may rise to loudness x (1 + GROWTH / (1 + the times it has fallen))."""
NEAR_FALL: Final = 1.25
MISHAP_FALL: Final = 3.0
"""The divisors after a period that has used half the room between the controller and a bound, and after a mishap."""
TOLERANCE: Final = 2.0
CAUTION_CHANGES: Final = (0.96, 1.25)
MAX_CAUTION: Final = 3.0
REWARD_SPREADS: Final = 4.0


class Exploration:
    """Reads a learner's new steps."""

    def __init__(self, bounds: Sequence[Bound], num_simulators: int, noise: float | None) -> None:
        """`noise` is that of a correction at a loudness of 1. Without a controller, all harm is a mishap."""
        self._most = np.array([bound.most + 2 * FLOAT32_ROUNDING * abs(bound.most) for bound in bounds])
        self._num_simulators, self._noise = num_simulators, noise
        self.loudness = self._ceiling = FIRST_LOUDNESS
        self.caution = 1.0
        """The factor on the limits' margins."""
        self._falls = self._age = self._longest = 0
        self._is_near = False
        self.forget()

    def forget(self) -> None:
        """Note that the buffer has other steps than those that have been read."""
        self._read: int | None = None
        self._quiet_steps, self._square = 0, 0.0
        """The controller's steps, and the recent corrections' mean square."""
        self._quiet_harm, self._debt = np.zeros((2, 1 + len(self._most)))
        """For each kind, the harm in those steps, and that in the others beyond its tolerance."""
        self._worst = np.full(len(self._most), np.nan)

    def follow(self, buffer: ReplayBuffer, rng: np.random.Generator, steps_left: int, learners: int = 1) -> None:
        """Update `loudness` and `caution`. The last period is quiet, since the stored model keeps its noise."""
        oldest = buffer.added - len(buffer)
        self._period = max(PERIOD // learners, self._num_simulators * min(SIMULATOR_PERIOD, self._longest + 1))
        if self._read is None:
            self._begin(buffer.read(oldest, min(oldest + FIRST_STEPS, buffer.added)))
            self._read, self._longest = buffer.added, int(buffer.steps.positions.max())
        steps, self._read = buffer.read(max(oldest, self._read), buffer.added), buffer.added
        is_mishap, self._age = self._add(steps), self._age + steps.size
        if is_mishap.any() or self._age >= self._period:
            self._end_period(is_mishap, rng)
        self.loudness = min(self.loudness, FIRST_LOUDNESS if steps_left < self._period else math.inf)

    def find_outgrown(self, actions: npt.NDArray[np.float32]) -> npt.NDArray[np.bool_] | None:
        """Return the flags [N] of the quiet periods among stored `actions`, if so few are quiet that they are left out.

        They show no action's effect, and their good rewards would be taken for a virtue of the states that they visit.
        """
        if self._noise is None or not (starts := np.arange(0, len(actions), PERIOD)).size:
            return None
        sizes = np.diff(starts, append=len(actions))
        is_quiet = np.add.reduceat(np.square(actions).mean(1), starts) <= sizes * (OUTGROWN * self._noise) ** 2
        return is_quiet.repeat(sizes) if is_quiet @ sizes <= MAX_OUTGROWN_SHARE * len(actions) else None

    def _begin(self, first: Steps) -> None:
        going_on = first.rewards if first.terminated.all() else first.rewards[~first.terminated]
        usual, spread = going_on.mean(dtype=np.float64), REWARD_SPREADS * going_on.std(dtype=np.float64)
        self._least_ending = np.nextafter(usual + spread, np.inf) if usual > 0 else usual - spread
        """The least reward of a good end. An end forfeits positive rewards, and spares negative ones."""
        self._add(first)

    def _add(self, steps: Steps) -> Any:
        """Return for each kind of harm whether these steps complete a mishap."""
        self._longest = int(steps.positions.max(initial=self._longest))
        is_early = steps.terminated & (steps.rewards < self._least_ending) & (steps.positions < self._longest)
        harm, share = np.append(is_early.sum(), (steps.peaks > self._most).sum(0)), min(1, steps.size / self._period)
        self._square += share * (float(np.square(steps.actions).mean()) - self._square) if share else 0
        if self._noise is not None and self._square <= (QUIET * self._noise) ** 2:
            self._quiet_steps, self._quiet_harm = self._quiet_steps + steps.size, self._quiet_harm + harm
            self._worst = np.fmax.reduce([self._worst, *steps.peaks])
            self._falls *= not harm.any()  # the earlier mishaps were probably the controller's too
            return np.zeros_like(harm, np.bool_)
        usual = self._quiet_harm / max(1, self._quiet_steps)
        self._debt = np.maximum(0, self._debt + harm - TOLERANCE * steps.size * usual)
        self._is_near |= bool(((steps.peaks > (self._worst + self._most) / 2) & (self._worst < self._most)).any())
        return self._debt > usual * FIRST_STEPS

    def _end_period(self, is_mishap: Any, rng: np.random.Generator) -> None:
        loudest = math.exp(LOG_LOUDNESS[1])
        if is_mishap.any():
            self._ceiling, self._debt = self.loudness / MISHAP_FALL, 0 * self._debt
        elif self._is_near:
            self._ceiling /= NEAR_FALL
        else:
            self._ceiling = max(self._ceiling, self.loudness * (1 + GROWTH / (1 + self._falls)))
        self._falls += bool(is_mishap.any() or self._is_near)
        self._ceiling, self._age, self._is_near = min(max(self._ceiling, MIN_LOUDNESS), loudest), 0, False
        is_rising = not self._falls and self._ceiling < loudest
        self.loudness = self._ceiling if is_rising else min(self._ceiling, math.exp(rng.uniform(*LOG_LOUDNESS)))
        self.caution = min(max(self.caution * CAUTION_CHANGES[bool(is_mishap[1:].any())], 1), MAX_CAUTION)
