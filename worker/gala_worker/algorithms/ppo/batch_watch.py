"""Statistics of a PPO learner's part of the batch: its share of real steps, its rewards and its episodes' lengths."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from gala.spec.batch import Seen, derive_batch
from gala.spec.defaults import MIN_DERIVED_ROLLOUT
from gala_worker.algorithms.base import Algorithm
from gala_worker.algorithms.ppo.credit import are_rewards_rare
from gala_worker.environments.base import Flags
from gala_worker.rollout import Collector

MOST_STEPS, MOST_INPUTS = 1024, 512
"""`is_reward_hidden` compares this many steps, by at most this many evenly spaced numbers of an observation."""
COMPARED_EVERY: Final = 16
"""It compares the steps of this many judgements, and then of one in this many, since it takes some milliseconds."""
HIDDEN_RATIO: Final = 100.0
"""With random actions, Pendulum, MountainCarContinuous and four MuJoCo tasks reach 4 to 41."""


def is_reward_hidden(steps: Tensor, rewards: Tensor, action_size: int) -> bool:
    """Return whether two steps [N, D] with nearly the same observation and action have very different rewards [N].

    Such a reward may be for an earlier action, and no critic could pass it back. With steps and rewards of variance 1,
    and d the mean squared difference between a step and its nearest one:

        (the difference of their rewards) ^ 2 > HIDDEN_RATIO x (d + the mean of all d)

    Noisy sensors keep all steps apart, so they are also compared by only the action, which comes last, and the numbers
    that explain a part of the reward. The difference must then stand out from what the other numbers may cause.
    """
    known = (it.double().where(it.isfinite(), torch.nan) for it in (steps, rewards))
    centred = ((it - it.nanmean(0)).nan_to_num() for it in known)  # a missing reading counts as the mean
    steps, rewards = (it / (it.std(0, correction=0) + 1e-12) for it in centred)
    explained = 1 - rewards[steps.argsort(dim=0, stable=True)].diff(dim=0).square().mean(0) / 2
    explained[-action_size:] = 1
    for inputs in (steps, steps[:, explained > 3 / len(steps) ** 0.5]):
        distances, nearest = torch.cdist(inputs, inputs).fill_diagonal_(torch.inf).min(1)
        squares, gaps = distances.square() / inputs.shape[1], (rewards - rewards[nearest]).square()
        floor = 1e-6 if inputs is steps else 0.01 + gaps.median()
        if (gaps > HIDDEN_RATIO * (squares + squares.mean() + floor)).any():
            return True
    return False


class BatchWatch:
    """Follows a collector's segments. Rewards count as rare until they prove dense, and for good once they are rare."""

    def __init__(self, algorithm: Algorithm, rows: int, horizon: int) -> None:
        """The `algorithm`'s mode follows what is `seen`. `horizon` is the longest rollout of the `rows` simulators."""
        self._algorithm, self._horizon, self.seen = algorithm, horizon, Seen()
        self._judged = self._action_size = 0
        self.made = self.valid = 0
        """All rows so far, and those that were real steps."""
        self._rewards: list[npt.NDArray[np.float32]] | None = []
        """Those that have not been judged; None once they are rare."""
        self._steps: list[Tensor] = []
        """Their observations and actions, side by side."""
        self._ages, self._lengths = np.zeros(rows, np.intp), set[int]()
        """The steps of each simulator's present episode, and those of the ended ones, up to the horizon."""

    def add_steps(self, rewards: npt.NDArray[np.float32], ended: Flags, valid: Flags, rows: int, *shown: Any) -> None:
        """Note a segment [S, B] with its raw rewards, of which `rows` were made, and its observations and actions."""
        self.made, self.valid = self.made + rows, self.valid + int(np.count_nonzero(valid))
        totals = self._ages + valid.cumsum(0)
        began = np.maximum.accumulate(np.vstack([np.zeros_like(self._ages), np.where(ended, totals, 0)]))
        self._lengths.update(np.minimum((totals - began[:-1])[ended & valid], self._horizon).tolist())
        self._ages = totals[-1] - began[-1]
        longest = max([min(int(self._ages.max()), self._horizon), *self._lengths])
        longest *= bool(self._lengths) or longest == self._horizon
        if self._rewards == [] and (self._judged < COMPARED_EVERY or self._judged % COMPARED_EVERY == 0):
            shortest = derive_batch(self._algorithm.plan.spec, len(self._ages))
            is_compared = shortest is not None and shortest.rollout_length < self._horizon
        else:
            is_compared = bool(self._steps)
        if is_compared:
            parts = [torch.as_tensor(each).reshape(valid.size, -1) for each in shown]
            parts = [part[:, :: 1 + part.shape[1] // MOST_INPUTS].cpu().float() for part in parts]
            self._action_size = parts[-1].shape[1]
            self._steps.append(torch.cat(parts, 1)[torch.from_numpy(valid.flatten())])
        is_dense = self._judge(rewards[valid])
        if (seen := Seen(is_dense, longest, self._lengths == {longest})) != self.seen:
            self.seen, self._algorithm.facts = seen, replace(self._algorithm.facts, seen=seen)
            self._algorithm.decide_mode()

    def _judge(self, rewards: npt.NDArray[np.float32]) -> bool:
        """Return whether the rewards are dense. The first are judged at once, and later ones by the horizon."""
        if (parts := self._rewards) is None:
            return False
        parts.append(rewards)
        if sum(map(len, parts)) < (self._horizon * len(self._ages) // 2 if self.seen.has_dense_rewards else 1):
            return self.seen.has_dense_rewards
        rewards, steps, self._steps = np.concatenate(parts), self._steps, []
        is_rare, self._judged = are_rewards_rare(rewards, MIN_DERIVED_ROLLOUT), self._judged + 1
        if steps and not is_rare:
            chosen = torch.randperm(len(rewards), generator=torch.Generator().manual_seed(self.made))[:MOST_STEPS]
            is_rare = is_reward_hidden(torch.cat(steps)[chosen], torch.from_numpy(rewards)[chosen], self._action_size)
        self._rewards = None if is_rare else []
        return self._rewards is not None


def watch_batch(algorithm: Algorithm, collector: Collector) -> None:
    """If the learners share a batch, let the algorithm's mode follow the collector's rewards and episodes."""
    if (batch := algorithm.mode.batch) is not None:
        watch = collector.watch = BatchWatch(algorithm, len(collector.observations), batch.horizon)
        algorithm.facts = replace(algorithm.facts, seen=watch.seen)
