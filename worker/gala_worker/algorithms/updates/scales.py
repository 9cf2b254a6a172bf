"""Running scales of the advantages, with which a rare large reward counts in full.

The usual PPO and A2C bound a step's influence in two ways, and so follow the typical outcome instead of the mean:

    the usual update                         here
    divides by a minibatch's deviation       divides by s, the deviation over the last `MEMORY_STEPS`
    clips the gradient at maxGradientNorm    clips at maxGradientNorm * e,  e = max(1, largest recent |A| / 4s)

No reward that is clipped to [-1, 1] is large, so such runs keep the usual update.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Final

import numpy as np
import torch
from torch import Tensor

from gala_worker.algorithms.updates.quiet import Array, QuietStates
from gala_worker.algorithms.updates.returns import Targets
from gala_worker.rollout import Rollout
from gala_worker.system.hardware.transfer import download, upload

SCALES: Final = "optimizer.advantage_scales"
"""In a checkpoint, `[4]` float64: the steps, the variance, the largest advantage and the rewards' divisor."""
MEMORY_STEPS: Final = 32_768
"""The span of the running values. It holds several outcomes that come once in a few thousand steps."""
USUAL_PEAK: Final = 4.0
"""About the largest of that many normally distributed advantages, in standard deviations."""
LEAST_WEIGHT: Final = 1e-20
"""The weight of a learner that has seen no reward."""


class RunningScales:
    """The deviation and the largest of one learner's recent advantages, in the units of its latest rewards."""

    def __init__(self) -> None:
        self._steps = self._variance = self._peak = 0.0
        self.unit = 1.0
        """The latest `Rollout.reward_scale`."""
        self._rollout: Rollout | None = None
        self._quiet = QuietStates(MEMORY_STEPS)

    @property
    def deviation(self) -> float | None:
        """s; None while it is unknown or 0."""
        return math.sqrt(self._variance) or None

    @property
    def excess(self) -> float:
        """e, the factor on `maxGradientNorm`."""
        return max(1.0, self._peak / (USUAL_PEAK * (self.deviation or math.inf)))

    def get_weight(self, *, normalised: bool) -> float:
        """Return the raw reward that an advantage of 1 stands for, also if advantages are `normalised` by s."""
        return max(LEAST_WEIGHT, self.unit * (self.deviation or 1.0) if normalised else self.unit)

    def add(
        self, rollout: Rollout, returns: Array, advantages: Array, valid: Array, read_inputs: Callable[[], Array | None]
    ) -> Array:
        """Note a rollout's targets [N], unless they are not finite. Return the advantages to learn from.

        `read_inputs` returns the observed vectors [N, D], if any. A rollout that is added again counts once.
        """
        own, unit = advantages[valid].astype(np.float64), rollout.reward_scale
        if unit is None or len(own) < 2 or not np.isfinite(own).all():
            return advantages
        steps, change = 0 if rollout is self._rollout else rollout.num_steps, self.unit / unit if unit else 1.0
        self._rollout, self.unit, self._steps = rollout, unit, min(self._steps + steps, MEMORY_STEPS)
        share = min(1.0, steps / max(1.0, self._steps))
        self._variance = (1 - share) * change**2 * self._variance + share * float(own.var(ddof=1))
        fade = math.exp(-steps / MEMORY_STEPS / 2)
        self._peak = max(fade * change * self._peak, float(np.abs(own - own.mean()).max()))
        if (quiet := self._quiet.find(returns, valid, read_inputs, steps, change)) is None:
            return advantages
        return self._quiet.amplify(returns, advantages, quiet, steps, self._variance)

    def weigh(self, rollout: Rollout, targets: Targets, read_vectors: Callable[[], Tensor | None]) -> Targets:
        """Do what `add` does, with tensors. The host waits for a GPU, unless rewards are clipped."""
        if rollout.reward_scale is None:
            return targets

        def read_inputs() -> Array | None:
            vectors = read_vectors()
            return None if vectors is None or vectors.ndim != 2 else download([vectors.float()])[0]

        returns, advantages, valid = (each.ravel() for each in download((*targets, rollout.valid)))
        with np.errstate(all="ignore"):
            weighed = self.add(rollout, returns, advantages, valid, read_inputs)
        if weighed is advantages:
            return targets
        return Targets(targets.returns, upload(weighed, rollout.valid.device).view_as(rollout.valid))

    def checkpoint_tensors(self) -> dict[str, Tensor]:
        """Return the state by checkpoint tensor name; none before the first advantages."""
        state = self._steps, self._variance, self._peak, self.unit
        return {SCALES: torch.tensor(state, dtype=torch.float64)} if self._steps else {}

    def resume(self, tensors: Mapping[str, Tensor]) -> None:
        """Restore the state from a checkpoint's tensors. Without a valid one, the scales are measured anew."""
        state = tensors.get(SCALES)
        if state is not None and state.shape == (4,) and (state.isfinite() & (state >= 0)).all():
            self._steps, self._variance, self._peak, self.unit = state.tolist()
