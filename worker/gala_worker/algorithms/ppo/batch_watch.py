"""Statistics of a PPO learner's part of the batch: its share of real steps, and its episodes' lengths."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from gala.spec.batch import Seen
from gala_worker.algorithms.base import Algorithm
from gala_worker.environments.base import Flags
from gala_worker.rollout import Collector


class BatchWatch:
    """Follows a collector's segments."""

    def __init__(self, algorithm: Algorithm, rows: int, horizon: int) -> None:
        """The `algorithm`'s mode follows what is `seen`. `horizon` is the longest rollout of the `rows` simulators."""
        self._algorithm, self._horizon, self.seen = algorithm, horizon, Seen()
        self.made = self.valid = 0
        """All rows so far, and those that were real steps."""
        self._ages, self._lengths = np.zeros(rows, np.intp), set[int]()
        """The steps of each simulator's present episode, and those of the ended ones, up to the horizon."""

    def add_steps(self, ended: Flags, valid: Flags, rows: int) -> None:
        """Note a segment [S, B], of which `rows` were made."""
        self.made, self.valid = self.made + rows, self.valid + int(np.count_nonzero(valid))
        totals = self._ages + valid.cumsum(0)
        began = np.maximum.accumulate(np.vstack([np.zeros_like(self._ages), np.where(ended, totals, 0)]))
        self._lengths.update(np.minimum((totals - began[:-1])[ended & valid], self._horizon).tolist())
        self._ages = totals[-1] - began[-1]
        longest = max([min(int(self._ages.max()), self._horizon), *self._lengths])
        longest *= bool(self._lengths) or longest == self._horizon
        if (seen := Seen(longest, self._lengths == {longest})) != self.seen:
            self.seen, self._algorithm.facts = seen, replace(self._algorithm.facts, seen=seen)
            self._algorithm.decide_mode()


def watch_batch(algorithm: Algorithm, collector: Collector) -> None:
    """If the learners share a batch, let the algorithm's mode follow the collector's episodes."""
    if (batch := algorithm.mode.batch) is not None:
        watch = collector.watch = BatchWatch(algorithm, len(collector.observations), batch.horizon)
        algorithm.facts = replace(algorithm.facts, seen=watch.seen)
