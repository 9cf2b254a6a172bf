"""The scores of one evaluation, their JSON and their problems."""

from __future__ import annotations

import math
import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal

import numpy as np

from gala import scores
from gala.formats.notices import Kind
from gala.support.safe_json import number
from gala_worker.environments.creation import connections
from gala_worker.evaluation.results.outcomes import (
    EpisodeId,
    FailedEpisode,
    Outcome,
    PlayedEpisode,
    Who,
    select_counted,
)
from gala_worker.observability.episode_summaries import summarise_info

Mode = Literal["greedy", "sampled"]
"""greedy takes the most probable action; sampled draws from the policy, as in training."""

ENDLESS_REMEDY: Final = "if episodes never end, give them a time limit with spec.environment.kwargs.max_episode_steps"
LOOP_STEPS: Final = 1_000
"""Steps in a row without a reward or a new observation after which an episode is stuck. In Atari that is over a minute,
much longer than the pauses of a game."""
CHANCE_ERRORS: Final = 3.0
MAX_LISTED_FAILURES: Final = 10
MAX_LISTED_RETURNS: Final = 10_000
"""The most returns in a JSON document, whose readers limit its size. Only the largest scenes play more episodes."""
MAX_LISTED_NUMBERS: Final = 5_000
"""The most seeds and `info` values, which are those of the first episodes."""


@dataclass(frozen=True, kw_only=True, slots=True)
class EvaluationResult:
    """Scores of one evaluation."""

    environment_id: str
    mode: Mode
    returns: tuple[float, ...]
    """Raw, undiscounted, unclipped; one for each episode. The last `crashed_episodes` did not end."""
    episode_steps: tuple[int, ...]
    """The length of each episode; empty if a custom trainer produced the scores."""
    episode_ids: tuple[EpisodeId, ...] = field(default=(), compare=False)
    infos: tuple[Mapping[str, float], ...] = field(default=(), compare=False, repr=False)
    """`Episode.info` of each episode; empty for one that did not end."""
    played: tuple[PlayedEpisode, ...] = field(default=(), compare=False, repr=False)
    """The episodes that ended, whether they count or not."""
    info_summary: Mapping[str, Any] = field(default_factory=dict, hash=False)
    """`successRate` and `info`, where the environment reports them; see `summarise_info`."""
    failures: tuple[FailedEpisode, ...] = ()
    """The episodes that failed without `spec.supervision.failurePenalty`. Others were played in their place."""
    crashed_episodes: int = 0
    """The number of those that count, each with what it had earned, but at most as the worst episode that ended."""
    cut_episodes: int = 0
    """The number of episodes that had not ended at the evaluation's step limit."""
    penalised_episodes: int = 0
    stuck_episodes: int = 0
    """The number of episodes that were cut because they were stuck in a loop."""
    scene_problem: str = ""
    """A sentence that says why the score covers only a part of a batched environment, if it does."""
    batch_problem: str = ""
    """`BatchCheck.problem`."""
    blindness: str = ""
    """The result of `BlindnessCheck.run`."""
    servers: Mapping[str, bool] = field(default_factory=connections.list_servers, compare=False)

    @classmethod
    def from_outcomes(cls, environment_id: str, mode: Mode, outcomes: Sequence[Outcome]) -> EvaluationResult:
        """Return the result of these episodes."""
        counted = select_counted(outcomes)
        played = [each for each in counted if isinstance(each, PlayedEpisode)]
        crashed = [each for each in counted if isinstance(each, FailedEpisode)]
        ended = tuple(each for each in outcomes if isinstance(each, PlayedEpisode))
        worst = min((each.episode.return_ for each in ended), default=0.0)
        return cls(
            environment_id=environment_id,
            mode=mode,
            returns=(*(each.episode.return_ for each in played), *(min(each.earned or 0.0, worst) for each in crashed)),
            episode_steps=(*(each.episode.steps for each in played), *(each.steps or 0 for each in crashed)),
            episode_ids=(*(each.id for each in played), *(each.id or EpisodeId(None, each.seed) for each in crashed)),
            infos=(*(each.episode.info for each in played), *({} for _ in crashed)),
            played=ended,
            info_summary=summarise_info((each.episode for each in played), len(crashed)),
            crashed_episodes=len(crashed),
            failures=tuple(each for each in outcomes if isinstance(each, FailedEpisode) and not each.is_scored),
            cut_episodes=sum(each.is_cut for each in played),
            penalised_episodes=sum(each.episode.is_failed for each in played),
            stuck_episodes=sum(each.is_stuck for each in played),
        )

    def without_crashes(self) -> EvaluationResult:
        """Return the result of the episodes that ended."""
        if not self.crashed_episodes:
            return self
        ended = self.from_outcomes(self.environment_id, self.mode, self.played)
        names = "returns", "episode_steps", "episode_ids", "infos", "cut_episodes"
        fields = {name: getattr(ended, name) for name in names}
        return replace(self, **fields, crashed_episodes=0)

    def excuse_crashes(self, chance_rate: float | None) -> EvaluationResult:
        """Return `without_crashes` if this rate of failures per step, which no policy can avoid, explains them."""
        expected = (chance_rate or 0.0) * sum(self.episode_steps)
        is_chance = expected > 0 and self.crashed_episodes <= 1 + expected + CHANCE_ERRORS * math.sqrt(expected)
        return self.without_crashes() if is_chance else self

    @property
    def mean_return(self) -> float:
        """The mean raw score."""
        return float(np.mean(self.returns))

    @property
    def std_return(self) -> float:
        """The standard deviation over the episodes (not of the mean)."""
        return float(np.std(self.returns))

    @property
    def mean_episode_steps(self) -> float | None:
        """The mean episode length in steps; None for a custom trainer."""
        return float(np.mean(self.episode_steps)) if self.episode_steps else None

    @property
    def human_normalised(self) -> float | None:
        """The score on a scale of 0 (random) to 1 (human); None without reference scores."""
        return scores.human_normalised(self.environment_id, self.mean_return)

    def document(self, *, by_episode: bool = False) -> dict[str, Any]:
        """Return the result as JSON, for metrics.jsonl and the model card. Non-finite scores become None."""
        listed_returns = self.returns
        if len(listed_returns) > MAX_LISTED_RETURNS:
            listed_returns = tuple(random.Random(0).sample(listed_returns, MAX_LISTED_RETURNS))
        document = {
            "mode": self.mode,
            "episodes": len(self.returns),
            "meanReturn": number(self.mean_return),
            "stdReturn": number(self.std_return),
            "returns": [number(score) for score in listed_returns],
            "meanEpisodeSteps": self.mean_episode_steps,
            "humanNormalised": number(self.human_normalised),
            **self.info_summary,
        }
        if by_episode and self.infos and len(self.returns) <= MAX_LISTED_RETURNS:
            keys = dict.fromkeys(key for info in self.infos for key in info)
            listed_infos = self.infos[: MAX_LISTED_NUMBERS // (1 + len(keys))]
            document["seeds"] = [each.seed for each in self.episode_ids[: len(listed_infos)]]
            document["infoByEpisode"] = {key: [number(info.get(key)) for info in listed_infos] for key in keys}
        if self.failures:
            document["failedEpisodes"] = len(self.failures)
            listed = self.failures[:MAX_LISTED_FAILURES]
            document["failures"] = [{"seed": failure.seed, "error": failure.error} for failure in listed]
        if earned := [each.earned for each in self.failures if each.earned is not None]:
            document |= {"interruptedEpisodes": len(earned), "interruptedReturn": number(float(np.mean(earned)))}
        if self.crashed_episodes:
            document["crashedEpisodes"] = self.crashed_episodes
        if cut := self.cut_episodes + self.stuck_episodes:
            document["cutEpisodes"] = cut
        return document

    def describe_problems(self) -> dict[str, str]:
        """Return a sentence, by topic, about each problem. A topic that is a `Kind` is that of the card's notice."""
        problems = {"partial scene": self.scene_problem} if self.scene_problem else {}
        if self.blindness:
            problems["blind network"] = self.blindness
        if self.batch_problem:
            problems[Kind.DEPENDS_ON_BATCH] = self.batch_problem
        if self.failures:
            first, ended = self.failures[0], len(self.played)
            score = f"the score is that of the other {ended:,}"
            if self.crashed_episodes:
                score = f"the score counts {self.crashed_episodes:,} of them, at most as the worst of the others"
            problems["failed episodes"] = (
                f"{len(self.failures):,} of {len(self.failures) + ended:,} {self.mode} evaluation episodes "
                f"failed and were retried with other seeds; {score}; seed {first.seed} failed with {first.error}"
            )
        if self.penalised_episodes:
            problems["penalised episodes"] = (
                f"the simulator failed in {self.penalised_episodes:,} of {len(self.returns):,} {self.mode} evaluation "
                "episodes, which count with spec.supervision.failurePenalty; the log has the causes"
            )
        if self.cut_episodes:
            problems["cut episodes"] = (
                f"{self.cut_episodes:,} of {len(self.returns):,} {self.mode} evaluation episodes did not end and were "
                f"cut after {max(self.episode_steps):,} steps; {ENDLESS_REMEDY}"
            )
        if self.stuck_episodes:
            problems["stuck episodes"] = (
                f"{self.stuck_episodes:,} of {len(self.returns):,} {self.mode} evaluation episodes were stuck in a "
                f"loop and were cut after {LOOP_STEPS:,} repeated steps without a reward; their returns count"
            )
        return problems


Results = dict[Who, EvaluationResult]


class EndedEpisodes:
    """The episodes of an unfinished evaluation. One that is played again replaces the earlier one."""

    def __init__(self, environment_id: str, mode: Mode) -> None:
        self._environment_id, self._mode = environment_id, mode
        self._episodes: dict[Who, dict[EpisodeId, PlayedEpisode]] = {}

    def add(self, episode: PlayedEpisode) -> int:
        """Add an episode, and return the number of its player's."""
        self._episodes.setdefault(episode.player, {})[episode.id] = episode
        return len(self._episodes[episode.player])

    def summarise(self) -> Results:
        """Return the results of the players that have ended one."""
        return {
            who: EvaluationResult.from_outcomes(self._environment_id, self._mode, [*episodes.values()])
            for who, episodes in self._episodes.items()
        }
