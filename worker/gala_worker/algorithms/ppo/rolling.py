"""GALA-PPO on a rolling window, where a learner makes optimiser steps between its environment steps:

    for each segment of a rollout:
        whenever simulators have answered:  act -> make the optimiser steps that are due -> exchange parameters
        add the segment to the window, drop as many old rows, and compute the window's advantages

An *environment step* is one action in one simulator, and fills one row. An *optimiser step* applies the gradient of one
minibatch. A *displacement* is the change of the parameters that optimiser steps cause.

One update still covers `rolloutLength` environment steps for each simulator and `epochs` x `minibatches` optimiser
steps, and a sample is still used `epochs` times on average, with its ratio to the policy that acted. But learners that
mix every few optimiser steps follow the mean of their gradients, as synchronous ranks do, which learners that mix once
per update do not.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Final

import numpy as np
import torch
from torch import Tensor

from gala.spec import Hyperparameters
from gala_worker.algorithms.ppo.centre import RunningCentre
from gala_worker.algorithms.ppo.pace import WindowPace
from gala_worker.algorithms.ppo.rate_factor import MAX_RATE_FACTOR, adapt_rate_factor, choose_nominal_factor
from gala_worker.algorithms.ppo.rule import ADAPTATION_FACTOR, PPO, Guidance, UpdateState
from gala_worker.algorithms.ppo.sequences import draw_minibatches, mark_sequences
from gala_worker.algorithms.ppo.window import Contents, Window
from gala_worker.algorithms.ring import Ring
from gala_worker.algorithms.updates.result import Update
from gala_worker.algorithms.updates.schedules import scheduled_learning_rate
from gala_worker.rollout import Collector
from gala_worker.system import time_shares

ADAPTATIONS_PER_UPDATE: Final = 2
"""An adaptive rate changes by at most `ADAPTATION_FACTOR` to this power in one update. The window's KL follows a new
rate only within about an update, so faster changes would swing between the rate's bounds."""


class RollingUpdate:
    """Applies a `PPO` to a window of each simulator's last environment steps. `rolloutLength` is at least 2."""

    def __init__(self, ppo: PPO, hyperparameters: Hyperparameters, collector: Collector) -> None:
        if ppo.policy.memory is not None:  # a smaller minibatch would still have to replay a whole sequence
            most = len(collector.observations)
            hyperparameters = hyperparameters.model_copy(update={"minibatches": min(most, hyperparameters.minibatches)})
        self._ppo, self._hyper, self._collector = ppo, hyperparameters, collector
        num_rows = self._num_rows = len(collector.observations)
        """B, the rows of one environment step in every simulator."""
        self._size = hyperparameters.rollout_length * num_rows
        """The rows of an update, and the samples of a full window."""
        length = hyperparameters.rollout_length
        replays = ppo.policy.memory is not None and not ppo.policy.trunk.sees_images and ppo.horizon > length
        self._window = Window(hyperparameters, num_rows, context=ppo.horizon if replays else 1)
        parts = 1 if ppo.policy.memory is None else hyperparameters.minibatches
        self._centre = RunningCentre(self._size, hyperparameters.trace, parts)
        self._loaded: Contents | None = None
        self._minibatches: Iterator[Tensor] = iter(())
        self._factor = self._nominal = float(MAX_RATE_FACTOR)
        """The factors on the learning rate. They are not stored, since they find their level within a few updates."""
        self._pace = WindowPace(self._size, num_rows)
        self._is_spoiled = False
        """Whether the window and the present segment are of no use: non-finite, or from parameters since replaced."""

    def update(
        self,
        ring: Ring,
        progress: float,
        *,
        independent: bool,
        measure_update: bool = False,
        is_outdated: Callable[[], bool] = bool,
    ) -> Update | None:
        """Run one rollout, and learn and exchange meanwhile. A non-finite gradient ends it after the present segment.

        The result is that of `PPO.update`. `progress`, the fraction of the run's `totalSteps`, drives the schedules.
        The simulators run in lockstep unless they are `independent`. The update also ends with the run, and once its
        batch `is_outdated`. The result is None if that was before its first optimiser step.
        """
        ppo, hyper, collector, pace = self._ppo, self._hyper, self._collector, self._pace
        correction = max(1.0, self._factor / self._nominal)
        self._nominal = min(self._nominal, ring.num_contributors)
        self._factor = min(self._factor, self._nominal * correction)
        state, mixes, has_failed = ppo.begin_update(progress, keep_parameters=measure_update), 0, False
        rate = scheduled_learning_rate(hyper, progress) * self._factor
        adaptation = ADAPTATION_FACTOR ** (ADAPTATIONS_PER_UPDATE / (hyper.epochs * hyper.minibatches))
        self._guidance = Guidance(rate, adaptation, is_fresh=False)
        ppo.weighing.begin_update(self._centre, independent=independent)
        pace.begin_update()
        while not (state.terms and (pace.rows >= self._size or ring.is_complete or has_failed)) and not is_outdated():
            pace.begin_segment(self._window.next_rows)
            for rows, steps in collector.read_segment(self._window.next_rows, independent=independent):
                ring.add_steps(steps, self._size, self._nominal)
                self._follow_schedule(ring)
                self._descend(state, pace.add_rows(rows))
                if (is_due := pace.take_exchange()) is not None and (mixing := ring.exchange(is_due=is_due)):
                    mixes, self._is_spoiled = mixes + 1, self._is_spoiled or mixing.is_replacement
                if ring.is_complete and state.terms:
                    break
            segment = collector.end_segment()
            time_shares.switch(time_shares.LEARNING)
            if not ring.is_complete:
                self._descend(state, pace.earn())  # a fast simulator may have ended the segment early
            has_failed = not math.isfinite(sum(state.read_norms()))
            self._is_spoiled |= has_failed
            self._centre.add_segment(segment.lengths, segment.ended)
            self._load(self._window.append(segment, may_wait=not ring.is_complete), independent=independent)
        if not state.terms:
            return None
        details = {"explainedVariance": ppo.gradient.explain_variance(), "updateKl": state.terms[-1].kl}
        update = ppo.end_update(state, details, measure_update=measure_update)
        if not update.is_skipped:
            ppo.weighing.add_norm(update.step.gradient_norm)
        limit = hyper.clip_range**2 if hyper.target_kl is None else hyper.target_kl
        kl = float(update.details["approxKl"])
        self._nominal = choose_nominal_factor(ring.num_contributors, min(mixes, pace.made))
        self._factor = adapt_rate_factor(
            self._factor, kl, limit, nominal=self._nominal, retention=ring.retention, slowness=ring.slowness
        )
        time_shares.switch(time_shares.OTHER)
        collector.stepper.hooks.after_rollout()
        ring.end_update()
        return update

    def _follow_schedule(self, ring: Ring) -> None:
        """Lower the learning rate within an update, which may last long for a slow learner."""
        if self._hyper.learning_rate_schedule in ("linear", "settling"):
            latest = scheduled_learning_rate(self._hyper, ring.find_progress(self._size)) * self._factor
            if latest < self._guidance.learning_rate:
                self._guidance = self._guidance._replace(learning_rate=latest)

    def _descend(self, state: UpdateState, due: int) -> None:
        """Make this many optimiser steps, unless the window is of no use."""
        if due and not self._is_spoiled:
            time_shares.switch(time_shares.LEARNING)
            has_old_steps = self._loaded is not None and self._loaded.rollout.recent is not None
            guidance = self._guidance._replace(has_old_steps=has_old_steps)
            self._ppo.descend(itertools.islice(self._minibatches, due), state, guidance)

    def _load(self, contents: Contents | None, *, independent: bool) -> None:
        """Compute the advantages of the views, and draw the following minibatches from them."""
        hyper = self._hyper
        self._pace.load(0.0)
        if self._is_spoiled:
            if self._loaded is not None:  # parameters may be replaced during the very first segment
                self._collector.set_last(self._loaded.rollout)  # which holds any bad data
            self._window.clear()
            self._is_spoiled = False
        elif contents is not None:
            if (policy := self._ppo.policy).memory is None:
                self._minibatches = self._draw(contents)
            else:
                # In a window that is longer than a rollout, the older steps would multiply the cost of convolutions.
                contents = mark_sequences(contents, hyper.rollout_length if policy.trunk.sees_images else None)
                self._minibatches = draw_minibatches(contents, self._size / hyper.minibatches, self._ppo.generator)
            self._loaded = contents
            gradient, rollout = self._ppo.gradient, contents.rollout
            is_uneven = independent or self._num_rows < self._centre.least_episodes
            if is_uneven and rollout.reward_scale is None:  # a minibatch of one scene needs running scales too
                rollout = replace(rollout, reward_scale=1.0)
            gradient.load(rollout, recompute_values=bool(hyper.recompute_advantages))
            if is_uneven:
                self._centre.add_window(gradient.measure_advantages()[0])
            self._pace.load(float(contents.uses.sum()) * hyper.minibatches / self._size)

    def _draw(self, contents: Contents) -> Iterator[Tensor]:
        """Yield minibatches, epoch after epoch. Unequal uses are met by systematic resampling."""
        samples, uses, ppo = contents.samples, contents.uses, self._ppo
        count = max(1, round(self._hyper.minibatches * len(samples) / self._size))
        while True:
            if np.ptp(uses):
                samples = self._resample(contents, float(torch.rand((), generator=ppo.generator)))
            yield from ppo.shuffle(samples, count)

    @staticmethod
    def _resample(contents: Contents, offset: float) -> Tensor:
        """Return the samples in proportion to their uses, at even distances from an `offset` in [0, 1)."""
        num = len(contents.samples)
        bounds = np.cumsum(contents.uses)[:-1] * (num / contents.uses.sum())
        return contents.samples[torch.from_numpy(np.searchsorted(bounds, np.arange(num) + offset))]
