"""The evaluation of any players on a list of episodes: `Match.play`.

Two players share their simulators, and so their code, their data and whatever a constructor has drawn. Each episode is
played by one and at once by the other, in a random order. In a scene, each has a random half of the episodes in one
pass, and the rest in a second. Whatever changes between the two, such as a file or a server, thus favours neither.

A failure of the controller never costs the model its score.
"""

from __future__ import annotations

import contextlib
import logging
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple

import numpy as np

from gala.formats.traces import MAX_POINTS
from gala_worker.environments import Episode
from gala_worker.environments.base import Flags
from gala_worker.evaluation.episodes import EvaluationInterrupted, count_simulators
from gala_worker.evaluation.results.outcomes import (
    CONTROLLER,
    MODEL,
    Attempt,
    EpisodeId,
    FailedEpisode,
    Outcome,
    PlayedEpisode,
    Who,
    describe_error,
    require_score,
    require_tasks,
)
from gala_worker.evaluation.results.progress import EvaluationProgress, ProgressCallback
from gala_worker.evaluation.scheduling.episode_list import EpisodeLayout, PlayRequest
from gala_worker.evaluation.scheduling.retries import MAX_FAILURES_IN_A_ROW
from gala_worker.evaluation.scheduling.scheduler import Job, Scheduler
from gala_worker.evaluation.scheduling.slots import LocalSlot, Slot

log = logging.getLogger(Scheduler.__module__)

TRACED_STEPS: Final = 60_000
"""The steps that the traces of one player's episodes keep in all, unless that leaves each fewer than `MIN_POINTS`."""
MIN_POINTS: Final = 10


class MatchListener(NamedTuple):
    """The caller's side of a running evaluation."""

    stop: threading.Event | None = None
    on_progress: ProgressCallback | None = None
    on_episode: Callable[[PlayedEpisode], object] = lambda episode: None
    """Gets every episode when it ends. One that is played again has the same `id`."""
    on_outcome: Callable[[Outcome | Attempt], None] = lambda outcome: None
    """Gets every attempt and failure, and each episode of a single simulator."""


class Venue(NamedTuple):
    """The simulators in which matches are played."""

    layout: EpisodeLayout
    scheduler: Scheduler
    local: LocalSlot
    evaluate: Callable[..., object]
    """`episodes.evaluate` for the model."""
    may_be_endless: bool
    """Whether to play no more episodes if the first is cut."""


class _Endless(EvaluationInterrupted):
    """The first episode has confirmed that episodes never end."""


class Match:
    """One request, while it is played."""

    def __init__(self, venue: Venue, request: PlayRequest, listener: MatchListener) -> None:
        self._venue, self._layout, self._request, self._listener = venue, venue.layout, request, listener
        self._jobs = [Job(index, planned, request.players) for index, planned in enumerate(request.episodes)]
        sizes = [len(job.planned) for job in self._jobs]
        self._progress = EvaluationProgress(0, sum(sizes) * len(request.players))
        halves = np.random.default_rng(self._jobs[0].seed).permutation(sum(sizes)) % 2 == 1
        self._controller_begins = np.split(halves, np.cumsum(sizes))
        """For each job, a flag for each of its episodes."""
        points = min(max(TRACED_STEPS // sum(sizes), MIN_POINTS), MAX_POINTS)
        self._points = points // 2 * 2 if request.keeps_traces else 0
        self._controller_failures = 0
        """Those since its last finished episode."""
        self._is_endless = False

    def play(self, earlier: Sequence[Outcome] = ()) -> dict[Who, list[Outcome]]:
        """Return each player's outcomes, in the order of the list. `earlier` are those of a process that has died.

        After a failed episode of the model, a new simulator continues with another seed.

        Raises:
            EvaluationFailed: none of the model's episodes has succeeded, or a task lacks some.
            EvaluationInterrupted: `stop` was set.
        """
        jobs, left_out = self._jobs, {}
        for outcome in earlier:
            self._keep(outcome)
        self._venue.local.begin(jobs[each.job].task for each in earlier if each.player == MODEL)
        with contextlib.suppress(_Endless):
            self._venue.scheduler.run(jobs, self._play_job, self._listener.stop, self._on_failure)
            left_out = {job.task: job.error for job in jobs if job.task is not None and job.count_missing(MODEL)}
        outcomes = {who: [each for job in jobs for each in job.get_outcomes(who)] for who in self._request.players}
        if MODEL in outcomes:
            require_score(outcomes[MODEL] or [FailedEpisode(job.seed, job.error, False) for job in jobs])
            require_tasks(left_out)
        return outcomes

    def _play_job(self, slot: Slot, job: Job, seed: int) -> None:
        """Play the job's missing episodes. After a failure of the model, `seed` is not the job's own."""
        layout, first = self._layout._replace(episodes=sum(map(len, self._request.episodes))), self._jobs[0]
        if layout.is_scene:
            self._play_scene(job, seed)
        elif layout.seeds_each:
            self._play_in_turns(slot, job, seed)
        elif layout.width > 1 and not first.outcomes and self._request.episodes == layout.list_episodes(first.seed):
            # A vector of simulators plays all jobs at once. If that fails, one simulator plays them one by one.
            for episode in self._play_batch(job, seed, layout.episodes):
                self._keep(episode)
        else:
            self._play_singly(slot, job, MODEL, seed, job.missing, is_listed=seed == job.seed)

    def _play_in_turns(self, slot: Slot, job: Job, retry_seed: int) -> None:
        # A penalised episode has taken its place, so the next one keeps its seed.
        is_retry = any(isinstance(each, FailedEpisode) and not each.is_scored for each in job.outcomes[-1:])
        for turn, episode in enumerate(job.planned):
            order = self._request.players[:: -1 if self._controller_begins[job.index][turn] else 1]
            players = [who for who in order if job.count_missing(who) >= len(job.planned) - turn]
            for who in players:
                if self._layout.recreates:
                    slot.stop()
                if who == MODEL:
                    self._play_singly(slot, job, who, retry_seed if is_retry else episode.seed, is_listed=not is_retry)
                    is_retry = False
                elif unplayable := job.find_failed_start(episode):
                    self._keep(unplayable._replace(player=CONTROLLER))
                else:
                    with self._blaming_controller(job, slot):
                        self._play_singly(slot, job, who, episode.seed)
            if self._is_endless:
                raise _Endless
            if players:
                self._venue.local.count_episode(job.task)

    def _play_scene(self, job: Job, seed: int) -> None:
        if job.count_missing(CONTROLLER):
            half = self._controller_begins[job.index].reshape(self._layout.width, -1)
            tables = (half, ~half) if MODEL in job.players else (half | True,)
            with self._blaming_controller(job):
                played = [each for table in tables for each in self._play_batch(job, seed, len(job.planned), table)]
                for episode in sorted(played, key=lambda each: each.id):
                    job.get_outcomes(episode.player).append(episode)
        if job.missing:
            job.outcomes += self._play_batch(job, seed, job.missing)

    @contextlib.contextmanager
    def _blaming_controller(self, job: Job, slot: Slot | None = None) -> Iterator[None]:
        """Take a failure after the reset for the controller's. Replace a slot's simulator; a scene gets no retry."""
        reports = job.reports
        try:
            yield
        except EvaluationInterrupted:
            raise
        except (Exception, SystemExit) as error:  # custom code can raise anything
            if job.reports == reports:
                raise
            log.info("the controller's episode with seed %d failed", job.last_id.seed, exc_info=True)
            failed = FailedEpisode(job.last_id.seed, describe_error(error), job=job.index, id=job.last_id)
            failed = failed._replace(player=CONTROLLER, is_fatal=slot is None or isinstance(error, TimeoutError))
            self._keep(failed)
            self._listener.on_outcome(failed)
            if slot is not None:
                slot.stop()

    def _play_singly(
        self, slot: Slot, job: Job, who: Who, seed: int, episodes: int = 1, *, is_listed: bool = True
    ) -> None:
        """Let one player play episodes after one seeded reset of one simulator."""
        place = job.index if is_listed and not self._layout.tasks else 0

        def add(episode: PlayedEpisode) -> None:
            is_first = who == self._request.players[0] and not any(each.count_played(who) for each in self._jobs)
            self._is_endless |= self._venue.may_be_endless and episode.is_cut and is_first
            self._keep(episode := episode._replace(job=job.index))
            self._listener.on_outcome(episode)
            job.last_id = episode.id._replace(number=episode.id.number + 1)
            if not self._layout.seeds_each:
                self._venue.local.count_episode(job.task)
                if self._is_endless:
                    raise _Endless

        self._announce(job, who, seed)
        simulators = slot.open(job.task, simulator_seed=seed if self._layout.recreates else None)
        self._venue.evaluate(
            simulators,
            episodes=episodes,
            seed=seed - place,
            position=(place, count_simulators(self._layout.episodes)),
            controlled=np.ones((1, episodes), np.bool_) if who == CONTROLLER else None,
            **self._follow(job, seed, add, tracks_episode=who == MODEL),
        )

    def _play_batch(self, job: Job, seed: int, episodes: int, controlled: Flags | None = None) -> list[PlayedEpisode]:
        """Play episodes after one seeded reset of all simulators, and return them by simulator."""
        played: list[PlayedEpisode] = []
        self._announce(job, MODEL if controlled is None else CONTROLLER, seed)
        simulators = self._venue.local.open(job.task, self._layout.width)
        options = self._follow(job, seed, played.append, tracks_episode=False)
        self._venue.evaluate(simulators, episodes=episodes, seed=seed, controlled=controlled, **options)
        return sorted(played, key=lambda each: each.id)

    def _announce(self, job: Job, who: Who, seed: int) -> None:
        job.last_id = EpisodeId(job.task, seed)
        self._listener.on_outcome(Attempt(seed, job.index, job.task, who))

    def _follow(
        self, job: Job, seed: int, add: Callable[[PlayedEpisode], None], *, tracks_episode: bool
    ) -> dict[str, Any]:
        """Return the arguments with which `episodes.evaluate` keeps the job and the listener up to date."""
        last, ended, listener = EvaluationProgress(0), Counter[int](), self._listener

        def on_progress(update: EvaluationProgress) -> None:
            nonlocal last
            self._venue.scheduler.check_stop()
            if tracks_episode:
                job.unfinished = _continue_episode(job.unfinished, last, update)
            job.has_reset, job.is_in_scene, job.reports = True, self._layout.is_scene, job.reports + 1
            self._progress, last = self._progress.advance(last, update), update
            if listener.on_progress is not None:
                listener.on_progress(self._progress)

        def on_episode(episode: PlayedEpisode) -> None:
            episode = episode._replace(id=EpisodeId(job.task, seed + episode.job, ended[episode.job]))
            ended[episode.job] += 1
            listener.on_episode(episode)
            add(episode)

        options = {"mode": self._request.mode, "stop": listener.stop, "trace_points": self._points}
        return options | {"on_progress": on_progress, "on_episode": on_episode}

    def _keep(self, outcome: Outcome) -> None:
        """Add an outcome to its job, and give up a controller that keeps failing."""
        self._jobs[outcome.job].get_outcomes(outcome.player).append(outcome)
        if outcome.player != CONTROLLER:
            return
        self._controller_failures = 0 if isinstance(outcome, PlayedEpisode) else self._controller_failures + 1
        if isinstance(outcome, FailedEpisode) and (
            outcome.is_fatal or self._controller_failures >= MAX_FAILURES_IN_A_ROW
        ):
            for job in self._jobs:
                job.players = tuple(who for who in job.players if who != CONTROLLER)

    def _on_failure(self, outcome: Outcome) -> None:
        self._venue.local.count_episode(self._jobs[outcome.job].task)
        if isinstance(outcome, PlayedEpisode):
            self._listener.on_episode(outcome)
        self._listener.on_outcome(outcome)


def _continue_episode(episode: Episode | None, before: EvaluationProgress, after: EvaluationProgress) -> Episode | None:
    """Return a single simulator's episode after a step or a reset; None if it has ended, so that a reset follows."""
    earned, steps = (episode.return_, episode.steps) if episode else (0.0, 0)
    is_over = after.ended > before.ended
    return None if is_over else Episode(earned + after.score - before.score, steps + after.steps - before.steps)
