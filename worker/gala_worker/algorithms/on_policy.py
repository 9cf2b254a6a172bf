"""The base of GALA-A2C and GALA-PPO, which learn from rollouts and store their mode, scales and momentum."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any, Protocol

import torch
from torch import Tensor

from gala.spec.mode import Marks
from gala_worker.algorithms.base import PolicySetup, Setup, make_collector
from gala_worker.algorithms.gossiping import GossipAlgorithm
from gala_worker.algorithms.optimizers.adam import Adam
from gala_worker.algorithms.optimizers.rmsprop import RMSprop
from gala_worker.algorithms.updates.scales import RunningScales
from gala_worker.checkpointing.checkpoint import INDEPENDENT_SIMULATORS, ROLLING_WINDOW
from gala_worker.checkpointing.state import Counters
from gala_worker.rollout import Stepper

log = logging.getLogger(__name__)


class RolloutRule(Protocol):
    """The stored parts of `A2C` and `PPO`."""

    momentum: Any
    scales: RunningScales

    @property
    def optimizer(self) -> Adam | RMSprop:
        """Its `state` is that of a checkpoint."""


class OnPolicyLearner[Rule: RolloutRule](GossipAlgorithm):
    """A gossip actor-learner whose update rule takes rollouts. Subclasses implement `learn`."""

    def __init__(self, setup: Setup, acting: PolicySetup, rule: Rule) -> None:
        super().__init__(setup)
        self._spec, self._rule = acting.spec, rule

    def begin(self, stepper: Stepper | None, counters: Counters) -> None:
        self._collector = make_collector(self, stepper, self._spec, counters)
        super().begin(stepper, counters)

    @property
    def optimizer_state(self) -> Mapping[str, Tensor]:
        return self._rule.optimizer.state

    def checkpoint_tensors(self) -> Mapping[str, Tensor]:
        marks = self.decision.marks
        added = None if marks.window else self._rule.momentum
        named = {ROLLING_WINDOW: marks.window, INDEPENDENT_SIMULATORS: marks.independent}
        tensors = {name: torch.tensor(True) for name, is_set in named.items() if is_set}
        tensors |= self._rule.scales.checkpoint_tensors()
        return {**self.optimizer_state, **tensors, **({} if added is None else added.checkpoint_tensors())}

    def resume(self, tensors: Mapping[str, Tensor]) -> None:
        """Keep the mode and the momentum that the run began with, unless its spec sets them."""
        self.began = Marks(window=ROLLING_WINDOW in tensors, independent=INDEPENDENT_SIMULATORS in tensors)
        self.decide_mode()
        self._rule.scales.resume(tensors)
        added = self._rule.momentum
        if added is None or added.resume(tensors) or ROLLING_WINDOW in tensors:  # momentum may replace the window
            return
        if self.plan.spec.hyperparameters.momentum_weight is None:
            log.info("this run began without momentum and continues so; hyperparameters.momentumWeight adds it")
            self._rule.momentum = None
