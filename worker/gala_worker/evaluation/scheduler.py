"""The order, the seeds and the retries of an evaluation's episodes, and the wait for its servers.

The episodes are divided among rows: one for each task (a value of `dense_simulator_index`), or else up to
`MAX_PARALLEL_EPISODES`. A row starts from its own seed in whichever slot it is played, and after a failure continues
from another seed. In one pass, each slot plays its share of the rows in turn. Rows whose server does not answer are
left to the next pass, so all servers are waited for at once, and only when nothing else is left to play.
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
from gala_worker.evaluation.outcomes import FailedEpisode, Outcome, PlayedEpisode, describe_error
from gala_worker.evaluation.slots import Slot, find_start_seconds

log = logging.getLogger(__name__)

MAX_FAILURES_IN_A_ROW: Final = 10
MAX_TIMEOUTS_IN_A_ROW: Final = 2
SEEDS_BEFORE_WAITING: Final = 3
RETRY_SEED_OFFSET: Final = 10 * MAX_PARALLEL_EPISODES
ABSENT_SECONDS: Final = 60.0
"""The default wait for servers that have never answered, once others have."""


class Occasion(NamedTuple):
    """The circumstances of an evaluation."""

    is_beside_training: bool = False
    """Whether it keeps to `spec.evaluation.servers`, and tries a task that was left out again the next time."""
    on_wait: readiness.OnWait = lambda awaited: None
    waits: bool = False
    """Whether servers are waited for even if none has answered yet."""


@dataclass(eq=False)
class Row:
    """The episodes that follow from one seed."""

    index: int
    task: int | None
    seed: int
    quota: int
    outcomes: list[Outcome] = field(default_factory=list)
    has_started: bool = False
    """Whether the present attempt has reset its simulator."""
    error: str = ""
    """That of the last attempt."""
    unfinished: Episode | None = None
    """The attempt's episode so far, while a single simulator is in one."""
    is_given_up: bool = False

    @property
    def missing(self) -> int:
        """The episodes that are still to be played."""
        return max(0, self.quota - sum(isinstance(each, PlayedEpisode) for each in self.outcomes))


Play = Callable[[Slot, Row, int], None]
"""Plays a row's missing episodes from a seed, and updates the row meanwhile."""


@dataclass(eq=False)
class _Lane:
    """A slot's state within one evaluation."""

    slot: Slot
    retry_seeds: Iterator[int]
    failures: int = 0
    timeouts: int = 0
    """Both count from its last episode."""
    is_retired: bool = False


class Scheduler:
    """Plays rows in slots. Several slots have a thread each, which runs only while the others wait for a process."""

    def __init__(self, spec: RunSpec, slots: Sequence[Slot], occasion: Occasion) -> None:
        self._spec, self._slots, self._occasion = spec, slots, occasion
        self.penalty: float | None = None
        """`spec.supervision.failurePenalty`, where it applies."""
        self._answered: set[int | None] = set()
        self._lost: dict[int | None, str] = {}
        """The tasks that have been waited for in vain, with their errors."""
        self._is_warm: dict[Slot, bool] = {}
        """For each slot that has ever started a simulator, whether its present one has."""
        self._stop: threading.Event | None = None
        self._is_aborted = self._has_tasks = False
        self._turn = threading.Lock()
        self._turn.acquire()
        for slot in slots:
            if isinstance(slot, RemoteSimulator):
                slot.waiting, slot.supervisor.on_wait = self._give_turn_up, self._report_wait

    def open_any(self, tasks: Sequence[int | None], open_task: Callable[[int | None], Simulators]) -> Simulators:
        """Return the simulators of a task that can be created, for their spaces. Otherwise raise the first's error."""
        seconds, began = find_start_seconds(self._spec), time.monotonic()

        def try_some() -> Simulators:
            errors: list[Exception] = []
            for task in tasks[:: 1 + len(tasks) // MAX_FAILURES_IN_A_ROW]:
                try:
                    with readiness.allow_waiting(0.0, self._occasion.on_wait):
                        simulators = open_task(task)
                    if errors and len(self._slots) > 1:  # another slot may play this task
                        self._slots[0].stop()
                    return simulators
                except EvaluationInterrupted:
                    raise
                except Exception as error:  # a custom environment can raise anything
                    errors.append(error)
                    if _is_timeout(self._slots[0], error):
                        self._lost[task] = describe_error(error)
                    if time.monotonic() - began > MAX_TIMEOUTS_IN_A_ROW * seconds:
                        break
            raise errors[0]

        with readiness.allow_waiting(seconds if self._occasion.waits else 0.0, self._occasion.on_wait):
            return readiness.wait_until_ready(self._spec.environment.id, try_some, try_some)

    def run(
        self, rows: Sequence[Row], play: Play, stop: threading.Event | None, on_failure: Callable[[Outcome], None]
    ) -> None:
        """Play the rows until each is complete or has been given up.

        Raises:
            EvaluationInterrupted: `stop` was set.
        """
        self._play, self._stop, self._on_failure = play, stop, on_failure
        self._is_aborted, self._has_tasks = False, len({row.task for row in rows}) > 1
        failed = sum(isinstance(each, FailedEpisode) for row in rows for each in row.outcomes)
        first, num = rows[0].seed + RETRY_SEED_OFFSET + max(1, failed), len(self._slots)
        lanes = [_Lane(slot, itertools.count(first + n, num)) for n, slot in enumerate(self._slots)]
        for row in rows:  # so that the scores of the final evaluation cover the same tasks
            if row.task in self._lost and self._has_tasks and not self._occasion.is_beside_training:
                row.is_given_up, row.error = True, self._lost[row.task]
        before, since, attempts = None, 0.0, 0
        while lanes and (pending := [row for row in rows if row.missing and not row.is_given_up]):
            if before != (now := (len(lanes), sum(row.missing for row in pending))):
                before, since, attempts = now, time.monotonic(), 0
            elif not self._pause(pending, since, attempts := attempts + 1):
                return
            self._make_pass(lanes, pending)
            lanes = [lane for lane in lanes if not lane.is_retired]

    def check_stop(self) -> None:
        """Raise `EvaluationInterrupted` if the evaluation must end."""
        if self._is_aborted or (self._stop is not None and self._stop.is_set()):
            raise EvaluationInterrupted

    def _make_pass(self, lanes: Sequence[_Lane], rows: Sequence[Row]) -> None:
        def work(index: int) -> None:
            # Simulators at the same place in different learners may share a server, as those of a sidecar do.
            lane, size = lanes[index], self._spec.environment.simulators
            with self._turn:
                for row in rows:
                    if (row.index % size if self._has_tasks else row.index) % len(lanes) == index:
                        self._play_row(lane, row)
                        if lane.is_retired or (row.missing and not self._has_tasks):
                            return

        with self._give_turn_up():
            if len(lanes) == 1:  # a simulator in this process may need the main thread
                work(0)
                return
            with ThreadPoolExecutor(len(lanes), "evaluation") as threads:
                try:
                    list(threads.map(work, range(len(lanes))))
                except BaseException:
                    self._is_aborted = True
                    raise

    def _play_row(self, lane: _Lane, row: Row) -> None:
        """Play the row until it is complete, it or the lane is given up, or its server must be waited for."""
        slot = lane.slot
        while (missing := row.missing) and not (row.is_given_up or lane.is_retired):
            is_retry = bool(row.outcomes) and isinstance(row.outcomes[-1], FailedEpisode)
            seed = next(lane.retry_seeds) if is_retry else row.seed
            row.has_started, row.error, is_timeout, is_outage = False, "", False, False
            row.unfinished = None
            try:
                self._play(slot, row, seed)
            except EvaluationInterrupted:
                raise
            except (Exception, SystemExit) as error:  # custom code can raise anything
                row.error, is_timeout = describe_error(error) or repr(error), _is_timeout(slot, error)
                is_outage = readiness.is_outage(error) and not is_timeout
                if row.has_started or not is_outage:
                    log.info("the evaluation episode with seed %d failed", seed, exc_info=True)
            is_at_start = not (row.has_started or self._is_warm.get(slot))
            if row.has_started:
                self._answered.add(row.task)
                self._lost.pop(row.task, None)
            if row.has_started or slot in self._is_warm:
                self._is_warm[slot] = not (row.error or self._has_tasks)
            if row.error or self._has_tasks:  # it may be broken, or another slot may need its server
                slot.stop()
            if row.missing < missing:
                lane.failures = lane.timeouts = 0
            if not row.error:
                return
            # A task that has worked is waited for whatever its error, once other seeds have failed too.
            has_worked = self._has_tasks and row.task in self._answered
            is_outage |= has_worked and not is_timeout and lane.failures >= SEEDS_BEFORE_WAITING
            is_spare = slot is not self._slots[0] and slot not in self._is_warm
            if is_spare and not (self._has_tasks and (is_outage or is_timeout)):  # it may lack a licence
                lane.is_retired = True
            elif is_at_start and is_outage and (self._has_tasks or self._find_patience(row)):
                return
            else:
                self._count_failure(lane, row, seed, is_timeout=is_timeout)

    def _count_failure(self, lane: _Lane, row: Row, seed: int, *, is_timeout: bool) -> None:
        episode = row.unfinished
        failure = FailedEpisode(seed, row.error, row.has_started, row.index, episode.return_ if episode else None)
        if episode and self.penalty is not None:
            ended = Episode(episode.return_ - self.penalty, episode.steps + 1, is_failed=True)
            for outcome in (PlayedEpisode(ended, row=row.index), failure._replace(is_scored=True)):
                row.outcomes.append(outcome)
                self._on_failure(outcome)
            return
        row.outcomes.append(failure)
        self._on_failure(failure)
        lane.failures, lane.timeouts = lane.failures + 1, lane.timeouts + is_timeout
        is_spent = lane.failures >= MAX_FAILURES_IN_A_ROW or lane.timeouts >= MAX_TIMEOUTS_IN_A_ROW
        if not self._has_tasks:
            lane.is_retired = is_spent
        elif is_spent or (is_timeout and not row.has_started):
            # Until an episode succeeds, the next tasks get one attempt each.
            row.is_given_up, lane.is_retired = True, lane.timeouts > MAX_TIMEOUTS_IN_A_ROW
            if is_timeout or row.task not in self._answered:
                self._lost[row.task] = row.error

    def _find_patience(self, row: Row) -> float:
        """Return the seconds for which the row's server is waited for."""
        if row.task in self._lost or not (self._answered or self._occasion.waits):
            return 0.0
        is_absent = self._answered and row.task not in self._answered
        return find_start_seconds(self._spec, ABSENT_SECONDS) if is_absent else find_start_seconds(self._spec)

    def _pause(self, rows: Sequence[Row], since: float, attempts: int) -> bool:
        """Wait before the next pass over rows whose servers do not answer. Returns False once their time is over."""
        seconds, first = max(map(self._find_patience, rows)), rows[0]
        name = self._spec.environment.id if first.task is None else f"simulator {first.task}"
        if time.monotonic() - since >= seconds:
            self._lost |= {row.task: row.error for row in rows}
            if not self._has_tasks:
                error = readiness.describe_expiry(name, seconds, first.error)
                first.outcomes.append(FailedEpisode(first.seed, error, False, first.index))
            return False
        with self._give_turn_up():
            readiness.pause(attempts, self._report_wait, readiness.describe_wait(name, seconds, first.error))
        return True

    def _report_wait(self, awaited: str) -> None:
        self.check_stop()
        with self._turn:  # so that a policy that hangs stops the reports
            self._occasion.on_wait(awaited)

    @contextmanager
    def _give_turn_up(self) -> Iterator[None]:
        self._turn.release()
        try:
            yield
        finally:
            self._turn.acquire()


def _is_timeout(slot: Slot, error: BaseException) -> bool:
    """Return whether a worker process has used up a timeout of `spec.supervision`."""
    return isinstance(slot, RemoteSimulator) and isinstance(error, TimeoutError)
