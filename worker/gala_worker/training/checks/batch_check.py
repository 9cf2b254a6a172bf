"""The notices that a learner's part of PPO's batch has too few steps, or cuts off later rewards or a memory."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import numpy as np
import numpy.typing as npt

from gala.formats.mode import Batch
from gala.formats.notices import Kind
from gala.spec.batch import FIELD
from gala_worker.algorithms.base import UpdateResult
from gala_worker.algorithms.updates.credit import LONG_CREDIT, Credit, are_rewards_rare, count_reach
from gala_worker.environments.base import Flags
from gala_worker.rollout import Collector
from gala_worker.system.notices import notify
from gala_worker.training.checks.base import Check, Training

SHARE_TOLERANCE: Final = 0.1
"""The relative error of the mode's steps per update, beyond which they are corrected."""
MIN_ACTING_SHARE: Final = 0.7
MUCH_LOST_CREDIT: Final = 0.25
"""The part of a reward that a rolling window may lose without a notice, if rewards are dense or episodes short."""


class BatchCheck(Check):
    """Counts the steps, episodes and rewards that a learner collects while the batch decides its rollouts."""

    def __init__(self, collector: Collector) -> None:
        self._rows = len(collector.observations)
        self._made = self._valid = 0
        """All rows so far, and those that were real steps."""
        self._rewards: list[npt.NDArray[np.float32]] = []
        self._lengths: list[int] = []
        """The rewards of the real steps, and the lengths of the ended episodes, since the horizon was last checked."""
        self._ages = np.zeros(self._rows, np.intp)
        """The real steps of each simulator's present episode."""
        collector.on_steps = self.add_steps

    def add_steps(self, rewards: npt.NDArray[np.float32], ended: Flags, valid: Flags, rows: int) -> None:
        """Note a segment [S, B], of which `rows` were made."""
        self._rewards.append(rewards[valid])
        self._made, self._valid = self._made + rows, self._valid + len(self._rewards[-1])
        totals = self._ages + valid.cumsum(0)
        began = np.maximum.accumulate(np.vstack([np.zeros_like(self._ages), np.where(ended, totals, 0)]))
        self._lengths += (totals - began[:-1])[ended & valid].tolist()
        self._ages = totals[-1] - began[-1]

    def on_update(self, training: Training, update: UpdateResult | None) -> None:
        if training.counters.has_short_credit and any(map(len, self._rewards)):
            self._check_origin(training)
        if (batch := training.algorithm.mode.batch) is not None and self._valid:
            self._check_size(training, batch)
        if batch is None or sum(map(len, self._rewards)) >= 2 * batch.horizon * self._rows:
            self._check_horizon(training)

    def on_end(self, training: Training, give_up: Callable[[], bool]) -> None:
        self._check_horizon(training)

    def _check_size(self, training: Training, batch: Batch) -> None:
        share, algorithm = self._valid / self._made, training.algorithm
        if abs(share / algorithm.mode.acting_share - 1) > SHARE_TOLERANCE:
            algorithm.set_acting_share(share)
        if share < MIN_ACTING_SHARE:
            notify(
                f"{FIELD}: an update has about {round(batch.steps * share):,} steps instead of {batch.steps:,}, because"
                f" the batch has room for all possible agents and for resets, and only {share:.0%} of it are actions;"
                f" unless you have allowed for that, set it to {round(batch.steps / share):,}",
                Kind.BATCH_NOT_FILLED,
            )

    def _check_origin(self, training: Training) -> None:
        """Publish a notice if this run credits late rewards that the release which began it did not."""
        spec, algorithm = training.plan.spec, training.algorithm
        credit, rewards = Credit.plan(spec.hyperparameters, 0), np.concatenate(self._rewards)
        waits = algorithm.mode.update == "window" and credit.trace**credit.span >= LONG_CREDIT
        if spec.learners > 1 and (algorithm.keeps_horizon or (waits and are_rewards_rare(rewards, credit.span))):
            notify(
                "this run began with GALA 0.6.0 or earlier, whose rings lost late rewards that the observations do not"
                " announce, so its policy may have settled on an earlier, smaller one and keep it; if the task has such"
                " rewards, start the run over",
                Kind.EARLY_REWARD_LEARNED,
            )

    def _check_horizon(self, training: Training) -> None:
        """Publish a notice if late rewards or a memory's gradients may be cut off, and begin a new count."""
        spec, mode, parts, lengths = training.plan.spec, training.algorithm.mode, self._rewards, self._lengths
        self._rewards, self._lengths = [], []
        if (batch := mode.batch) is None or (steps := sum(map(len, parts))) < batch.rollout_length * self._rows:
            return
        length, longest, is_window = batch.rollout_length, max([self._ages.max(), *lengths]), mode.update == "window"
        if length >= batch.horizon or (set(lengths) == {longest} and length % longest == 0):
            return
        credit = Credit.plan(spec.hyperparameters.model_copy(update={"rollout_length": length}), batch.horizon)
        if simulators := spec.environment.simulators // spec.learners:
            remedy = f"lower spec.environment.simulators to {simulators}"
        else:
            remedy = f"set {FIELD} to {batch.horizon * self._rows * spec.learners:,} and raise spec.totalSteps likewise"
        cause = f"{FIELD}: with {spec.learners} learners a rollout has {length:,} steps instead of {batch.horizon:,}"
        is_cut = 2 * steps > len(lengths) * length  # a rollout's end cuts most episodes of over half its length
        if is_cut and spec.policy.chosen_memory and (training.algorithm.setup.traits.sees_images or not is_window):
            text = f"{cause}, and the memory's gradients reach back only that far; if it must remember longer, {remedy}"
            notify(text, Kind.SHORT_MEMORY)
        if training.algorithm.keeps_horizon or (
            is_window and longest <= length and credit.trace**length >= LONG_CREDIT
        ):
            return
        is_rare, delays = (
            is_window and are_rewards_rare(np.concatenate(parts), length),
            np.arange(longest)[: length + 1],
        )
        loses_much = is_window and (credit.trace**delays * delays).max(initial=0) > MUCH_LOST_CREDIT * length
        if is_rare and credit.span == length:
            remedy = "set spec.hyperparameters.gaeLambda to 1"
        if loses_much or (is_cut and (is_rare or not is_window) and count_reach(credit.trace, batch.horizon) > length):
            notify(
                f"{cause} and cuts the episodes, so an action may not be credited with a later reward that the"
                f" observations do not announce; if the task has such rewards, {remedy} and start the run over",
                Kind.SHORT_HORIZON,
            )
