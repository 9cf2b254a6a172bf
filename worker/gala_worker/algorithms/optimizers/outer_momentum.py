"""Outer momentum: a moving average of the whole changes that a learner's updates make, blended into each.

    D = x - x_before                                  the change of one update, such as all of PPO's epochs
    m = decay * m + (1 - decay) * D
    a = (1 + weight) ** -damping
    x = x_before + a * D + (1 + weight - a) * m

It is the rule of `momentum` for an update of many optimiser steps, and has the same purpose: averaging n learners
removes noise from D but does not lengthen it, whereas a synchronous learner spends the same clip range on a direction
with sqrt(n) times less noise. It is applied before mixing, so it needs no message and no waiting.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

import torch
from torch import Tensor

from gala.spec import RunSpec
from gala_worker.checkpointing.checkpoint import OUTER_MOMENTUM, OUTER_RULE
from gala_worker.system.notices import notify

MAX_RESPONSE: Final = 1.6
"""The bound on (1 + weight) * (1 - decay) for the default weight. Above it, a directed ring may diverge if an
update removes all of an error, as PPO's critic may."""


class MomentumRule(NamedTuple):
    """The constants of new runs. They are stored with the average, so that a run keeps those that it began with."""

    decay: float = 0.6
    """A longer memory lags behind the policy, which changes within a few updates."""
    damping: float = 0.5
    gain: float = 1.0
    exponent: float = 0.5
    """By default, 1 + weight = gain * learners ** exponent, within `MAX_RESPONSE`."""


class OuterMomentum:
    """The moving average for `parameters` [P]."""

    def __init__(self, parameters: Tensor, rule: MomentumRule | None = None) -> None:
        self.average = torch.zeros_like(parameters, requires_grad=False)
        self.rule = rule or MomentumRule()
        self.weight = 0.0
        """A constant change moves the parameters 1 + weight times as far. At 0, do not call `extend_`."""

    def prepare(self, spec: RunSpec, updates: int = 0) -> None:
        """Set the weight: `hyperparameters.momentumWeight`, or its default for the present number of learners.

        The arguments are those of `SlowMomentum.prepare`. This rule has no warm-up, and ignores `updates`.
        """
        weight = spec.hyperparameters.momentum_weight
        if weight is None:
            longest = MAX_RESPONSE / max(1 - self.rule.decay, 0.01)
            weight = min(self.rule.gain * spec.learners**self.rule.exponent, longest) - 1
        if self.weight and not weight:
            self.average.zero_()  # it would be out of date when the run has several learners again
        self.weight = weight

    @torch.no_grad()
    def extend_(self, parameters: Tensor, before: Tensor) -> None:
        """Enter the change from `before` [P] to `parameters` [P] into the average, and replace it with the blend."""
        change = parameters.sub_(before)
        self.average.lerp_(change, 1 - self.rule.decay)
        own_share = (1 + self.weight) ** -self.rule.damping
        change.mul_(own_share).add_(self.average, alpha=1 + self.weight - own_share).add_(before)

    def checkpoint_tensors(self) -> dict[str, Tensor]:
        """Return the state by checkpoint tensor name."""
        return {OUTER_MOMENTUM: self.average, OUTER_RULE: torch.tensor(self.rule, dtype=torch.float64)}

    def resume(self, tensors: Mapping[str, Tensor]) -> bool:
        """Restore the state from a checkpoint's tensors, and return whether they have one."""
        if (average := tensors.get(OUTER_MOMENTUM)) is None:
            return False
        rule = tensors.get(OUTER_RULE, torch.empty(0))
        lowest, highest = torch.tensor([[0, 0, 1, 0], [1, 1, 100, 1]])
        fits = average.shape == self.average.shape and rule.shape == lowest.shape
        if fits and ((lowest <= rule) & (rule <= highest)).all():
            self.average.copy_(average)
            self.rule = MomentumRule(*rule.tolist())
        else:
            notify("the stored momentum does not fit this learner, and restarts at 0", source=__name__)
        return True
