"""PPO on a rolling window: a learner makes optimiser steps between the steps of its simulators, and gossips as often.

    for each segment of a rollout:
        for each step:  make the minibatch steps that are due -> exchange parameters -> step the simulators
        add the segment to the window, drop as many old steps, and compute the window's advantages

One update still covers `rolloutLength` steps and `epochs` x `minibatches` optimiser steps, and a sample is still used
`epochs` times on average, with its ratio to the policy that acted. But learners that mix every few optimiser steps
follow the mean of their gradients, as synchronous ranks do, which learners that mix once per update do not.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator
from typing import Final, Protocol

from torch import Tensor

from gala.spec import Hyperparameters
from gala_worker.algorithms.updates.a2c import Update
from gala_worker.algorithms.updates.ppo import ADAPTATION_FACTOR, PPO, UpdateState
from gala_worker.algorithms.updates.window import Window
from gala_worker.rollout import Collector, Rollout
from gala_worker.system import time_shares
from gala_worker.transport.stats import Mixing

MIN_SEGMENTS: Final = 4
"""A rollout has a segment for each epoch, but at least this many, because new steps wait for the end of theirs."""
MIN_SEGMENT_STEPS: Final = 4
"""Further segments must have this length, because each costs about as much as three optimiser steps."""
MAX_RATE_FACTOR: Final = 8
"""In simulation, rings of 32 gained nothing from a larger factor."""
ADAPTATIONS_PER_UPDATE: Final = 2
"""An adaptive rate changes by at most this many of rsl_rl's steps in one update. The window's KL follows a new rate
only within about an update, so faster changes would swing between the rate's bounds."""


class Ring(Protocol):
    """The gossip of a learner, as a rolling update uses it."""

    def add_steps(self, steps: int) -> None:
        """Count environment steps that have entered the window."""

    def exchange(self) -> Mixing | None:
        """Mix and offer the parameters, if that is due. Return the mixing, if there was one."""


def split_rollout(hyperparameters: Hyperparameters) -> list[int]:
    """Return the lengths of a rollout's segments, which differ by at most 1."""
    length = hyperparameters.rollout_length
    count = min(length, max(MIN_SEGMENTS, min(hyperparameters.epochs, length // MIN_SEGMENT_STEPS)))
    return [(length + index) // count for index in range(count)]


def adapt_rate_factor(factor: float, kl: float, limit: float, *, learners: int, mixes: int) -> float:
    """Return the factor on the learning rate for the next update, from the last one's mean KL and number of mixes.

    Each learner's Adam divides by the noise of its own minibatch, so a ring of n moves sqrt(n) times less far than
    synchronous PPO, which in turn can use sqrt(n) times the rate of one learner. The factor is therefore n. It is
    smaller for a learner that rarely mixes, whose own noise is not averaged away, and while the KL is above its
    limit, so that a rate that is already high stays as it is. It is never below 1. The KL grows with its square.
    """
    change = math.sqrt(limit / kl) if kl > 0 else 2.0 if kl == 0 else 0.5  # NaN lowers it
    return max(1.0, min(factor * min(2.0, max(0.5, change)), learners, mixes, MAX_RATE_FACTOR))


class RollingUpdate:
    """Applies a `PPO` to a window of its learner's last `rolloutLength` steps, of which there must be two or more."""

    def __init__(self, ppo: PPO, hyperparameters: Hyperparameters) -> None:
        self._ppo, self._hyper = ppo, hyperparameters
        self._window = Window(hyperparameters.rollout_length)
        self._minibatches: Iterator[Tensor] = iter(())
        self._factor = float(MAX_RATE_FACTOR)
        """The factor on the learning rate. It is not stored, since it finds its level within a few updates."""
        self._credit = self._due = self._mixes = 0
        self._is_spoiled = False
        """Whether the window and the present segment are of no use: non-finite, or from parameters since replaced."""

    def clear(self) -> None:
        """Empty the window, because the simulators have made steps that it lacks."""
        self._window.clear()

    def update(
        self, collector: Collector, ring: Ring, progress: float, *, learners: int, measure_update: bool = False
    ) -> Update:
        """Run one rollout, and learn and exchange meanwhile. A non-finite gradient ends it after the present segment.

        The result is that of `PPO.update`. `progress`, the fraction of the run's total steps, drives the schedules.
        """
        ppo, hyper = self._ppo, self._hyper
        state = ppo.begin_update(progress, keep_parameters=measure_update)
        state.is_on_policy = False
        state.adaptation_factor = ADAPTATION_FACTOR ** (ADAPTATIONS_PER_UPDATE / (hyper.epochs * hyper.minibatches))
        self._factor = min(self._factor, learners)
        if hyper.learning_rate_schedule != "adaptive":
            ppo.learning_rate *= self._factor
        self._credit = self._due = self._mixes = 0
        for length in split_rollout(hyper):
            segment = collector.collect_segment(length, before_step=lambda: self._learn(state, ring))
            time_shares.switch(time_shares.LEARNING)
            ring.add_steps(segment.num_steps)
            if not self._is_spoiled:
                collector.update_statistics()
                self._load(self._window.append(segment))
            elif not self._drop_window(state):
                break
        collector.set_last(self._loaded)
        state.details["explainedVariance"] = ppo.gradient.explain_variance()
        update = ppo.end_update(state, measure_update=measure_update)
        limit = hyper.clip_range**2 if hyper.target_kl is None else hyper.target_kl
        kl = float(update.details["approxKl"])
        self._factor = adapt_rate_factor(self._factor, kl, limit, learners=learners, mixes=self._mixes)
        time_shares.switch(time_shares.OTHER)
        collector.after_rollout()
        return update

    def _learn(self, state: UpdateState, ring: Ring) -> None:
        """Make the optimiser steps that are due before one step of the simulators, and then exchange."""
        ppo, hyper = self._ppo, self._hyper
        # A full window earns epochs x minibatches steps per rollout, and one that is still filling its share of them.
        self._credit += hyper.epochs * hyper.minibatches * len(self._window)
        before, self._due = self._due, -(-self._credit // hyper.rollout_length**2)
        if self._due == before or self._is_spoiled:
            return
        time_shares.switch(time_shares.LEARNING)
        ppo.descend(itertools.islice(self._minibatches, self._due - before), state)
        norms = ppo.optimizer.finish_steps()
        state.gradient_norms += norms
        self._is_spoiled = not math.isfinite(sum(norms))
        if mixing := ring.exchange():
            self._mixes += 1
            self._is_spoiled |= mixing.is_replacement
        time_shares.switch(time_shares.ACTING)

    def _load(self, window: Rollout) -> None:
        """Compute the window's advantages, and draw the following minibatches from it, epoch after epoch."""
        ppo, hyper = self._ppo, self._hyper
        self._loaded = window
        samples = ppo.gradient.load(window, recompute_values=bool(hyper.recompute_advantages))
        count = max(1, round(hyper.minibatches * len(self._window) / hyper.rollout_length))
        self._minibatches = (chosen for _ in itertools.count() for chosen in ppo.shuffle(samples, count))

    def _drop_window(self, state: UpdateState) -> bool:
        """Empty a spoiled window. Return whether the update goes on, as it does unless its data were not finite."""
        self._window.clear()
        self._is_spoiled = False
        return math.isfinite(sum(state.gradient_norms))
