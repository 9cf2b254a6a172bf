"""How a rolling window credits a step with later rewards: how long it keeps the step, and whether the step waits."""

from __future__ import annotations

import math
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from gala.spec import Hyperparameters
from gala_worker.environments.base import Flags

Counts = npt.NDArray[np.intp]
"""[B], a number of steps for each simulator."""

LEAST_CREDIT: Final = 0.01
"""A step does not wait for a reward whose weight in its advantage is smaller."""
LONG_CREDIT: Final = 0.5
"""Credit is long if a reward that is a whole rollout away still has this weight."""


def count_reach(trace: float, most: int) -> int:
    """Return the steps, up to `most`, until a weight that falls by `trace` with each step is `LEAST_CREDIT`."""
    return math.ceil(min(most, math.log(LEAST_CREDIT, trace) if 0 < trace < 1 else math.inf if trace else 0))


def are_rewards_rare(rewards: npt.NDArray[np.float32], length: int) -> bool:
    """Return whether most of these raw rewards [N] are 0, or few in a rollout of this `length` stand out.

    One in every k steps has a kurtosis of about k.
    """
    if 2 * np.count_nonzero(rewards) <= len(rewards):
        return True
    with np.errstate(all="ignore"):
        squares = np.square(rewards - rewards.mean(dtype=np.float64), dtype=np.float64)
        return bool(np.square(squares).mean() > length / 2 * squares.mean() ** 2)


class Credit(NamedTuple):
    """The span of a window, and the spread of a step's uses over it.

    In one learner's rollout of H steps, a TD error j steps later has the mean weight `trace ** j * (1 - j / H)` in an
    advantage. A learner that shares the batch has a rollout of T < H steps, so its window keeps steps for longer than
    a rollout. Even uses would make its data H / T times older, and learning that much slower. So a step's uses fall by
    `decay` with each step of its age, and about `decay ** j` of them see that TD error. Each has it with the weight
    `(trace / decay) ** j`, so that the sum over the uses is as with one learner. This is the lambda-return as a mixture
    of n-step returns (Sutton and Barto, Reinforcement Learning, 2nd edition, section 12.1).
    """

    span: int
    """The steps of each simulator that are learned from; T to H."""
    decay: float
    """1 if the span is T."""
    gae_lambda: float | None
    """That of each use; it may exceed 1."""
    trace: float
    """`discount` x `gaeLambda`."""

    @classmethod
    def plan(cls, hyperparameters: Hyperparameters, horizon: int) -> Credit:
        """Return the credit that looks as far as whole rollouts of `horizon` steps do, if `gaeLambda` is high.

        With a lower one, which relies on the critic within a rollout, the span stays T. A longer one slows learning
        wherever the observations do announce later rewards; see benchmarks/results/defaults.md.
        """
        length, gae_lambda = hyperparameters.rollout_length, hyperparameters.gae_lambda
        trace = hyperparameters.discount * (weight := 1.0 if gae_lambda is None else gae_lambda)
        if (span := count_reach(trace, horizon)) <= length or weight**length < LONG_CREDIT:
            return cls(length, 1.0, gae_lambda, trace)
        decay = max(trace, math.exp(-2 / length))  # the latter keeps the mean age of T / 2
        return cls(span, decay, weight / decay, trace)

    def spread(self, ages: Counts, steps: Counts) -> npt.NDArray[np.float64]:
        """Return the uses in the next `steps` [V] of steps with these `ages` [H, V], in units of `1 / span` of all."""
        if self.decay == 1:
            return steps.astype(np.float64)
        decay = self.decay
        uses: npt.NDArray[np.float64] = decay**ages * ((1 - decay**steps) * self.span / (1 - decay**self.span))
        return uses


class CreditGuard:
    """Holds back steps that would otherwise be learned from before a reward that whole rollouts credit to them.

    A step is in the window from the moment that it is made, so over all its uses it sees half a rollout of rewards,
    as the average step of a whole rollout does. Whole rollouts do better where they are in phase with the rewards: if
    episodes have a fixed length that fits them. There, and wherever credit is long, steps wait for their rewards.
    """

    def __init__(self, length: int, num_simulators: int, trace: float) -> None:
        """`length` is T, and `trace` the factor by which a reward's weight in an advantage falls with each step."""
        self._length, self._is_long = length, trace**length >= LONG_CREDIT
        self._reach = count_reach(trace, length)
        self._began, self._last_length = np.zeros((2, num_simulators), np.intp)
        """The first step of each simulator's episode, and the length of its last one."""
        self._is_steady = np.zeros(num_simulators, np.bool_)
        """Whether its last episode was its first, or as long as the one before."""

    def add(self, before: Counts, ended: Flags) -> None:
        """Note the episodes that `ended` [S, B] in the steps from `before` on."""
        for t in np.flatnonzero(ended.any(1)):
            which = ended[t]
            lengths, earlier = before[which] + t + 1 - self._began[which], self._last_length[which]
            self._is_steady[which] = (lengths == earlier) | (earlier == 0)
            self._last_length[which] = lengths
            self._began[which] += lengths

    def count_ready(self, end: Counts) -> Counts:
        """Return how many of each simulator's `end` steps need not wait. At most T do."""
        length, episode = self._length, self._last_length
        due = self._began + episode
        waits = self._is_steady & (end < due) & ((episode <= length) | (episode % length == 0))
        ready: Counts = np.where(waits, np.minimum(end, due - self._reach), end)
        if self._is_long:
            ready = np.minimum(ready, np.where(end - self._began < length, 0, end - end % length))
        return np.maximum(ready, self._began)
