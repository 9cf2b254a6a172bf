"""GALA-PPO's main loop. On whole rollouts (`GalaPPO.learn`) it is

    collect a rollout -> make PPO's epochs of optimiser steps on it -> exchange parameters

On a rolling window (`RollingUpdate.update`), a learner makes optimiser steps between its environment steps:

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
import statistics
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

import numpy as np
import torch
from torch import Tensor

from gala.spec import Hyperparameters
from gala_worker.algorithms.base import PolicySetup, Setup
from gala_worker.algorithms.on_policy import OnPolicyLearner
from gala_worker.algorithms.optimizers import momentum
from gala_worker.algorithms.optimizers.outer_momentum import OuterMomentum
from gala_worker.algorithms.ring import Ring
from gala_worker.algorithms.updates.a2c import Update, scheduled_learning_rate
from gala_worker.algorithms.updates.centre import RunningCentre
from gala_worker.algorithms.updates.credit import LONG_CREDIT, are_rewards_rare
from gala_worker.algorithms.updates.ppo import ADAPTATION_FACTOR, PPO, UpdateState
from gala_worker.algorithms.updates.rate_factor import MAX_RATE_FACTOR, adapt_rate_factor, choose_nominal_factor
from gala_worker.algorithms.updates.sequences import draw_minibatches, mark_sequences
from gala_worker.algorithms.updates.window import Contents, Window
from gala_worker.checkpointing.state import Counters
from gala_worker.environments.spaces.tensors import upload
from gala_worker.rollout import Collector
from gala_worker.system import time_shares

MIN_EXCHANGES: Final = 4
"""Offers per update that need not be affordable. With fewer, the window learns less than whole rollouts do."""
EXCHANGES_PER_STEP: Final = 2
"""The most exchanges while each independent simulator makes one environment step. In simulation, more gained little."""
ADAPTATIONS_PER_UPDATE: Final = 2
"""An adaptive rate changes by at most `ADAPTATION_FACTOR` to this power in one update. The window's KL follows a new
rate only within about an update, so faster changes would swing between the rate's bounds."""
MIN_RARE_LENGTH: Final = 32
"""A window judges rewards as for a rollout of at least this length. In less, dense ones seem rare."""
OUTLIER_RATIO: Final = 4.0
NORM_UPDATES: Final = 20
"""Where a minibatch may hold one scene, gradients are clipped only above `OUTLIER_RATIO` times their mean norm in this
many updates. The clip would otherwise give all scenes one weight, whatever the size of their rewards."""


class GalaPPO(OnPolicyLearner[PPO]):
    """A gossip actor-learner that trains with PPO, on whole rollouts or on a window as its mode says."""

    def __init__(self, setup: Setup, acting: PolicySetup) -> None:
        spec, flat, hyper = setup.plan.spec, setup.flat, setup.plan.spec.hyperparameters
        ppo = PPO(acting.policy, flat, hyper, compute_type=acting.compute_type, seed=setup.me.seed)
        # Outer momentum has not been measured on images.
        is_unmeasured = hyper.momentum_weight is None and acting.policy.trunk.sees_images
        ppo.momentum = OuterMomentum(flat.trainable) if momentum.is_enabled(spec) and not is_unmeasured else None
        super().__init__(setup, acting, ppo)
        self._rolling: RollingUpdate | None = None
        """None unless the last update had the window."""

    def learn(self, counters: Counters, *, measure: bool) -> Update:
        ppo, ring, progress, batch = self._rule, self.ring, self.fraction_done(counters), self.mode.batch
        if ppo.set_batch(batch, self._collector) or self.mode.update != "window":
            self._rolling = None
        if self.mode.update == "window":
            self._rolling = self._rolling or RollingUpdate(ppo, ppo.hyperparameters, self._collector)
            update = self._rolling.update(
                ring,
                progress,
                independent=self.mode.stepping == "independent",
                measure_update=measure,
                is_outdated=lambda: self.mode.batch != batch,
            )
            return update or self.learn(counters, measure=measure)

        if ppo.momentum is not None:
            ppo.momentum.prepare(self.plan.spec, counters.updates)
        rollout = self._collector.collect()
        time_shares.switch(time_shares.LEARNING)
        update = ppo.update(rollout, progress, measure_update=measure)
        ring.add_steps(rollout.num_steps)
        ring.end_update()
        ring.exchange()
        return update


@dataclass(slots=True)
class _Counts:
    """The counts of the update in progress. A row is one environment step of one simulator."""

    rows: int
    """Those that have arrived, including the surplus of the last update."""
    earned_steps: float = 0.0
    """The optimiser steps that they have earned, of which `made_steps` have been made or dropped."""
    made_steps: int = 0
    exchanged_part: int = 0
    """The `rows` at the last exchange, in units of B / `EXCHANGES_PER_STEP` rows."""
    due_exchanges: int = 0
    mixes: int = 0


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
        self._rewards = list[np.ndarray]() if hyperparameters.trace**length >= LONG_CREDIT else None
        """The latest raw rewards, while rare ones would change the window and have not yet done so."""
        parts = 1 if ppo.policy.memory is None else hyperparameters.minibatches
        self._centre = RunningCentre(self._size, hyperparameters.trace, parts)
        self._norms: deque[float] = deque(maxlen=NORM_UPDATES)
        """The mean gradient norms of the last updates."""
        self._loaded: Contents | None = None
        self._minibatches: Iterator[Tensor] = iter(())
        self._unearned_steps, self._rows_left = 0.0, 0
        """The optimiser steps that the loaded views still get, spread over the rest of the present segment."""
        self._factor = self._nominal = float(MAX_RATE_FACTOR)
        """The factors on the learning rate. They are not stored, since they find their level within a few updates."""
        self._tally = _Counts(self._size)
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
        ppo, hyper, collector = self._ppo, self._hyper, self._collector
        state = ppo.begin_update(progress, keep_parameters=measure_update)
        state.is_on_policy = False
        if self._norms and (independent or self._centre.centre is not None):
            state.least_limit = OUTLIER_RATIO * statistics.fmean(self._norms)
        state.adaptation_factor = ADAPTATION_FACTOR ** (ADAPTATIONS_PER_UPDATE / (hyper.epochs * hyper.minibatches))
        correction = max(1.0, self._factor / self._nominal)
        self._nominal = min(self._nominal, ring.num_contributors)
        self._factor = min(self._factor, self._nominal * correction)
        if hyper.learning_rate_schedule != "adaptive":
            ppo.learning_rate *= self._factor
        tally = self._tally = _Counts(max(0, self._tally.rows - self._size))
        while not (state.terms and (tally.rows >= self._size or ring.is_complete or self._has_failed(state))):
            if is_outdated():
                break
            self._rows_left, learn = self._window.next_rows, partial(self._learn, state, ring)
            segment = collector.collect_segment(self._rows_left, learn, independent=independent)
            time_shares.switch(time_shares.LEARNING)
            if not ring.is_complete:
                self._descend(state, self._unearned_steps)  # a fast simulator may have ended the segment early
            self._centre.add_segment(segment.lengths, segment.ended)
            self._judge_rewards(segment.rewards)
            self._load(self._window.append(segment, may_wait=not ring.is_complete), independent=independent)
        if not state.terms:
            return None
        state.details |= {"explainedVariance": ppo.gradient.explain_variance(), "updateKl": state.terms[-1].kl}
        update = ppo.end_update(state, measure_update=measure_update)
        if not update.is_skipped:
            self._norms.append(update.step.gradient_norm)
        limit = hyper.clip_range**2 if hyper.target_kl is None else hyper.target_kl
        kl = float(update.details["approxKl"])
        self._nominal = choose_nominal_factor(ring.num_contributors, min(tally.mixes, tally.made_steps))
        self._factor = adapt_rate_factor(
            self._factor, kl, limit, nominal=self._nominal, retention=ring.retention, slowness=ring.slowness
        )
        time_shares.switch(time_shares.OTHER)
        collector.stepper.hooks.after_rollout()
        ring.end_update()
        return update

    def _judge_rewards(self, latest: np.ndarray) -> None:
        """Tell the window for good if rewards are rare."""
        if (parts := self._rewards) is None:
            return
        parts.append(latest)
        if self._loaded is None or sum(map(len, parts)) >= self._ppo.horizon * self._num_rows:
            rewards, self._rewards = np.concatenate(parts), []
            if len(rewards) and are_rewards_rare(rewards, max(self._hyper.rollout_length, MIN_RARE_LENGTH)):
                self._window.has_rare_rewards, self._rewards = True, None

    def _learn(self, state: UpdateState, ring: Ring, rows: int, steps: int) -> bool:
        """Make the optimiser steps that `rows` new rows have earned, and then exchange.

        `steps` counts the valid environment steps among them. Returns: whether the run, and so the update, is complete.
        """
        tally, size = self._tally, self._size
        ring.add_steps(steps, size, self._nominal)
        if self._hyper.learning_rate_schedule in ("linear", "settling"):  # a slow learner's update may last long
            latest = scheduled_learning_rate(self._hyper, ring.find_progress(size)) * self._factor
            self._ppo.learning_rate = min(self._ppo.learning_rate, latest)
        tally.rows += rows
        earned = self._unearned_steps * min(1.0, rows / self._rows_left)
        self._rows_left -= rows
        self._descend(state, earned)
        if (part := EXCHANGES_PER_STEP * tally.rows // self._num_rows) > tally.exchanged_part:
            due = min(MIN_EXCHANGES, math.ceil(MIN_EXCHANGES * tally.rows / size))
            if mixing := ring.exchange(is_due=due > tally.due_exchanges):
                tally.mixes += 1
                self._is_spoiled |= mixing.is_replacement
            tally.exchanged_part, tally.due_exchanges = part, due
        return ring.is_complete and bool(state.terms)

    def _descend(self, state: UpdateState, earned: float) -> None:
        """Make the optimiser steps that are due once this many more have been `earned`."""
        ppo, tally = self._ppo, self._tally
        if self._is_spoiled:
            return
        self._unearned_steps -= earned
        tally.earned_steps += earned
        if (due := math.ceil(tally.earned_steps - 1e-6) - tally.made_steps) <= 0:
            return
        time_shares.switch(time_shares.LEARNING)
        tally.made_steps += due
        state.objective = state.objective._replace(advantage_centre=self._centre.centre)
        state.has_old_steps = self._loaded is not None and self._loaded.rollout.recent is not None
        ppo.descend(itertools.islice(self._minibatches, due), state)
        state.gradient_norms += (norms := ppo.optimizer.finish_steps())
        self._is_spoiled = not math.isfinite(sum(norms))

    @staticmethod
    def _has_failed(state: UpdateState) -> bool:
        return not math.isfinite(sum(state.gradient_norms))

    def _load(self, contents: Contents | None, *, independent: bool) -> None:
        """Compute the advantages of the views, and draw the following minibatches from them."""
        hyper, self._unearned_steps = self._hyper, 0.0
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
            self._unearned_steps = float(contents.uses.sum()) * hyper.minibatches / self._size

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
        return contents.samples[upload(np.searchsorted(bounds, np.arange(num) + offset), contents.samples.device)]
