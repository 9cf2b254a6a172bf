"""The choice of the learners' models that may be averaged, from the histories in their records.

Two models have *trained apart* if each lacks more of the other's steps than gossip would have mixed. Their average can
be as bad as random play. A *group* is connected by pairs that have not, since only neighbours are close in a long ring.
Models of earlier releases, and of algorithms without gossip, have no history.
"""

from __future__ import annotations

import statistics
from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final

import numpy as np

from gala import names
from gala.formats.notices import Kind, Notice
from gala.formats.ring_split import name_learners
from gala.formats.worker_status import DISCARDED_STEPS, MEAN_RETURN
from gala.support.safe_json import count, mapping, number
from gala_worker.checkpointing.state import Counters

_RANKS: Final = {str(rank): rank for rank in range(names.MAX_LEARNERS)}


def record_history(counters: Counters) -> dict[str, Any]:
    """Return the keys that `RelatedModels` reads in a learner's record."""
    if not counters.history:
        return {}
    return {
        "history": counters.history,
        "progress": counters.progress,
        "toleratedSteps": counters.tolerated,
        MEAN_RETURN: number(sum(counters.returns) / len(counters.returns)) if counters.returns else None,
    }


def count_trained_steps(record: Mapping[str, Any]) -> int:
    """Return the global steps that are reflected in a model's parameters."""
    return (count(record, "globalSteps") or 0) - (count(record, "missedSteps") or 0)


class RelatedModels:
    """The best group of a run's models: that with the highest training return, or else with the most steps."""

    def __init__(self, records: Mapping[int, Mapping[str, Any]], candidates: Collection[int]) -> None:
        """`records` are those of all models by rank, and `candidates` the ranks whose models are not outdated."""
        self._records = records
        read = {rank: _read_steps(record, "history") for rank, record in records.items()}
        self._histories = {rank: steps for rank, steps in read.items() if steps.any()}
        self._tolerated = max(count(record, "toleratedSteps") or 0 for record in records.values())
        groups = self._find_groups(self._histories.keys() & candidates)
        has_returns = None not in map(self._mean_return, groups)
        groups.sort(key=lambda it: (self._mean_return(it) if has_returns else 0, self._count_steps(it)), reverse=True)
        self.kept = sorted(groups[0] if len(groups) > 1 else candidates)
        """The ranks to average. The caller may add those of other groups."""
        self.apart = self.find_apart(groups[0]) if groups else []
        """The ranks that have trained apart from those."""

    def find_apart(self, ranks: Collection[int]) -> list[int]:
        """Return the ranks that have trained apart from all of `ranks` that have a history; none if none has."""
        known = self._histories.keys() & ranks
        return sorted(rank for rank in self._histories if known and all(self._are_apart(rank, it) for it in known))

    def to_json(self) -> dict[str, Any]:
        """Return the keys of the model card. The steps are known only if every averaged model has a history."""
        found: dict[str, Any] = {"trainedApart": self.apart} if self.apart else {}
        if self._histories.keys() >= set(self.kept):
            made = _count_union(_read_steps(record, "progress") for record in self._records.values())
            found |= {"madeSteps": made, DISCARDED_STEPS: max(0, made - self._count_steps(self.kept))}
        return found

    def list_notices(self, model: str = "the final model") -> list[Notice]:
        """Return the notice that some learners have trained apart, if any have."""
        if not self.apart:
            return []
        card = self.to_json()
        cost = f", and lacks {card[DISCARDED_STEPS]:,} of the {card['madeSteps']:,} steps" if len(card) > 1 else ""
        best, outcome = set(self.kept) - set(self.apart), f"so {model} is of the latter alone{cost}"
        if len(best) < len(self.kept):
            outcome = "but both are averaged, since the trainer's evaluation does not find the latter alone better"
        message = (
            f"{self._describe(self.apart)} trained apart from {self._describe(best)}, {outcome}; "
            "check that the learners run at the same time, that firewalls or NetworkPolicies "
            "let them reach each other, and that the links and spec.gossip.maxBytesPerSecond carry their messages"
        )
        return [Notice(Kind.TRAINED_APART, message)]

    def _find_groups(self, ranks: Iterable[int]) -> list[list[int]]:
        groups, left = [], sorted(ranks)
        while left:
            groups.append(group := [left.pop(0)])
            for member in group:  # which grows meanwhile
                near = {rank for rank in left if not self._are_apart(member, rank)}
                group.extend(near)
                left = [rank for rank in left if rank not in near]
        return groups

    def _are_apart(self, one: int, other: int) -> bool:
        lead = self._histories[one] - self._histories[other]
        return bool(min(lead[lead > 0].sum(), -lead[lead < 0].sum()) > self._tolerated)

    def _count_steps(self, ranks: Iterable[int]) -> int:
        return _count_union(self._histories[rank] for rank in ranks)

    def _mean_return(self, ranks: Iterable[int]) -> float | None:
        known = [value for rank in ranks if (value := number(self._records[rank], MEAN_RETURN)) is not None]
        return statistics.mean(known) if known else None

    def _describe(self, ranks: Collection[int]) -> str:
        mean = self._mean_return(ranks)
        return name_learners(ranks) + ("" if mean is None else f" (training return {mean:.4g})")


def _read_steps(record: Mapping[str, Any], key: str) -> np.ndarray:
    """Return a map of steps as an array by rank. Malformed entries count as 0."""
    steps = np.zeros(names.MAX_LEARNERS)
    for rank, value in mapping(record, key).items():
        if rank in _RANKS:
            steps[_RANKS[rank]] = count(value) or 0
    return steps


def _count_union(steps: Iterable[np.ndarray]) -> int:
    return int(np.max(list(steps), axis=0).sum())
