"""The tally of a training's episodes that went wrong, in train records and in the card."""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Final

import numpy as np

from gala.formats import comparison, limits
from gala.spec import RunSpec
from gala.support.safe_json import array, count, mapping, number
from gala_worker.environments import Episode
from gala_worker.observability.episode_summaries import LastEpisodes

LOWEST, RANKED, LONGEST = "lowestReturns", "rankedEpisodes", "longestEpisode"
QUARTILES: Final = "quartiles"
"""In a card, those of the returns of the last episodes."""
MAX_LOWEST: Final = 20
DISASTER_SPREADS: Final = 10.0
"""A training episode is a disaster if it is this many interquartile ranges below the lower quartile."""
BLOCK: Final = 100
MAX_EARLY: Final = 4
"""A new policy's return counts only if it is a disaster within a block of this many episodes, and so is not due to an
earlier policy or task. More than `MAX_EARLY` in the first half are dropped: a lasting risk shows in the second."""


class Mishaps:
    """One learner's tally, which continues that of its last record."""

    def __init__(self, spec: RunSpec, record: Mapping[str, Any]) -> None:
        self._is_kept, self._is_counted = (
            spec.trainer is None,
            bool(spec.environment.controller or spec.evaluation.limits),
        )
        """Every run ranks its returns, which bound its score."""
        self._limited = [limits.name_breaches(limit.key)[0] for limit in spec.evaluation.limits or ()]
        self._is_new, earlier = not spec.environment.corrected, mapping(record, comparison.TRAINING)
        self._block: list[float] = []
        self._counts = Counter({key: count(earlier, key) or 0 for key in (*comparison.MISHAPS, "episodes", RANKED)})
        self._lowest, self._longest = _read_lowest(earlier), count(earlier, LONGEST) or 0

    def add(self, episodes: Sequence[Episode], progress: float) -> None:
        """Add episodes that have ended at this share of the run's steps."""
        if not self._is_kept or not episodes:
            return
        for each in episodes if self._is_counted else ():
            has_failed, self._longest = each.info.get(limits.CONTROLLER_FAILED), max(self._longest, each.steps)
            is_early = each.steps < self._longest and not each.success and not has_failed
            found = any(map(each.info.get, self._limited)), has_failed, is_early
            self._counts.update(key for key, holds in zip(comparison.MISHAPS, found, strict=True) if holds)
        returns = [each.return_ for each in episodes if number(each.return_) is not None]
        is_young = self._is_new and progress < 0.5
        if self._is_new and not (is_young or self._counts[RANKED]):
            self._end_block()
            self._lowest *= len(self._lowest) <= MAX_EARLY
        self._counts.update({"episodes": len(episodes) * self._is_counted, RANKED: len(returns)})
        self._counts[RANKED] *= not is_young
        self._block += returns
        if len(self._block) >= BLOCK:
            self._end_block()

    def _end_block(self) -> None:
        self._lowest, self._block = self._list_lowest(), []

    def _list_lowest(self) -> list[float]:
        found = self._block
        if self._is_new and found:
            low, high = np.quantile(found, [0.25, 0.75], method="nearest").tolist()
            found = [each for each in found if each < low - DISASTER_SPREADS * (high - low)]
        return heapq.nsmallest(MAX_LOWEST, self._lowest + found)

    def to_json(self) -> dict[str, Any]:
        """Return the keys of a train record."""
        found = {**self._counts, LOWEST: self._list_lowest(), LONGEST: self._longest}
        return {comparison.TRAINING: found} if self._is_kept else {}


def _read_lowest(tally: Mapping[str, Any]) -> list[float]:
    return [each for each in map(number, array(tally, LOWEST)) if each is not None]


def add_up(records: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the value of a card's `comparison.TRAINING` for the learners' last records."""
    tallies = [*filter(None, (mapping(record, comparison.TRAINING) for record in records))]
    counts = {key: sum(count(each, key) or 0 for each in tallies) for key in ("episodes", *comparison.MISHAPS, RANKED)}
    lowest = heapq.nsmallest(MAX_LOWEST, (each for tally in tallies for each in _read_lowest(tally)))
    last = [each for found in filter(None, map(LastEpisodes.from_record, records)) for each in found.returns]
    quartiles = np.quantile(last, [0.25, 0.5, 0.75]).tolist() if last else []
    return counts | {LOWEST: lowest, QUARTILES: quartiles} if tallies else {}
