"""The count of a run's simulator restarts and of the episodes that they cut off, in `train` records and the card.

An episode that is cut off counts in no score, and the policy learns nothing from its failure. So a score means little
if many were. Their share rises if the policy learns to cause failures, but also if its episodes grow or the server gets
worse. So a rise alone is only a notice, and they count against `minReturn` only once an experiment has shown the cause.
"""

from __future__ import annotations

import bisect
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from gala.formats.notices import MAX_KEPT_NOTICES, Kind, read_notices
from gala.support.safe_json import count, number

KEY: Final = "simulatorFailures"
"""Absent without restarts."""
LATE_SHARE: Final = "lateCutShare"
"""In a card, under `KEY`: the share in the second half of the training."""
LARGE_SHARE: Final = 0.1
REMEDY: Final = (
    "fix the cause in the learner's log or, if the agent's actions are at fault, set spec.supervision.failurePenalty"
)
_BEGINNINGS: Final = (1 / 16, 1 / 8, 1 / 4, 1 / 2)
"""The parts of the training that are compared with the rest."""
_MIN_RISE: Final = 1.25


class RestartTally(NamedTuple):
    """Counts since the start of the training."""

    restarts: int = 0
    cut_episodes: int = 0
    ended_episodes: int = 0

    @classmethod
    def read(cls, record: Mapping[str, Any]) -> RestartTally:
        """Read a `train` record or a card."""
        restarts, cut, ended = (count(record, KEY, key) for key in ("restarts", "cutEpisodes", "endedEpisodes"))
        return cls(restarts or 0, cut or 0, ended or count(record, "episodes") or 0)

    @classmethod
    def total(cls, tallies: Iterable[RestartTally]) -> RestartTally:
        """Return their sum."""
        return cls(*map(sum, zip(*tallies, strict=True)))

    @property
    def episodes(self) -> int:
        """Those that have ended or been cut off."""
        return self.cut_episodes + self.ended_episodes

    @property
    def share(self) -> float:
        """The share of `episodes` that were cut off."""
        return self.cut_episodes / max(1, self.episodes)

    def to_json(self) -> dict[str, Any]:
        """Return the keys that a record or a card gets."""
        counts = {"restarts": self.restarts, "cutEpisodes": self.cut_episodes, "endedEpisodes": self.ended_episodes}
        return {KEY: counts | {"cutShare": self.share}} if self.restarts else {}

    def describe(self) -> str:
        """Return the counts in words; "" without restarts."""
        cut = f"{self.cut_episodes:,} of {self.episodes:,} training episodes ({self.share:.1%})"
        return f"{self.restarts:,} simulator restart{'s' * (self.restarts > 1)} cut off {cut}" if self.restarts else ""


def split_training(histories: Sequence[Sequence[RestartTally]], part: float) -> tuple[RestartTally, RestartTally]:
    """Return the counts of about the first `part` of each learner's episodes, and those of the rest."""
    places = (bisect.bisect_left(each, part * each[-1].episodes, key=lambda it: it.episodes) for each in histories)
    early = RestartTally.total(each[place] for each, place in zip(histories, places, strict=True))
    whole = RestartTally.total(each[-1] for each in histories)
    return early, RestartTally(*(total - first for total, first in zip(whole, early, strict=True)))


def describe_rise(histories: Sequence[Sequence[RestartTally]], min_errors: float) -> str:
    """Return a notice if the share of cut episodes has risen by this many standard errors; else "".

    Args:
        histories: each learner's tallies, oldest first. None is empty.
    """
    whole = RestartTally.total(each[-1] for each in histories)
    for part in _BEGINNINGS:
        early, late = split_training(histories, part)
        if min(early.episodes, late.episodes) < 1 or late.share <= _MIN_RISE * early.share:
            continue
        error = math.sqrt(whole.share * (1 - whole.share) * (1 / early.episodes + 1 / late.episodes))
        if late.share - early.share >= min_errors * error:
            return (
                f"the share of episodes that simulator failures cut off rose with the training, from {early.share:.1%} "
                f"of the first {early.episodes:,} to {late.share:.1%} of the next {late.episodes:,}, and no score "
                "counts them; either the policy has learned to cause them, or its episodes have grown or the server "
                f"has got worse; {REMEDY}"
            )
    return ""


def count_cut_episodes(card: Mapping[str, Any]) -> float | None:
    """Return the lower score that includes the episodes which failures cut off, if their share is large; else None.

    They count with what they had earned in the final evaluation, or 0, at the higher of their shares there and in the
    late training.
    """
    keys = "meanReturn", "episodes", "interruptedReturn", "interruptedEpisodes"
    score, ended, earned, cut = (number(card, "evaluation", "greedy", key) for key in keys)
    share, earned = number(card, KEY, LATE_SHARE) or 0.0, earned or 0.0
    if share < LARGE_SHARE or score is None or earned >= score:
        return None
    return score + max(share, cut / (cut + ended) if cut and ended else 0.0) * (earned - score)


def find_checked_return(card: Mapping[str, Any]) -> float | None:
    """Return `count_cut_episodes` for `evaluation.minReturn` if the model's actions cause the failures; else None."""
    return (
        count_cut_episodes(card) if Kind.ACTIONS_CAUSE_FAILURES in dict(read_notices(card, MAX_KEPT_NOTICES)) else None
    )
