"""The count of a run's simulator restarts and of the episodes that they cut off, in `train` records and the card."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from gala.support.safe_json import count, number

KEY: Final = "simulatorFailures"
"""Absent without restarts."""
CHANCE_RATE: Final = "chanceRate"
"""In a card, under `KEY`: the failures per step, if the training has shown that the actions do not cause them."""
ACTIONS_AT_FAULT: Final = "the policy's actions make the simulator fail, which costs it nothing"
REMEDY: Final = "set spec.supervision.failurePenalty to the cost of a failure, or end such episodes in step()"


class RestartTally(NamedTuple):
    """Counts since the start of the training."""

    restarts: int = 0
    cut_episodes: int = 0
    ended_episodes: int = 0
    log_odds: float = 0.0
    """The logarithm of the odds that the actions cause the failures; see `gala_worker.rollout.suspicion`."""

    @classmethod
    def read(cls, record: Mapping[str, Any]) -> RestartTally:
        """Read a `train` record or a card."""
        restarts, cut, ended = (count(record, KEY, key) for key in ("restarts", "cutEpisodes", "endedEpisodes"))
        ended = ended or count(record, "episodes")
        return cls(restarts or 0, cut or 0, ended or 0, number(record, KEY, "logOdds") or 0.0)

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
        return {KEY: counts | {"cutShare": self.share, "logOdds": self.log_odds}} if self.restarts else {}

    def describe(self) -> str:
        """Return the counts in words; "" without restarts."""
        cut = f"{self.cut_episodes:,} of {self.episodes:,} training episodes ({self.share:.1%})"
        return f"{self.restarts:,} simulator restart{'s' * (self.restarts > 1)} cut off {cut}" if self.restarts else ""
