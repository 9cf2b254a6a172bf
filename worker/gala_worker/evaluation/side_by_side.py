"""Evaluation episodes in several worker processes at once, for an environment that trains in such processes.

Each row of `sequence` is played by one simulator with a batch of one, exactly as in turn, so the episodes and scores
are the same. A thread drives each simulator. The threads take turns, and give theirs up only to wait for their process.

An instance's episodes may also depend on its earlier ones (`environments.history`). If it only counts its resets, each
simulator first makes those of the rows before its own. Otherwise one simulator plays all rows.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np

from gala.plan import EVALUATION_INDICES
from gala.spec import RunSpec, Supervision
from gala_worker.environments.creation.registry import DENSE_INDEX, find_evaluation_index, list_offered
from gala_worker.environments.history import probe_history
from gala_worker.environments.pool.process import Limits
from gala_worker.environments.pool.remote import RemoteSimulator
from gala_worker.evaluation.episodes import EvaluationInterrupted, count_rows
from gala_worker.evaluation.outcomes import FailedEpisode, Outcome, PlayedEpisode, describe_error
from gala_worker.evaluation.progress import EvaluationProgress, ProgressCallback
from gala_worker.evaluation.sequence import MAX_FAILURES_IN_A_ROW, RETRY_SEED_OFFSET, EpisodeBatch

log = logging.getLogger(__name__)

TIMEOUT_SECONDS: Final = 300.0
"""The default of both timeouts of `spec.supervision` in evaluations."""
MAX_TIMEOUTS_IN_A_ROW: Final = 2
PROBE_ATTEMPTS: Final = 2
REPORT_SECONDS: Final = 0.1
MAX_REPEATED_RESET_SECONDS: Final = 0.25
"""Slower resets are not made in every process, since on few cores that would take longer than playing in turn."""

PlayBatch = Callable[[RemoteSimulator, EpisodeBatch, Callable[[PlayedEpisode], None], ProgressCallback], object]
"""Plays a batch on an open simulator, and reports each episode and step."""


class SideBySide:
    """The simulators of an evaluation, each in a worker process. Create it on a thread that outlives it."""

    def __init__(self, spec: RunSpec, episodes: int, tasks: range, *, servers: int | None, waits: bool) -> None:
        """Prepare the processes, of which there are no more than a learner has.

        Args:
            tasks: the values of `dense_simulator_index`, one for each row; empty if the environment does not take it.
            servers: a further limit on the number of processes.
            waits: wait for the first simulator's server, if it is not ready.
        """
        environment, given = spec.evaluation_environment, spec.supervision or Supervision()
        self._environment, self._episodes, self._tasks = environment, episodes, tasks
        self._num_rows, offered = len(tasks) or count_rows(episodes), list_offered(environment)
        most = EVALUATION_INDICES if "simulator_index" in offered else self._num_rows
        if "simulator_seed" in offered and not tasks:  # its later episodes follow from its earlier ones
            most = 1
        limits = Limits(
            step_seconds=given.step_timeout_seconds or TIMEOUT_SECONDS,
            start_seconds=given.start_timeout_seconds or TIMEOUT_SECONDS,
            max_restarts=0,
            waits_at_first=False,
        )
        first, raw = find_evaluation_index(environment), bool(spec.policy.raw_observations)
        self.simulators = [
            RemoteSimulator(
                environment, replace(limits, waits_at_first=waits and not n), seed=spec.seed, index=first + n, raw=raw
            )
            for n in range(min(most, self._num_rows, spec.environment.num_processes, servers or most))
        ]
        self._is_probed, self._num_used = bool(tasks), len(self.simulators)
        self._resets: dict[RemoteSimulator, int] | None = None
        """Each simulator's resets, if it counts them."""
        self._earlier_episodes = 0
        self._has_played: set[RemoteSimulator] = set()
        self._turn = threading.Lock()

    def open_first(self, on_wait: Callable[[str], None]) -> RemoteSimulator:
        """Return the first row's simulator, for its spaces. Raises as `SimulatorProcess`."""
        self.simulators[0].supervisor.on_wait = on_wait
        self._open(self.simulators[0], 0)
        return self.simulators[0]

    def play(
        self, play: PlayBatch, seed: int, stop: threading.Event | None, on_progress: ProgressCallback | None
    ) -> list[Outcome]:
        """Play all rows, and return their outcomes in order. After a failure, a row continues with another seed.

        Raises:
            EvaluationInterrupted: `stop` was set.
        """
        rows, abort = (
            [_Row(index, self._episodes, self._num_rows) for index in range(self._num_rows)],
            threading.Event(),
        )

        def check_abort(awaited: str = "") -> None:
            if abort.is_set():
                raise EvaluationInterrupted

        def work(simulator: RemoteSimulator, own: Sequence[_Row]) -> None:
            simulator.supervisor.on_wait, simulator.waiting = check_abort, self._give_turn_up
            try:
                with self._turn:
                    all(self._play_row(play, simulator, row, seed, check_abort) for row in own)
            finally:
                simulator.waiting = nullcontext

        def probe() -> None:
            for simulator in self.simulators[:2]:
                simulator.supervisor.on_wait = check_abort
            self._probe(seed)

        def run(*jobs: Callable[[], None]) -> None:
            with ThreadPoolExecutor(len(jobs), "evaluation") as threads:
                futures = [threads.submit(job) for job in jobs]
                try:
                    while wait(futures, REPORT_SECONDS).not_done:
                        if stop is not None and stop.is_set():
                            raise EvaluationInterrupted
                        report()
                finally:
                    abort.set()
            abort.clear()
            for future in futures:
                future.result()

        def report() -> None:
            with self._turn:  # so that a policy that hangs stops the reports
                ended, steps, score = (sum(values) for values in zip(*(row.progress for row in rows), strict=True))
            if on_progress is not None:
                on_progress(EvaluationProgress(int(ended), self._episodes, int(steps), score))

        if not self._is_probed and len(self.simulators) > 1:
            run(probe)
        # Simulators at the same place in different learners may share a server, as those of a sidecar do.
        size, num = self._environment.simulators if self._tasks else len(rows), self._num_used
        shares = [[row for row in rows if row.index % size % num == index] for index in range(len(self.simulators))]
        pairs = list(zip(self.simulators, shares, strict=True))
        run(*(partial(work, *pair) for pair in pairs))
        # A further simulator may lack a licence or a server.
        if left := [row for each, own in pairs[1:] if not each.has_started for row in own]:
            run(lambda: work(self.simulators[0], left))
        self._earlier_episodes += self._episodes
        report()
        return [outcome for row in rows for outcome in row.outcomes]

    def close(self) -> None:
        """Close the simulators. Idempotent."""
        for simulator in self.simulators:
            simulator.supervisor.begin_close()
        for simulator in self.simulators:
            simulator.close()

    def _open(self, simulator: RemoteSimulator, row: int) -> None:
        environment = self._environment
        simulator.open(environment.with_kwargs(**{DENSE_INDEX: self._tasks[row]}) if self._tasks else environment)

    def _probe(self, seed: int) -> None:
        """Find out how the episodes of one instance can be played by several. Without an answer, only one is used."""
        first, second = self.simulators[:2]
        self._is_probed, self._num_used = True, 1
        for _ in range(PROBE_ATTEMPTS):
            with suppress(Exception):  # the rows meet the same error, and report it
                self._open(first, 0)
                self._open(second, 0)
                history = second.apply(probe_history, seed)
                is_random = history.is_observed and not np.array_equal(history.first, first.reset(seed))
                break
        else:
            return
        if is_random or not (history.is_observed or history.counts_resets):
            self._num_used = len(self.simulators)
            return
        if history.is_observed or history.reset_seconds > MAX_REPEATED_RESET_SECONDS:
            log.info("episodes of %s depend on earlier ones, and are played in turn", self._environment.id)
        else:
            self._num_used, self._resets = len(self.simulators), dict.fromkeys(self.simulators, 0)
        for simulator in (first, second) if history.is_observed else (second,):
            simulator.stop()

    def _prepare(self, simulator: RemoteSimulator, row: _Row, seed: int) -> None:
        """Give the row the simulator that it has in turn: a new one for each task, or one with as many resets."""
        if len(self._tasks) > 1 and simulator in self._has_played:
            simulator.stop()
        self._has_played.add(simulator)
        self._open(simulator, row.index)
        if self._resets is not None:
            before = self._earlier_episodes + row.episodes_before
            for _ in range(before - self._resets[simulator]):
                simulator.reset(seed)
            self._resets[simulator] = before + row.quota

    def _play_row(
        self, play: PlayBatch, simulator: RemoteSimulator, row: _Row, seed: int, check_abort: Callable[[], None]
    ) -> bool:
        """Play the row's episodes, and return whether the simulator can be used for another."""
        failures, timeouts = 0, 0
        while (batch := row.next_batch(seed, has_tasks=bool(self._tasks))) is not None:
            before, played, has_stepped = row.progress, row.played, False

            def report(update: EvaluationProgress, before: tuple[int, int, float] = before) -> None:
                nonlocal has_stepped
                check_abort()
                has_stepped = True
                row.progress = before[0] + update.ended, before[1] + update.steps, before[2] + update.score

            try:
                self._prepare(simulator, row, seed)
                play(simulator, batch, row.outcomes.append, report)
            except EvaluationInterrupted:
                raise
            except Exception as error:  # a custom network can raise anything
                log.info("the evaluation episode with seed %d failed: %s", batch.seed, describe_error(error))
                if not simulator.has_started and simulator is not self.simulators[0]:
                    return False
                row.outcomes.append(FailedEpisode(batch.seed, describe_error(error), has_stepped))
                if row.played > played:
                    failures = timeouts = 0
                failures, timeouts = failures + 1, timeouts + isinstance(error, TimeoutError)
                if failures >= MAX_FAILURES_IN_A_ROW or timeouts >= MAX_TIMEOUTS_IN_A_ROW:
                    return False
        return True

    @contextmanager
    def _give_turn_up(self) -> Iterator[None]:
        self._turn.release()
        try:
            yield
        finally:
            self._turn.acquire()


class _Row:
    """The episodes that follow from one seed."""

    def __init__(self, index: int, episodes: int, num_rows: int) -> None:
        self.index, self._num_rows = index, num_rows
        self.quota = episodes // num_rows + (index < episodes % num_rows)
        self.episodes_before = index * (episodes // num_rows) + min(index, episodes % num_rows)
        self.outcomes: list[Outcome] = []
        self.progress = (0, 0, 0.0)
        """Its ended episodes, its steps and its score."""

    @property
    def played(self) -> int:
        return sum(isinstance(outcome, PlayedEpisode) for outcome in self.outcomes)

    def next_batch(self, seed: int, *, has_tasks: bool) -> EpisodeBatch | None:
        """Return what `sequence.next_batch` does, but with retries whose seeds do not depend on the other rows."""
        played, index = self.played, self.index
        if played == self.quota:
            return None
        if failures := len(self.outcomes) - played:
            return EpisodeBatch(
                seed + RETRY_SEED_OFFSET + failures * self._num_rows + index, 0, self.quota - played, index
            )
        return EpisodeBatch(seed + index, 0 if has_tasks else index, self.quota, index)
