"""Statistics of a PPO learner's part of the batch: its share of real steps, its rewards and its episodes' lengths."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import numpy.typing as npt

from gala.spec.batch import Seen
from gala.spec.defaults import MIN_DERIVED_ROLLOUT
from gala_worker.algorithms.updates.credit import are_rewards_rare
from gala_worker.environments.base import Flags


class BatchWatch:
    """Follows a collector's segments. Rewards count as rare until they prove dense, and for good once they are rare."""

    def __init__(self, rows: int, horizon: int, on_change: Callable[[], None]) -> None:
        """`horizon` is the longest rollout of the `rows` simulators. `on_change` is called when `seen` has changed."""
        self._horizon, self._on_change, self.seen = horizon, on_change, Seen()
        self.made = self.valid = 0
        """All rows so far, and those that were real steps."""
        self._rewards: list[npt.NDArray[np.float32]] | None = []
        """Those that have not been judged; None once they are rare."""
        self._ages, self._lengths = np.zeros(rows, np.intp), set[int]()
        """The steps of each simulator's present episode, and those of the ended ones, up to the horizon."""

    def add_steps(self, rewards: npt.NDArray[np.float32], ended: Flags, valid: Flags, rows: int) -> None:
        """Note a segment [S, B] with its raw rewards, of which `rows` were made."""
        self.made, self.valid = self.made + rows, self.valid + int(np.count_nonzero(valid))
        totals = self._ages + valid.cumsum(0)
        began = np.maximum.accumulate(np.vstack([np.zeros_like(self._ages), np.where(ended, totals, 0)]))
        self._lengths.update(np.minimum((totals - began[:-1])[ended & valid], self._horizon).tolist())
        self._ages = totals[-1] - began[-1]
        longest = max([min(int(self._ages.max()), self._horizon), *self._lengths])
        longest *= bool(self._lengths) or longest == self._horizon
        is_dense = self._judge(rewards[valid])
        if (seen := Seen(is_dense, longest, self._lengths == {longest})) != self.seen:
            self.seen = seen
            self._on_change()

    def _judge(self, rewards: npt.NDArray[np.float32]) -> bool:
        """Return whether the rewards are dense. The first are judged at once, and later ones by the horizon."""
        if (parts := self._rewards) is None:
            return False
        parts.append(rewards)
        if sum(map(len, parts)) < (self._horizon * len(self._ages) // 2 if self.seen.has_dense_rewards else 1):
            return self.seen.has_dense_rewards
        self._rewards = None if are_rewards_rare(np.concatenate(parts), MIN_DERIVED_ROLLOUT) else []
        return self._rewards is not None
