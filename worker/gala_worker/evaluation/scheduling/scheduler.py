"""The order and the retries of an evaluation's episodes, and the wait for its servers.

A job is a part of the list of episodes (`episode_list`). A slot is a place for a simulator: this process, or a worker
process. The jobs are divided among the slots round-robin. A job's seeds do not depend on its slot, so the scores do not
depend on their number.

After a failure, `choose_retry` says how to continue. Jobs whose server does not answer are put off until all others
have ended, so that all servers are waited for at once.
"""

from __future__ import annotations

import itertools
import logging
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from gala.spec import RunSpec
from gala_worker.environments import Episode, Simulators
from gala_worker.environments.creation import readiness
from gala_worker.environments.pool.remote import RemoteSimulator
from gala_worker.evaluation.episodes import MAX_PARALLEL_EPISODES, EvaluationInterrupted
from gala_worker.evaluation.results.outcomes import (
    MODEL,
    EpisodeId,
    FailedEpisode,
    Outcome,
    PlayedEpisode,
    Who,
    describe_error,
)
from gala_worker.evaluation.scheduling.retries import (
    MAX_FAILURES_IN_A_ROW,
    MAX_TIMEOUTS_IN_A_ROW,
    Cause,
    Failure,
    Streak,
    choose_retry,
)
from gala_worker.evaluation.scheduling.slots import Slot, find_start_seconds

log = logging.getLogger(__name__)

RETRY_SEED_OFFSET: Final = 10 * MAX_PARALLEL_EPISODES
ABSENT_SECONDS: Final = 60.0
"""The default wait for servers that have never answered, once others have."""


class EvaluationContext(NamedTuple):
    """The settings that depend on who asks for an evaluation."""

    is_periodic: bool = False
    """Whether it runs beside the training. It then uses `spec.evaluation.servers`, and tries lost tasks again."""
    on_wait: readiness.OnWait = lambda awaited: None
    waits_for_servers: bool = False
    """Whether servers are waited for even if none has answered yet."""
    earlier: Sequence[Outcome] = ()
    """Those of a process that has died in the present evaluation. Its successor's simulators get other seeds."""
    creation_seed: int | None = None
    """Takes the place of `spec.seed` where simulators are created, since some take a seed only then."""


@dataclass(eq=False)
class Job:
    """The episodes that one simulator or scene plays in turn."""

    index: int
    planned: Sequence[EpisodeId]
    players: tuple[Who, ...]
    outcomes: list[Outcome] = field(default_factory=list)
    """The model's, and the failures to start a simulator."""
    of_controller: list[Outcome] = field(default_factory=list)
    reports: int = 0
    """The resets and steps that have succeeded."""
    has_reset: bool = False
    """Whether the present attempt has reset its simulator."""
    error: str = ""
    """The error of the last attempt."""
    last_id: EpisodeId = field(default_factory=EpisodeId)
    """The last episode that an attempt has begun."""
    unfinished: Episode | None = None
    """The attempt's episode so far, while a single simulator is in one."""
    is_in_scene: bool = False
    """Whether the attempt is stepping a scene, all of whose episodes a failure takes."""
    is_skipped: bool = False

    def __post_init__(self) -> None:
        self.task, self.seed, _ = self.planned[0]

    @property
    def missing(self) -> int:
        """The episodes that are still to be played, by all players."""
        return sum(map(self.count_missing, self.players))

    def get_outcomes(self, who: Who) -> list[Outcome]:
        return self.outcomes if who == MODEL else self.of_controller

    def count_played(self, who: Who) -> int:
        """Return the episodes that need not be played again. The controller's failed ones are not replaced."""
        return sum(who != MODEL or isinstance(each, PlayedEpisode) for each in self.get_outcomes(who))

    def count_missing(self, who: Who) -> int:
        return max(0, len(self.planned) - self.count_played(who)) if who in self.players else 0

    def find_failed_start(self, episode: EpisodeId) -> FailedEpisode | None:
        """Return the failure of the simulator to begin this episode, if there was one."""
        failures = (each for each in self.outcomes if isinstance(each, FailedEpisode))
        return next((each for each in failures if each.id == episode and each.earned is None), None)


Play = Callable[[Slot, Job, int], None]
"""Plays a job's missing episodes from a seed, and updates the job meanwhile."""


@dataclass(eq=False)
class _SlotState:
    """A slot's state within one evaluation."""

    slot: Slot
    retry_seeds: Iterator[int]
    streak: Streak = field(default_factory=Streak)
    is_dropped: bool = False


class Scheduler:
    """Plays jobs in slots, with a thread for each. A lock lets one run only while the others wait for a process."""

    def __init__(self, spec: RunSpec, slots: Sequence[Slot], context: EvaluationContext) -> None:
        self._spec, self._slots, self._context = spec, slots, context
        self.penalty: float | None = None
        """`spec.supervision.failurePenalty`, where it applies."""
        self._answered: set[int | None] = set()
        self._lost: dict[int | None, str] = {}
        """The tasks that have been waited for in vain, with their errors."""
        self._is_running: dict[Slot, bool] = {}
        """For each slot that has ever reset a simulator, whether it still has that one."""
        self._stop: threading.Event | None = None
        self._is_aborted = self._has_tasks = False
        self._lock = threading.Lock()
        self._lock.acquire()
        for slot in slots:
            if isinstance(slot, RemoteSimulator):
                slot.waiting, slot.supervisor.on_wait = self._unlocked, self._report_wait

    def open_any(self, tasks: Sequence[int | None], open_task: Callable[[int | None], Simulators]) -> Simulators:
        """Return the simulators of a task that can be created, for their spaces. Otherwise raise the first's error."""
        seconds, began, context = find_start_seconds(self._spec), time.monotonic(), self._context

        def try_some() -> Simulators:
            errors: list[Exception] = []
            for task in tasks[:: 1 + len(tasks) // MAX_FAILURES_IN_A_ROW]:
                try:
                    with readiness.allow_waiting(0.0, context.on_wait):
                        simulators = open_task(task)
                    if errors and len(self._slots) > 1:  # another slot may play this task
                        self._slots[0].stop()
                    return simulators
                except EvaluationInterrupted:
                    raise
                except Exception as error:  # a custom environment can raise anything
                    errors.append(error)
                    if _find_cause(self._slots[0], error) == "timeout":
                        self._lost[task] = describe_error(error)
                    if time.monotonic() - began > MAX_TIMEOUTS_IN_A_ROW * seconds:
                        break
            raise errors[0]

        with readiness.allow_waiting(seconds if context.waits_for_servers else 0.0, context.on_wait):
            return readiness.wait_until_ready(self._spec.environment.id, try_some, try_some)

    def run(
        self, jobs: Sequence[Job], play: Play, stop: threading.Event | None, on_failure: Callable[[Outcome], None]
    ) -> None:
        """Play the jobs until each is complete or has been given up.

        Raises:
            EvaluationInterrupted: `stop` was set.
        """
        self._play, self._stop, self._on_failure = play, stop, on_failure
        self._is_aborted, self._has_tasks = False, len({job.task for job in jobs}) > 1
        failed = sum(isinstance(each, FailedEpisode) for job in jobs for each in job.outcomes)
        first, num = jobs[0].seed + RETRY_SEED_OFFSET + max(1, failed), len(self._slots)
        states = [_SlotState(slot, itertools.count(first + n, num)) for n, slot in enumerate(self._slots)]
        for job in jobs:  # the final evaluation has waited for them before
            if job.task in self._lost and self._has_tasks and not self._context.is_periodic:
                job.is_skipped, job.error = True, self._lost[job.task]
        before, since, attempts = None, 0.0, 0
        while states and (pending := [job for job in jobs if job.missing and not job.is_skipped]):
            if before != (now := (len(states), sum(job.missing for job in pending))):
                before, since, attempts = now, time.monotonic(), 0
            elif not self._wait_for_servers(pending, since, attempts := attempts + 1):
                return
            self._distribute(states, pending)
            states = [state for state in states if not state.is_dropped]

    def check_stop(self) -> None:
        """Raise `EvaluationInterrupted` if the evaluation must end."""
        if self._is_aborted or (self._stop is not None and self._stop.is_set()):
            raise EvaluationInterrupted

    def _distribute(self, states: Sequence[_SlotState], jobs: Sequence[Job]) -> None:
        """Divide the jobs among the slots, and return when each slot has played or put off its own."""

        def work(index: int) -> None:
            # Simulators with the same index in different learners may share a server, so they get the same slot.
            state, size = states[index], self._spec.environment.simulators
            with self._lock:
                for job in jobs:
                    if (job.index % size if self._has_tasks else job.index) % len(states) == index:
                        self._play_job(state, job)
                        if state.is_dropped or (job.missing and not self._has_tasks):
                            return

        with self._unlocked():
            if len(states) == 1:  # a simulator in this process may need the main thread
                work(0)
                return
            with ThreadPoolExecutor(len(states), "evaluation") as threads:
                try:
                    list(threads.map(work, range(len(states))))
                except BaseException:
                    self._is_aborted = True
                    raise

    def _play_job(self, state: _SlotState, job: Job) -> None:
        """Play the job until it is complete, skipped or put off, or the slot is dropped."""
        while (missing := job.missing) and not (job.is_skipped or state.is_dropped):
            is_retry = bool(job.outcomes) and isinstance(job.outcomes[-1], FailedEpisode)
            seed = next(state.retry_seeds) if is_retry else job.seed
            failure = self._attempt(state.slot, job, seed)
            if job.missing < missing:
                state.streak = Streak()
            if failure is None:
                return
            action, state.streak, state.is_dropped = choose_retry(failure, state.streak)
            if action in ("repeat", "wait"):
                return
            self._record_failure(job, is_penalised=action == "penalise")
            job.is_skipped = action == "skip"
            if job.is_skipped and (failure.cause == "timeout" or not failure.has_worked):
                self._lost[job.task] = job.error

    def _attempt(self, slot: Slot, job: Job, seed: int) -> Failure | None:
        """Play the job's missing episodes from `seed`, and return the failure that has interrupted them, if any."""
        job.has_reset, job.error, job.unfinished, job.last_id = False, "", None, EpisodeId(job.task, seed)
        job.is_in_scene = False
        cause: Cause | None = None
        try:
            self._play(slot, job, seed)
        except EvaluationInterrupted:
            raise
        except (Exception, SystemExit) as error:  # custom code can raise anything
            job.error, cause = describe_error(error) or repr(error), _find_cause(slot, error)
            if job.has_reset or cause != "outage":
                log.info("the evaluation episode with seed %d failed", job.last_id.seed, exc_info=True)
        is_start = not (job.has_reset or self._is_running.get(slot))
        if job.has_reset:
            self._answered.add(job.task)
            self._lost.pop(job.task, None)
        if job.has_reset or slot in self._is_running:
            self._is_running[slot] = not (cause or self._has_tasks)
        if cause or self._has_tasks:  # it may be broken, or another slot may need its server
            slot.stop()
        if cause is None:
            return None
        return Failure(
            cause,
            has_reset=job.has_reset,
            is_start=is_start,
            is_extra_slot=slot is not self._slots[0] and slot not in self._is_running,
            has_tasks=self._has_tasks,
            has_worked=job.task in self._answered,
            may_wait=self._find_wait_seconds(job) > 0,
            has_penalty=job.unfinished is not None and self.penalty is not None,
        )

    def _record_failure(self, job: Job, *, is_penalised: bool) -> None:
        episode = job.unfinished
        earned, steps = (episode.return_, episode.steps) if episode else (0.0 if job.is_in_scene else None, None)
        failed = FailedEpisode(job.last_id.seed, job.error, job.has_reset, job.index, earned, is_penalised, steps)
        outcomes: list[Outcome] = [failed._replace(id=job.last_id)]
        if is_penalised and episode and self.penalty is not None:
            ended = Episode(episode.return_ - self.penalty, episode.steps + 1, is_failed=True)
            outcomes.insert(0, PlayedEpisode(ended, job=job.index, id=job.last_id))
        for outcome in outcomes:
            job.outcomes.append(outcome)
            self._on_failure(outcome)

    def _find_wait_seconds(self, job: Job) -> float:
        """Return the time for which the job's server is waited for."""
        if job.task in self._lost or not (self._answered or self._context.waits_for_servers):
            return 0.0
        is_absent = self._answered and job.task not in self._answered
        return find_start_seconds(self._spec, ABSENT_SECONDS) if is_absent else find_start_seconds(self._spec)

    def _wait_for_servers(self, jobs: Sequence[Job], since: float, attempts: int) -> bool:
        """Sleep before the jobs that were put off are tried again. Returns False once their time is over."""
        seconds, first = max(map(self._find_wait_seconds, jobs)), jobs[0]
        name = self._spec.environment.id if first.task is None else f"simulator {first.task}"
        if time.monotonic() - since >= seconds:
            self._lost |= {job.task: job.error for job in jobs}
            if not self._has_tasks:
                error = readiness.describe_expiry(name, seconds, first.error)
                first.outcomes.append(FailedEpisode(first.seed, error, False, first.index))
            return False
        with self._unlocked():
            readiness.pause(attempts, self._report_wait, readiness.describe_wait(name, seconds, first.error))
        return True

    def _report_wait(self, awaited: str) -> None:
        self.check_stop()
        with self._lock:  # so that a policy that hangs stops the reports
            self._context.on_wait(awaited)

    @contextmanager
    def _unlocked(self) -> Iterator[None]:
        self._lock.release()
        try:
            yield
        finally:
            self._lock.acquire()


def _find_cause(slot: Slot, error: BaseException) -> Cause:
    if isinstance(slot, RemoteSimulator) and isinstance(error, TimeoutError):
        return "timeout"
    return "outage" if readiness.is_outage(error) else "error"
