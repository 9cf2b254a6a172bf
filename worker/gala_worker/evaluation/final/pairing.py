"""The play of the model and the controller on the same episodes.

They share their simulators (`match`), which is fair whatever those do. But a simulator that ignores the seed of its
reset, and goes through its own list or random numbers, then gives them different episodes. Each player therefore gets
new simulators, if those turn out to be exact copies: they must repeat episodes of the shared ones to the last digit.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from gala_worker.evaluation.episodes import EvaluationInterrupted
from gala_worker.evaluation.results.outcomes import CONTROLLER, MODEL, EvaluationFailed, PlayedEpisode
from gala_worker.evaluation.results.result import EvaluationResult, Mode, Results
from gala_worker.evaluation.scheduling.episode_list import EpisodeLayout, PlayRequest

OnEpisode = Callable[[PlayedEpisode], object]

MIN_REPEATED_SHARE: Final = 1 / 3
"""A copy repeats about half of a player's episodes, since the shared simulator has played twice as many."""


def play_episodes(
    play: Callable[[PlayRequest, OnEpisode], Results],
    restart: Callable[[], None],
    layout: EpisodeLayout,
    mode: Mode,
    seed: int,
    on_episode: OnEpisode,
    *,
    is_paired: bool,
) -> Results:
    """Return the model's result, and if `is_paired` the controller's. `restart` gives `play` new simulators."""
    if not is_paired:
        return play(PlayRequest(layout.list_episodes(seed), mode=mode), on_episode)
    request, ended = PlayRequest(layout.list_episodes(seed), (MODEL, CONTROLLER), mode, True), list[PlayedEpisode]()

    def keep(episode: PlayedEpisode) -> None:
        ended.append(episode)
        on_episode(episode)

    shared = play(request, keep)
    if layout.recreates or any(each.failures or each.penalised_episodes for each in shared.values()):
        return shared
    first = next(each for each in ended if each.id == request.episodes[0][0])

    def replay_first() -> list[tuple[int | None, float, int]]:
        results = play(PlayRequest([[first.id]], (first.player,), mode), lambda episode: None)
        return [*map(_identify, results[first.player].played)]

    def require_first(episode: PlayedEpisode) -> None:
        if (episode.player, episode.id) == (first.player, first.id) and _identify(episode) != _identify(first):
            raise _NoCopy

    with suppress(EvaluationFailed, _NoCopy):
        if not count_different_starts(*shared.values()):
            # Equal first observations may hide different episodes. Tasks and scenes have no cheap test of that.
            if layout.is_scene or layout.tasks or (again := replay_first()) == [_identify(first)]:
                return shared
            if again == replay_first():  # it is repeatable, so it has changed meanwhile, perhaps within a pair
                return play(request, lambda episode: None)
        apart: Results = {}
        for who in sorted(shared, key=lambda each: each != first.player):
            restart()
            apart |= play(request._replace(players=(who,)), require_first)
            known = {*map(_identify, shared[who].played)}
            matches = sum(_identify(each) in known for each in apart[who].played)
            if apart[who].failures or matches < MIN_REPEATED_SHARE * len(shared[who].played):
                return shared
        return shared if count_different_starts(*apart.values()) else apart
    restart()  # it may be in the middle of a request
    return shared


class _NoCopy(EvaluationInterrupted):
    """A new simulator has not repeated the first episode."""


def count_different_starts(one: EvaluationResult, other: EvaluationResult) -> int:
    """Return the episodes that two players began with different observations."""
    starts = {each.id: each.start for each in other.played}
    return sum(len({each.start, starts.get(each.id)} - {None}) > 1 for each in one.played)


def _identify(played: PlayedEpisode) -> tuple[int | None, float, int]:
    return played.start, played.episode.return_, played.episode.steps
