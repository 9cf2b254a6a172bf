"""The summaries of episodes that training and evaluations share."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from gala.formats import limits, worker_status
from gala.support.safe_json import at, number
from gala_worker.environments import Episode

RECORD_KEY: Final = "lastEpisodes"
"""The key of `LastEpisodes` in the last `train` record of a learner that has finished."""


class LastEpisodes(NamedTuple):
    """A learner's last training episodes."""

    returns: Sequence[float]
    """Up to 100, oldest first, to which all simulators contribute equally."""
    earlier_return: float | None
    """The mean return of as many episodes before them; None if there were none."""
    per_simulator: float
    """The mean number of episodes that a simulator has ended since the learner's process started."""
    mean_steps: float

    def to_json(self) -> dict[str, Any]:
        """Return the value of `RECORD_KEY`."""
        return {
            "returns": list(self.returns),
            "earlierReturn": self.earlier_return,
            "perSimulator": self.per_simulator,
            "meanSteps": self.mean_steps,
        }

    @classmethod
    def from_record(cls, record: Mapping[str, Any]) -> LastEpisodes | None:
        """Read a `train` record; None if it has no episodes, or a return that is not finite."""
        found = at(record, RECORD_KEY, "returns")
        returns = [value for value in map(number, found) if value is not None] if isinstance(found, list) else []
        if not returns or returns != found:
            return None
        earlier, count, steps = (
            number(record, RECORD_KEY, key) for key in ("earlierReturn", "perSimulator", "meanSteps")
        )
        return cls(returns, earlier, count or 0.0, steps or 0.0)


def summarise_info(episodes: Iterable[Episode], interrupted: int = 0) -> dict[str, Any]:
    """Return `successRate` and `info` as JSON. Each mean is over the episodes that report the value, if any do.

    Episodes that a failure has ended or `interrupted` are no successes.
    """
    successes: list[bool] = []
    values: dict[str, list[float]] = defaultdict(list)
    for episode in episodes:
        interrupted += episode.is_failed
        if episode.success is not None:
            successes.append(episode.success)
        for key, value in episode.info.items():
            if not limits.is_own(key):  # their mean would hide a broken limit
                values[key].append(value)
    summary: dict[str, Any] = {}
    if successes:
        summary[worker_status.SUCCESS_RATE] = sum(successes) / (len(successes) + interrupted)
    if values:
        summary[worker_status.INFO] = {key: number(sum(each) / len(each)) for key, each in values.items()}
    return summary
