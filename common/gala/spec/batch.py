"""A PPO learner's part of the run's batch, `hyperparameters.stepsPerUpdate`."""

from __future__ import annotations

from typing import Final

from gala.algorithms import ALGORITHMS
from gala.formats.mode import Batch
from gala.spec.defaults import derive_rollout_length, divide_rounded
from gala.spec.run import RunSpec

FIELD: Final = "spec.hyperparameters.stepsPerUpdate"
MIN_MINIBATCH_STEPS: Final = 8
"""The least steps in a learner's part of a minibatch."""


def derive_batch(spec: RunSpec, rows: int, *, has_window: bool = False) -> Batch | None:
    """Return each learner's rollout and minibatches, or None if `stepsPerUpdate` does not decide them.

    A ring with the window adds up its learners' optimiser steps, so each takes some of the minibatches. Other learners
    average their steps, so each takes a part of every minibatch.

    Args:
        rows: the steps that one move of a learner's simulators makes.
    """
    hyper = spec.hyperparameters
    if (steps := hyper.steps_per_update) is None or not spec.derives_rollout:
        return None
    length = derive_rollout_length(steps, spec.learners * rows)
    size, horizon = length * rows, derive_rollout_length(steps, rows)
    if not has_window:
        most = size // (MIN_MINIBATCH_STEPS if spec.learners > 1 else 1)
        return Batch(length, min(hyper.minibatches, most), size * spec.learners, 1.0, horizon, spec.learners > 1)
    # Where a bound on the rollout changes the batch, a minibatch keeps its size.
    share = hyper.minibatches / spec.learners
    if length != divide_rounded(steps, spec.learners * rows):
        share = min(hyper.minibatches * size / steps, size)
    minibatches = min(max(1, round(share)), size)
    return Batch(length, minibatches, size * spec.learners, share / minibatches, horizon)


def describe_unmet_batch(spec: RunSpec, rows: int, batch: Batch | None) -> str:
    """Return a warning if `stepsPerUpdate` has no effect, or a bound on the rollout overrides it; else ""."""
    if (steps := spec.hyperparameters.steps_per_update) is None:
        return ""
    if ALGORITHMS[spec.algorithm].update != "PPO":
        return f"{FIELD}: has no effect with algorithm {spec.algorithm}; remove it, or use GALA-PPO or PPO"
    if batch is None:
        return f"{FIELD}: has no effect, because hyperparameters.rolloutLength is set; remove one of the two"
    if (wanted := divide_rounded(steps, spec.learners * rows)) == batch.rollout_length:
        return ""
    is_short = wanted < batch.rollout_length
    bound, count, size = ("least", "fewer", "larger") if is_short else ("most", "more", "smaller")
    return (
        f"{FIELD}: an update has {batch.steps:,} steps instead of {steps:,} with learners: {spec.learners}, because a"
        f" rollout has at {bound} {batch.rollout_length:,} steps of each simulator; use {count} simulators or learners,"
        f" or a {size} batch"
    )
