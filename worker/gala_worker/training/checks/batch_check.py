"""The notice that a learner's part of PPO's batch has too few steps."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from gala.formats.notices import Kind
from gala.spec.batch import FIELD
from gala_worker.algorithms.base import UpdateResult
from gala_worker.algorithms.ppo.batch_watch import BatchWatch
from gala_worker.system.notices import notify
from gala_worker.training.checks.base import Check, Training

SHARE_TOLERANCE: Final = 0.1
"""The relative error of the mode's steps per update, beyond which they are corrected."""
MIN_ACTING_SHARE: Final = 0.7


class BatchFillCheck(Check):
    """Compares the steps that a learner collects with those for which its batch has room."""

    def __init__(self, watch: BatchWatch) -> None:
        self._watch = watch

    def on_update(self, training: Training, update: UpdateResult | None) -> None:
        algorithm, watch = training.algorithm, self._watch
        if (batch := algorithm.mode.batch) is None or not watch.valid:
            return
        share = watch.valid / watch.made
        if abs(share / algorithm.mode.acting_share - 1) > SHARE_TOLERANCE:
            algorithm.decision = algorithm.decision._replace(mode=replace(algorithm.mode, acting_share=share))
        if share < MIN_ACTING_SHARE and (steps := training.plan.spec.hyperparameters.steps_per_update):
            notify(
                f"{FIELD}: an update has about {round(batch.steps * share):,} steps instead of {batch.steps:,}, because"
                f" the batch has room for all possible agents and for resets, and only {share:.0%} of it are actions;"
                f" unless you have allowed for that, set it to {round(steps / share):,}",
                Kind.BATCH_NOT_FILLED,
            )
