"""The recent training episodes from which a learner's statistics are computed.

With few simulators, these are the last `EPISODES_IN_MEAN` episodes. With many, so few episodes end within a few steps,
and are no fair sample: simulators that started together meet their time limit together, and in between only those
that fail end an episode. Each simulator then contributes its own last episodes, as in an evaluation. So it does
with independent simulators, of which the fast ones end most episodes.
"""

from __future__ import annotations

import math
import random
from collections import Counter, deque
from collections.abc import Collection, Iterable
from typing import Final

from gala.formats.worker_status import RECENT_SHARE
from gala_worker.checkpointing.state import EPISODES_IN_MEAN
from gala_worker.environments import Episode
from gala_worker.observability.episode_summaries import LastEpisodes

MANY_SIMULATORS: Final = 32
"""Above this number of simulators, the last episodes of all of them are no fair sample."""


class SimulatorWindow:
    """The last episodes of each of B simulators: `EPISODES_IN_MEAN` / B of them, rounded up."""

    def __init__(self, num_simulators: int) -> None:
        self._num_simulators, self._depth = num_simulators, math.ceil(EPISODES_IN_MEAN / num_simulators)
        self._size = self._depth * num_simulators
        self._counts: Counter[int | None] = Counter()
        self._episodes: dict[tuple[int | None, int], Episode] = {}
        """By simulator and slot, oldest first."""
        self._earlier: dict[tuple[int | None, int], float] = {}
        """The returns of the episodes that those have replaced."""
        self._num_added = 0
        self.is_balanced = False
        """Whether each simulator contributes only as many episodes as the slowest one that has ended any."""

    def extend(self, episodes: Iterable[Episode]) -> None:
        """Add episodes in the order in which they ended."""
        for episode in episodes:
            key = episode.simulator, self._counts[episode.simulator] % self._depth
            self._counts[episode.simulator] += 1
            if (replaced := self._episodes.pop(key, None)) is not None:
                self._earlier[key] = replaced.return_
            self._episodes[key] = episode
            self._num_added += 1

    @property
    def episodes(self) -> Collection[Episode]:
        """Oldest first."""
        return self._select_last(min(self._counts.values(), default=0) if self.is_balanced else self._depth)

    @property
    def latest(self) -> Collection[Episode]:
        """Those of `episodes` that are within the last `RECENT_SHARE` of a simulator's, rounded up."""
        counts = self._counts.values() or [0]
        return self._select_last(math.ceil(RECENT_SHARE * (min(counts) if self.is_balanced else max(counts))))

    def _select_last(self, depth: int) -> Collection[Episode]:
        counts, slots = self._counts, self._depth
        if depth >= slots:
            return self._episodes.values()
        return [each for (index, slot), each in self._episodes.items() if (counts[index] - 1 - slot) % slots < depth]

    @property
    def turnover(self) -> float:
        """The number of episodes so far, in windows."""
        return self._num_added / self._size

    @property
    def has_full_round(self) -> bool:
        """Whether as many episodes have ended as there are simulators."""
        return self._num_added >= self._num_simulators

    def sample(self) -> list[Episode]:
        """Return up to `EPISODES_IN_MEAN` episodes, oldest first. They are drawn at random, as tasks follow indices."""
        episodes = list(self.episodes)
        chosen = random.Random(self._num_added).sample(range(len(episodes)), min(len(episodes), EPISODES_IN_MEAN))
        return [episodes[index] for index in sorted(chosen)]

    def summarise(self) -> LastEpisodes | None:
        """Return what the final score is compared with; None if no episode has ended."""
        if not (sample := self.sample()):
            return None
        return LastEpisodes(
            returns=[episode.return_ for episode in sample],
            earlier_return=sum(self._earlier.values()) / len(self._earlier) if self._earlier else None,
            per_simulator=self.turnover * self._depth,
            mean_steps=sum(episode.steps for episode in sample) / len(sample),
        )


class EpisodeWindow:
    """A learner's recent episodes, since its process started."""

    def __init__(self, num_simulators: int) -> None:
        self.by_simulator = SimulatorWindow(num_simulators)
        self._latest: deque[Episode] = deque(maxlen=EPISODES_IN_MEAN)
        self._has_many = num_simulators > MANY_SIMULATORS
        self.is_current = False
        """Whether `Counters.returns` has an episode of this process, and not only restored ones."""

    @property
    def _is_by_simulator(self) -> bool:
        return self._has_many or self.by_simulator.is_balanced

    def extend(self, episodes: Collection[Episode], returns: deque[float]) -> None:
        """Add episodes, and update `Counters.returns`, whose mean is the training return.

        With many or independent simulators, `returns` holds only that mean. A restored one is replaced after a
        full round of episodes, because the first to end are the short ones.
        """
        self._latest.extend(episodes)
        self.by_simulator.extend(episodes)
        if not episodes:
            return
        if not self._is_by_simulator:
            self.is_current = True
            returns.extend(episode.return_ for episode in episodes)
        elif self.is_current or not returns or self.by_simulator.has_full_round:
            self.is_current = True
            returns.clear()
            recent = self.episodes
            returns.append(sum(episode.return_ for episode in recent) / len(recent))

    def select_shown(self, returns: Collection[float]) -> Collection[float]:
        """Return `Counters.returns`; if that is one mean, the mean of only the latest of its episodes."""
        if not (self._is_by_simulator and self.is_current and len(returns) == 1):
            return returns
        latest = self.by_simulator.latest
        return [sum(episode.return_ for episode in latest) / len(latest)]

    @property
    def episodes(self) -> Collection[Episode]:
        """The episodes of the statistics, oldest first."""
        return self.by_simulator.episodes if self._is_by_simulator else self._latest

    def sample(self) -> list[Episode]:
        """Return up to `EPISODES_IN_MEAN` of `episodes`, oldest first."""
        return self.by_simulator.sample() if self._is_by_simulator else list(self._latest)
