"""The notices that a part of `hyperparameters.stepsPerUpdate` has too few steps, or cuts off later rewards."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import numpy as np
import numpy.typing as npt

from gala.formats.mode import Batch
from gala.formats.notices import Kind
from gala.spec.batch import FIELD
from gala_worker.algorithms.base import UpdateResult
from gala_worker.algorithms.updates.credit import Credit, are_rewards_rare, count_reach
from gala_worker.environments.base import Flags
from gala_worker.rollout import Collector
from gala_worker.system.notices import notify
from gala_worker.training.checks import Check, Training

SHARE_TOLERANCE: Final = 0.1
"""The relative error of the mode's steps per update, beyond which they are corrected."""
MIN_ACTING_SHARE: Final = 0.7
MUCH_LOST_CREDIT: Final = 0.25
"""The weight that a reward just beyond a rolling window has in one learner's advantage, from which the window is
reported although rewards are dense, since they can hide a late one. Rare ones count from `LEAST_CREDIT` on."""


class BatchCheck(Check):
    """Counts the steps, episodes and rewards that a learner collects while the batch decides its rollouts."""

    def __init__(self, collector: Collector) -> None:
        self._rows = len(collector.observations)
        self._made = self._valid = 0
        """All rows so far, and those that were real steps."""
        self._rewards: list[npt.NDArray[np.float32]] = []
        self._ends = 0
        """The rewards of the real steps, and the ends of episodes, since the horizon was last checked."""
        collector.on_steps = self.add_steps

    def add_steps(self, rewards: npt.NDArray[np.float32], ended: Flags, valid: Flags, rows: int) -> None:
        """Note a segment [S, B], of which `rows` were made."""
        self._rewards.append(rewards[valid])
        self._made, self._valid = self._made + rows, self._valid + len(self._rewards[-1])
        self._ends += int(np.count_nonzero(ended & valid))

    def on_update(self, training: Training, update: UpdateResult | None) -> None:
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

    def _check_horizon(self, training: Training) -> None:
        """Publish a notice if late rewards may be lost, and begin a new count."""
        spec, mode, parts, ends = training.plan.spec, training.algorithm.mode, self._rewards, self._ends
        self._rewards, self._ends = [], 0
        if (batch := mode.batch) is None or (steps := sum(map(len, parts))) < batch.rollout_length * self._rows:
            return
        length, hyper = batch.rollout_length, spec.hyperparameters
        credit = Credit.plan(hyper.model_copy(update={"rollout_length": length}), batch.horizon)
        # A rollout's end cuts most episodes of over half its length, unless it holds a whole number of them.
        is_cut = 2 * steps > ends * length and (ends == 0 or ends * length % steps != 0)
        if not is_cut or count_reach(credit.trace, batch.horizon) <= length:
            return
        is_window = mode.update == "window"
        is_rare = is_window and are_rewards_rare(np.concatenate(parts), length)
        if is_window and (
            training.algorithm.keeps_horizon or not (is_rare or credit.trace**length >= MUCH_LOST_CREDIT)
        ):
            return
        if is_rare and credit.decay == 1:
            remedy = "set spec.hyperparameters.gaeLambda to 1"
        elif simulators := spec.environment.simulators // spec.learners:
            remedy = f"lower spec.environment.simulators to {simulators}"
        else:
            remedy = f"set {FIELD} to {batch.horizon * self._rows * spec.learners:,} and raise spec.totalSteps likewise"
        notify(
            f"{FIELD}: with {spec.learners} learners a rollout has {length:,} steps instead of {batch.horizon:,} and"
            f" cuts the episodes, so an action may not be credited with a later reward that the observations do not"
            f" announce; if the task has such rewards, {remedy}",
            Kind.SHORT_HORIZON,
        )
