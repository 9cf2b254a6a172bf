"""The update that collects a whole rollout and then learns from it. `rolling` is the other way to arrange one."""

from __future__ import annotations

import math
from typing import Final, Protocol

from gala.spec import RunSpec
from gala_worker.algorithms.updates.a2c import A2C, Update
from gala_worker.algorithms.updates.ppo import PPO
from gala_worker.rollout import Collector
from gala_worker.system import time_shares
from gala_worker.transport.stats import Mixing

MIN_CONTRIBUTORS: Final = math.sqrt(2)
"""The least `Ring.num_contributors` in a run of several learners, however slow. Outer momentum lengthens the
whole rollouts of two learners by this factor, and the window must not learn less than they do."""


class Ring(Protocol):
    """The gossip of a learner, as an update uses it. An update that does not exchange is followed by an exchange."""

    @property
    def num_contributors(self) -> float:
        """The learners that have recently trained at the same time as this one, in units of its speed; at least 1."""

    def add_steps(self, steps: int) -> None:
        """Count environment steps that the parameters now learn from."""

    def exchange(self, *, is_due: bool) -> Mixing | None:
        """Mix what has arrived, and offer the parameters if that `is_due` or affordable. Return the mixing, if any."""


class WholeRollouts:
    """Applies A2C or PPO, with its momentum, to one rollout after another."""

    def __init__(self, rule: A2C | PPO) -> None:
        self._rule = rule

    def prepare(self, spec: RunSpec, updates: int) -> None:
        """Set the momentum for the next update, which has `updates` before it."""
        if self._rule.momentum is not None:
            self._rule.momentum.prepare(spec, updates)

    def update(self, collector: Collector, ring: Ring, progress: float, *, measure_update: bool = False) -> Update:
        """Collect a rollout and learn from it. `progress`, the fraction of the run's steps, drives the schedules."""
        rollout = collector.collect()
        time_shares.switch(time_shares.LEARNING)
        update = self._rule.update(rollout, progress, measure_update=measure_update)
        ring.add_steps(rollout.num_steps)
        return update
