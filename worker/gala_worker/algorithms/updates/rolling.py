"""PPO on a rolling window: a learner makes optimiser steps between the steps of its simulators, and gossips as often.

    for each segment of a rollout:
        whenever simulators have stepped:  act -> make the minibatch steps that are due -> exchange parameters
        add the segment to the window, drop as many old steps, and compute the window's advantages

One update still covers `rolloutLength` steps for each simulator and `epochs` x `minibatches` optimiser steps, and a
sample is still used `epochs` times on average, with its ratio to the policy that acted. But learners that mix every few
optimiser steps follow the mean of their gradients, as synchronous ranks do, which learners that mix once per update do
not. The steps of any simulator earn optimiser steps, so independent simulators need no other rule.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final

from torch import Tensor

from gala.spec import Hyperparameters
from gala_worker.algorithms.updates.a2c import Update
from gala_worker.algorithms.updates.ppo import ADAPTATION_FACTOR, PPO, UpdateState
from gala_worker.algorithms.updates.whole_rollouts import MIN_CONTRIBUTORS, Ring
from gala_worker.algorithms.updates.window import Contents, Window
from gala_worker.rollout.streaming import StreamingCollector
from gala_worker.system import time_shares

MIN_SEGMENTS: Final = 4
"""A rollout has a segment for each epoch, but at least this many, because new steps wait for the end of theirs."""
MIN_SEGMENT_STEPS: Final = 4
"""Further segments must have this length, because each costs about as much as three optimiser steps."""
MIN_EXCHANGES: Final = 4
"""Offers per update that need not be affordable. With fewer, the window learns less than whole rollouts do."""
MAX_RATE_FACTOR: Final = 8
"""In simulation, rings of 32 gained nothing from a larger factor."""
ADAPTATIONS_PER_UPDATE: Final = 2
"""An adaptive rate changes by at most this many of rsl_rl's steps in one update. The window's KL follows a new rate
only within about an update, so faster changes would swing between the rate's bounds."""


def split_rollout(hyperparameters: Hyperparameters) -> list[int]:
    """Return the lengths of a rollout's segments, which differ by at most 1."""
    length = hyperparameters.rollout_length
    count = min(length, max(MIN_SEGMENTS, min(hyperparameters.epochs, length // MIN_SEGMENT_STEPS)))
    return [(length + index) // count for index in range(count)]


def adapt_rate_factor(factor: float, kl: float, limit: float, *, learners: float, mixes: int) -> float:
    """Return the factor on the learning rate for the next update, from the last one's mean KL and number of mixes.

    Each learner's Adam divides by the noise of its own minibatch, so a ring of n moves sqrt(n) times less far than
    synchronous PPO, which in turn can use sqrt(n) times the rate of one learner. The factor is therefore n, in
    which a slow learner counts as a fraction. It is smaller for a learner that rarely mixes, whose own noise is not
    averaged away, and while the KL is above its limit, so that a rate that is already high stays as it is. It is never
    below 1. The KL grows with its square.
    """
    change = math.sqrt(limit / kl) if kl > 0 else 2.0 if kl == 0 else 0.5  # NaN lowers it
    highest = min(learners, max(mixes, MIN_CONTRIBUTORS), MAX_RATE_FACTOR)
    return max(1.0, min(factor * min(2.0, max(0.5, change)), highest))


@dataclass(slots=True)
class _Tally:
    """The counts of the update in progress. A row is one step of one simulator."""

    rows: int
    """Those that have arrived, including the surplus of the last update."""
    earned_steps: float = 0.0
    """The optimiser steps that they have earned, of which `made_steps` have been made or dropped."""
    made_steps: int = 0
    uncounted_steps: int = 0
    """The valid rows of which the ring has not been told."""
    exchanged_rows: int = 0
    """The `rows` at the last exchange."""
    due_exchanges: int = 0
    mixes: int = 0


class RollingUpdate:
    """Applies a `PPO` to a window of its learner's last `rolloutLength` steps, of which there must be two or more."""

    def __init__(self, ppo: PPO, hyperparameters: Hyperparameters, num_rows: int) -> None:
        """`num_rows` is B, the rows of one step of all simulators."""
        self._ppo, self._hyper, self._num_rows = ppo, hyperparameters, num_rows
        self._size = hyperparameters.rollout_length * num_rows
        """The rows of an update, and the samples of a full window."""
        decay = 1.0 if hyperparameters.gae_lambda is None else hyperparameters.gae_lambda
        self._window = Window(hyperparameters.rollout_length, num_rows, hyperparameters.discount * decay)
        self._loaded: Contents | None = None
        self._minibatches: Iterator[Tensor] = iter(())
        self._factor = float(MAX_RATE_FACTOR)
        """The factor on the learning rate. It is not stored, since it finds its level within a few updates."""
        self._tally = _Tally(self._size)
        self._is_spoiled = False
        """Whether the window and the present segment are of no use: non-finite, or from parameters since replaced."""

    def update(
        self, collector: StreamingCollector, ring: Ring, progress: float, *, measure_update: bool = False
    ) -> Update:
        """Run one rollout, and learn and exchange meanwhile. A non-finite gradient ends it after the present segment.

        The result is that of `PPO.update`. `progress`, the fraction of the run's total steps, drives the schedules.
        """
        ppo, hyper = self._ppo, self._hyper
        state = ppo.begin_update(progress, keep_parameters=measure_update)
        state.is_on_policy = False
        state.adaptation_factor = ADAPTATION_FACTOR ** (ADAPTATIONS_PER_UPDATE / (hyper.epochs * hyper.minibatches))
        self._factor = min(self._factor, ring.num_contributors)
        if hyper.learning_rate_schedule != "adaptive":
            ppo.learning_rate *= self._factor
        tally = self._tally = _Tally(max(0, self._tally.rows - self._size))
        ends = [self._num_rows * steps for steps in itertools.accumulate(split_rollout(hyper))]
        while (tally.rows < self._size or not state.terms) and math.isfinite(sum(state.gradient_norms)):
            rows = next((end - tally.rows for end in ends if end > tally.rows), 1)
            segment = collector.collect_segment(rows, partial(self._learn, state, ring))
            time_shares.switch(time_shares.LEARNING)
            self._load(self._window.append(segment), collector)
        ring.add_steps(tally.uncounted_steps)
        state.details |= {"explainedVariance": ppo.gradient.explain_variance(), "updateKl": state.terms[-1].kl}
        update = ppo.end_update(state, measure_update=measure_update)
        limit = hyper.clip_range**2 if hyper.target_kl is None else hyper.target_kl
        kl = float(update.details["approxKl"])
        self._factor = adapt_rate_factor(self._factor, kl, limit, learners=ring.num_contributors, mixes=tally.mixes)
        time_shares.switch(time_shares.OTHER)
        collector.after_rollout()
        return update

    def _learn(self, state: UpdateState, ring: Ring, rows: int, steps: int) -> None:
        """Make the optimiser steps that `rows` new rows have earned, of which `steps` are valid, and then exchange."""
        ppo, hyper, tally = self._ppo, self._hyper, self._tally
        tally.rows += rows
        tally.uncounted_steps += steps
        if self._loaded is None or self._is_spoiled:
            return
        # A full window earns epochs x minibatches steps per update, and one that is still filling its share of them.
        tally.earned_steps += hyper.epochs * hyper.minibatches * len(self._loaded.samples) * rows / self._size**2
        if (due := math.ceil(tally.earned_steps - 1e-6) - tally.made_steps) <= 0:
            return
        time_shares.switch(time_shares.LEARNING)
        tally.made_steps += due
        ppo.descend(itertools.islice(self._minibatches, due), state)
        norms = ppo.optimizer.finish_steps()
        state.gradient_norms += norms
        self._is_spoiled = not math.isfinite(sum(norms))
        if tally.rows // self._num_rows > tally.exchanged_rows // self._num_rows:  # once per step of all simulators
            self._exchange(ring)

    def _exchange(self, ring: Ring) -> None:
        tally = self._tally
        ring.add_steps(tally.uncounted_steps)
        due = min(MIN_EXCHANGES, math.ceil(MIN_EXCHANGES * tally.rows / self._size))
        if mixing := ring.exchange(is_due=due > tally.due_exchanges):
            tally.mixes += 1
            self._is_spoiled |= mixing.is_replacement
        tally.uncounted_steps, tally.exchanged_rows, tally.due_exchanges = 0, tally.rows, due

    def _load(self, contents: Contents, collector: StreamingCollector) -> None:
        """Compute the window's advantages, and draw the following minibatches from it, epoch after epoch."""
        ppo, hyper, samples = self._ppo, self._hyper, contents.samples
        if self._is_spoiled:
            assert self._loaded is not None
            collector.set_last(self._loaded.rollout)  # which holds any bad data
            self._window.clear()
            self._loaded, self._is_spoiled = None, False
            return
        self._loaded = contents
        is_all = len(samples) == ppo.gradient.load(contents.rollout, recompute_values=bool(hyper.recompute_advantages))
        count = max(1, round(hyper.minibatches * len(samples) / self._size))
        epochs = itertools.chain.from_iterable(ppo.shuffle(len(samples), count) for _ in itertools.count())
        self._minibatches = epochs if is_all else (samples[chosen] for chosen in epochs)
