"""A PPO learner's part of the run's batch, which is that of one learner with `Environment.batch_simulators`."""

from __future__ import annotations

from typing import Final, NamedTuple

from gala.algorithms import ALGORITHMS
from gala.formats.mode import Batch
from gala.spec.defaults import DEFAULT_SIMULATORS, derive_rollout_length, divide_rounded
from gala.spec.run import RunSpec

FIELD: Final = "spec.hyperparameters.stepsPerUpdate"
MIN_MINIBATCH_STEPS: Final = 8
"""The least steps in a learner's part of a minibatch."""
LEAST_CREDIT: Final = 0.01
"""A later reward with a smaller weight in a step's advantage may be cut off."""
EPISODES_PER_ROLLOUT: Final = 4
"""A rollout with room for this many episodes cuts few enough of them."""


class Seen(NamedTuple):
    """The episodes that a learner has seen. The defaults are those before its first steps."""

    longest_episode: int = 0
    """0 until an episode has ended or has outlasted one learner's rollout."""
    has_equal_episodes: bool = False

    def cuts_episodes(self, length: int) -> bool:
        """Return whether rollouts of this length would cut many episodes."""
        is_in_phase = self.has_equal_episodes and length % self.longest_episode == 0
        return EPISODES_PER_ROLLOUT * self.longest_episode > length and not is_in_phase


def derive_batch(
    spec: RunSpec, rows: int, seen: Seen | None = None, *, has_window: bool = False, replays_memory: bool = False
) -> Batch | None:
    """Return each learner's rollout and minibatches, or None if the learners do not share a batch.

    More simulators than the batch is made for shorten the rollouts, unless that could cut off a late reward or the
    gradients of a memory. The batch then grows instead.

    A ring with the window adds up its learners' optimiser steps, so each takes some of the minibatches. Other learners
    average their steps, so each takes a part of every minibatch.

    Args:
        rows: the steps that one move of a learner's simulators makes.
        seen: None for the shortest rollouts.
        replays_memory: whether a memory's gradients reach back beyond the rollout.
    """
    if not spec.derives_rollout:
        return None
    hyper, environment, all_rows = spec.hyperparameters, spec.environment, spec.learners * rows
    lone_rows = divide_rounded(rows * environment.batch_simulators, environment.simulators)
    if steps := _read_steps(spec):
        horizon, shortest = derive_rollout_length(steps, lone_rows), derive_rollout_length(steps, all_rows)
        count = hyper.minibatches
    else:
        horizon, steps = hyper.rollout_length, hyper.rollout_length * lone_rows
        most = steps * max(DEFAULT_SIMULATORS, environment.batch_simulators) // environment.batch_simulators
        shortest = min(horizon, derive_rollout_length(most, all_rows))
        count = max(1, divide_rounded(hyper.minibatches * min(most, horizon * all_rows), steps))
    length = shortest
    if seen is not None and shortest < horizon:
        usual = ALGORITHMS[spec.algorithm].defaults["rollout_length"]
        # The first update could already decide for an early reward.
        if hyper.trace**shortest > LEAST_CREDIT and (seen.cuts_episodes(shortest) or not seen.longest_episode):
            length = min(horizon, max(shortest, usual))
            while length < horizon and hyper.trace**length > LEAST_CREDIT:
                length = min(horizon, 2 * length)
        elif spec.policy.chosen_memory and not replays_memory and seen.cuts_episodes(shortest):
            length = min(horizon, shortest * -(-2 * seen.longest_episode // shortest))
    size = length * rows
    if not has_window:  # synchronous ranks need the same number, whatever their episodes
        count = min(count, shortest * rows // (MIN_MINIBATCH_STEPS if spec.learners > 1 else 1))
        return Batch(length, max(1, count), size * spec.learners, 1.0, horizon, spec.learners > 1)
    share = hyper.minibatches / spec.learners
    if length != divide_rounded(steps, all_rows):  # a minibatch keeps its size
        share = min(hyper.minibatches * size / steps, size)
    minibatches = min(max(1, round(share)), size)
    return Batch(length, minibatches, size * spec.learners, share / minibatches, horizon)


def _read_steps(spec: RunSpec) -> int | None:
    """Return `stepsPerUpdate`, unless `rolloutLength` overrides it."""
    return spec.hyperparameters.steps_per_update if spec.hyperparameters.is_derived("rollout_length") else None


def describe_unmet_batch(spec: RunSpec, rows: int) -> str:
    """Return a warning if `stepsPerUpdate` has no effect, or a bound on the rollout overrides it; else ""."""
    if (steps := spec.hyperparameters.steps_per_update) is None:
        return ""
    if ALGORITHMS[spec.algorithm].update != "PPO":
        return f"{FIELD}: has no effect with algorithm {spec.algorithm}; remove it, or use GALA-PPO or PPO"
    if not _read_steps(spec):
        return f"{FIELD}: has no effect, because hyperparameters.rolloutLength is set; remove one of the two"
    all_rows = spec.learners * rows
    if (wanted := divide_rounded(steps, all_rows)) == (length := derive_rollout_length(steps, all_rows)):
        return ""
    bound, count, size = ("least", "fewer", "larger") if wanted < length else ("most", "more", "smaller")
    return (
        f"{FIELD}: an update has {length * all_rows:,} steps instead of {steps:,} with learners: {spec.learners},"
        f" because a rollout has at {bound} {length:,} steps of each simulator; use {count} simulators or learners,"
        f" or a {size} batch"
    )
