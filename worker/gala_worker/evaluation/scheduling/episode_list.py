"""The list of an evaluation's episodes, and the request to play one."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from gala_worker.evaluation.episodes import count_simulators
from gala_worker.evaluation.results.outcomes import MODEL, EpisodeId, Who
from gala_worker.evaluation.results.result import Mode
from gala_worker.evaluation.scheduling.slots import derive_seed

EpisodeList = Sequence[Sequence[EpisodeId]]
"""The episodes of each job. One simulator or scene plays those of a job, in this order."""


class PlayRequest(NamedTuple):
    """The episodes that each of some players is to play."""

    episodes: EpisodeList
    players: tuple[Who, ...] = (MODEL,)
    mode: Mode = "greedy"
    keeps_traces: bool = False
    """Whether to fill `PlayedEpisode.trace`. It needs a run with a controller."""


class EpisodeLayout(NamedTuple):
    """The way in which an evaluator divides its episodes among simulators."""

    episodes: int
    tasks: range = range(0)
    width: int = 1
    """The simulators that step together."""
    is_scene: bool = False
    seeds_each: bool = False
    """Whether each episode has its own seed, so that it does not depend on who has played the earlier ones."""
    recreates: bool = False
    """Whether that takes a new simulator for each episode."""

    def list_episodes(self, seed: int) -> EpisodeList:
        """Return the episodes that follow from this seed. All tasks, and all rows of a scene, get equally many."""
        if self.is_scene:
            rows, numbers = range(self.width), range(math.ceil(self.episodes / self.width))
            return [[EpisodeId(task, seed + i, n) for i in rows for n in numbers] for task in self.tasks or [None]]
        tasks = self.tasks or [None] * count_simulators(self.episodes)
        total = self.episodes + (-self.episodes % len(tasks) if self.tasks else 0)
        return [
            [self._identify(task, seed, job, turn) for turn in range(len(range(job, total, len(tasks))))]
            for job, task in enumerate(tasks)
        ]

    def _identify(self, task: int | None, seed: int, job: int, turn: int) -> EpisodeId:
        if self.seeds_each and turn:
            return EpisodeId(task, derive_seed(seed, turn) + job)
        return EpisodeId(task, seed + job, turn)
