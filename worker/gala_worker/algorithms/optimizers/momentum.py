"""Slow momentum: a moving average of a learner's RMSprop directions, blended into each of its updates.

    d = g / (sqrt(v) + epsilon)                       RMSprop's direction
    m = DECAY * m + (1 - DECAY) * warm-up * d
    a = (1 + weight) ** -DAMPING
    x = x - learning rate * (a * d + (1 + weight - a) * m)

Gossip averages the directions of n learners, each divided by the noise of its own batch. A synchronous learner divides
by the noise of n batches, which is sqrt(n) times smaller, so it moves sqrt(n) times as far. A larger learning rate
would make that up, but it drives the learners apart, because each takes its own noisy step before it mixes. The moving
average adds the missing length with little noise. The factor a damps the learner's own step, whose noise would
keep a ring from settling as a synchronous learner does. This form is quasi-hyperbolic momentum (Ma and Yarats 2019,
arXiv 1810.06801). It averages only local directions: momentum on the mixed update diverges on a directed ring.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final, NamedTuple

import torch
from torch import Tensor

from gala.spec import RunSpec
from gala_worker.checkpointing.checkpoint import DAMPED_MOMENTUM, MOMENTUM
from gala_worker.system.hardware.backend import Number
from gala_worker.system.notices import notify

DECAY: Final = 0.97
"""The average covers about 33 updates."""
DAMPING: Final = 2 / 3
"""Halves each learner's own step in a ring of eight. See benchmarks/results/scaling.md."""
WARM_UP_UPDATES: Final = 100
"""Directions enter the average with a factor that grows to 1 over this many updates. RMSprop's first directions are up
to ten times too long, and repeating them delays or prevents learning."""
MAX_LEARNERS_COUNTED: Final = 64
"""The default weight grows no further, because no larger ring has been simulated."""


def choose_weight(spec: RunSpec) -> float:
    """Return `hyperparameters.momentumWeight`, or its default for the run's present number of learners."""
    if spec.hyperparameters.momentum_weight is not None:
        return spec.hyperparameters.momentum_weight
    return math.sqrt(min(spec.learners, MAX_LEARNERS_COUNTED)) - 1


def is_enabled(spec: RunSpec) -> bool:
    """Return whether a new run of gossip may have momentum. By default the paper's `plain-average` has none."""
    weight = spec.hyperparameters.momentum_weight
    return spec.gossip.mixing != "plain-average" if weight is None else weight > 0


class Blend(NamedTuple):
    """The factors of one update: m = DECAY * m + rate * d, and the step is own * d + averaged * m."""

    rate: Number
    own: Number
    averaged: Number


class SlowMomentum:
    """The moving average for `parameters` [P]. `average` [P] is its whole state."""

    def __init__(self, parameters: Tensor) -> None:
        self.average = torch.zeros_like(parameters, requires_grad=False)
        self.weight = 0.0
        """A constant direction moves 1 + weight times as far as without momentum."""
        self.is_damped = True
        """False in a run that began with a = 1, under `gala-checkpoint/2`."""
        self.blend: Blend | None = None
        """That of the next update; None at the weight 0."""

    def prepare(self, spec: RunSpec, updates: int) -> None:
        """Take the weight for the next update from the spec. `updates` came before that update."""
        self.set_weight(choose_weight(spec), updates)

    def set_weight(self, weight: float, updates: int) -> None:
        """Set the weight for the next update, which has `updates` updates before it."""
        if self.weight and not weight:
            self.average.zero_()  # it would be out of date when the run has several learners again
        self.weight = weight
        own = (1.0 + weight) ** -DAMPING if self.is_damped else 1.0
        rate = (1 - DECAY) * min(1.0, (updates + 1) / WARM_UP_UPDATES)
        self.blend = Blend(rate, own, 1 + weight - own) if weight else None

    def checkpoint_tensors(self) -> dict[str, Tensor]:
        """Return the state by checkpoint tensor name, which also tells the rule."""
        return {DAMPED_MOMENTUM if self.is_damped else MOMENTUM: self.average}

    def resume(self, tensors: Mapping[str, Tensor]) -> bool:
        """Restore the state from a checkpoint's tensors, and return whether they have one."""
        if (stored := tensors.get(DAMPED_MOMENTUM, tensors.get(MOMENTUM))) is None:
            return False
        self.is_damped = DAMPED_MOMENTUM in tensors
        if stored.shape == self.average.shape:
            self.average.copy_(stored)
        else:
            found, wanted = list(stored.shape), list(self.average.shape)
            notify(f"the stored momentum has the shape {found} instead of {wanted}, and restarts at 0", source=__name__)
        return True

    def extend_(self, direction: Tensor, blend: Blend, is_made: Tensor) -> None:
        """Enter the direction [P] into the average, then blend the two in `direction`. It is 0 unless it `is_made`."""
        self.average.mul_(torch.where(is_made, DECAY, 1.0)).addcmul_(direction, torch.as_tensor(blend.rate))
        direction.mul_(blend.own).addcmul_(self.average, torch.as_tensor(blend.averaged))
