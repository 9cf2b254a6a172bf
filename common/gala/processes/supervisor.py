"""Starts, restarts and stops worker processes. `gala.local.supervisor` and `gala_worker.pod` build on it."""

from __future__ import annotations

import os
import signal
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Literal

from gala import names
from gala.plan import LearnerPlan
from gala.processes import closing
from gala.processes.guarded import GuardedProcess, describe_signal_exit
from gala.processes.restarts import GIL_ADVICE, Failures, count_failure
from gala.support.plural import format_plural

EXIT_FINISHED: Final = 0
EXIT_COMPLETE: Final = 86
"""The exit code that a supervisor asks its workers to use in place of 0; see `names.ENV_COMPLETE_CODE`."""
MAX_LAST_LINE: Final = 200
"""The number of characters of a crashed worker's last log line to show."""
Phase = Literal["running", "backing off", "given up", "finished", "leaving", "stopped"]


@dataclass(frozen=True, kw_only=True, slots=True)
class SupervisorTimeouts:
    """The supervisor's delays and timeouts, in seconds."""

    backoff_base: float = 1.0
    """The delay before the first restart. It doubles with each further crash, up to `backoff_max`."""
    backoff_max: float = 60.0
    healthy: float = names.HEALTHY_SECONDS
    """A worker that ran at least this long before crashing has its restart count reset."""
    stop: float = 60.0
    """From SIGTERM to SIGKILL. Must be long enough to write a large model's checkpoint."""
    leave: float = 30.0
    """From a rank's removal from the plan to SIGTERM."""
    stragglers: float = 120.0
    """From the first learner's finish to SIGTERM for those still running."""
    check: float = 120.0
    """From the start of the environment check until the learners start without its result."""


@dataclass(kw_only=True, slots=True)
class SupervisedLearner:
    """One rank's process and history."""

    plan: LearnerPlan
    phase: Phase = "running"
    process: GuardedProcess | None = None
    started: float = 0.0
    retry_at: float = 0.0
    """The time at which `backing off` ends."""
    restarts: int = 0
    """Restarts that count towards the backoff limit; see `SupervisorTimeouts.healthy`."""
    last_line: str = ""
    """The `logged_cause` of its last exit."""
    terminated_at: float | None = None
    """The time at which SIGTERM was sent to the current process."""
    kill_cause: str = ""
    """Set if the supervisor has killed the current process: words that follow `learner N`."""
    leaving_since: float = 0.0
    rejoins: bool = False
    """Whether a leaving rank is back in the plan, so that a new process starts when the old one exits."""
    total_raised_at: float | None = None
    """The last time at which the total steps were raised while the current process was running."""
    is_done: bool = False
    """Whether it exited, or was not restarted, because the total steps were reached. Raising them restarts it."""


@dataclass(kw_only=True)
class ProcessSupervisor[Learner: SupervisedLearner](ABC):
    """Restarts, removes and stops learners' processes. Subclasses decide which ranks run and what an exit means.

    Callers pass in `time.monotonic` values, so tests control the clock.
    """

    spawn: Callable[[LearnerPlan], GuardedProcess]
    report: Callable[[str], None]
    """Receives one line for the user per event."""
    timeouts: SupervisorTimeouts = field(default_factory=SupervisorTimeouts)
    learners: dict[int, Learner] = field(default_factory=dict)
    restarts: dict[int, int] = field(default_factory=dict)
    """The restarts by rank, also of those that have left. A launcher passes in those of its predecessors."""
    has_trained: bool = False
    """Whether a learner is known to have trained; see `count_failure`."""
    run_dir: Path | None = None
    """The run's folder on this machine."""
    _backoff_limit: int = 0
    _stopping: bool = False

    def poll(self, now: float) -> None:
        """Handle exited processes, start due restarts and enforce the timeouts."""
        for learner in list(self.learners.values()):
            if learner.process is not None:
                code = learner.process.exit_code()
                if code is not None:
                    learner.last_line = logged_cause(learner.process, code)
                    self._on_exit(learner, learner.process, code, now)
                else:
                    self._enforce_timeouts(learner, now)
            elif learner.phase == "backing off" and now >= learner.retry_at:
                self._start_or_back_off(learner, now)

    def stop(self, now: float) -> None:
        """Ask every worker to write a checkpoint and exit, and cancel pending restarts."""
        self._stopping = True
        for learner in self.learners.values():
            if learner.process is not None:
                self.terminate(learner, now)
            elif learner.phase == "backing off":
                learner.phase = "stopped"

    def kill(self) -> None:
        """Kill every worker immediately."""
        self._stopping = True
        for learner in self.learners.values():
            if learner.process is not None:
                learner.kill_cause = "was killed on request, before it had stopped"
                learner.process.kill()

    @property
    def pids(self) -> list[int]:
        """The process ids of the running workers on this machine."""
        return [learner.process.pid for learner in self.learners.values() if learner.process and learner.process.pid]

    @property
    def has_processes(self) -> bool:
        """Whether a worker is running, on any host."""
        return any(learner.process is not None for learner in self.learners.values())

    @property
    def is_active(self) -> bool:
        """Whether a worker is running or waiting for a restart."""
        return any(learner.process is not None or learner.phase == "backing off" for learner in self.learners.values())

    @abstractmethod
    def _on_exit(self, learner: Learner, process: GuardedProcess, code: int, now: float) -> None:
        """Clear `learner.process` and choose the learner's next phase; call `_on_failure` for a failure."""

    def _find_failed_close(self, learner: Learner, process: GuardedProcess) -> Path | None:
        """Return the mark of a process that has died by itself while closing; see `gala.processes.closing`."""
        is_own = learner.terminated_at is None
        return closing.find_mark(self.run_dir, learner.plan.rank, process.pid) if is_own else None

    def _remove_unplanned(self, ranks: Collection[int], now: float) -> None:
        """Forget the learners that are not in `ranks`, or let them leave if they are running."""
        for rank in [rank for rank in self.learners if rank not in ranks]:
            learner = self.learners[rank]
            learner.rejoins = False
            if learner.process is None:
                del self.learners[rank]
            elif learner.phase != "leaving":
                learner.phase = "leaving"
                learner.leaving_since = now

    def _start(self, learner: Learner, now: float) -> None:
        learner.process = self.spawn(learner.plan)
        learner.phase = "running"
        learner.started = now
        learner.terminated_at, learner.kill_cause = None, ""
        learner.rejoins = False
        learner.total_raised_at = None

    def _start_or_back_off(self, learner: Learner, now: float) -> None:
        try:
            self._start(learner, now)
        except OSError as error:  # the process or open-file limit may be reached only temporarily
            self._on_failure(learner, None, f"cannot be started ({error.strerror})", now)

    def _count_failure(self, learner: Learner, code: int | None, now: float) -> Failures:
        was_healthy = code is not None and now - learner.started >= self.timeouts.healthy
        return count_failure(
            learner.restarts, code, was_healthy=was_healthy, has_trained=self.has_trained, message=learner.last_line
        )

    def _on_failure(self, learner: Learner, code: int | None, cause: str, now: float) -> None:
        """Schedule a restart, or give the learner up. `code` is None for a process that could not be started."""
        rank, limit, failures = learner.plan.rank, self._backoff_limit, self._count_failure(learner, code, now)
        if failures.is_final(limit):
            learner.phase = "given up"
            restarts = format_plural(limit, "restart")
            end = "is not restarted" if failures.is_misconfigured else f"is given up after {restarts}"
            self._on_given_up(rank, f"learner {rank} {cause} and {end}", now)
            return
        delay = min(self.timeouts.backoff_max, self.timeouts.backoff_base * 2.0 ** (failures.number - 1))
        learner.restarts = failures.number
        self.restarts[rank] = self.restarts.get(rank, 0) + 1
        learner.phase, learner.retry_at = "backing off", now + delay
        rest = self._describe_wait(rank)
        self.report(f"learner {rank} {cause}; restart {learner.restarts} of {limit} in {delay:.3g} s{rest}")

    def _describe_wait(self, rank: int) -> str:
        """Return the end of the line that announces a restart."""
        return ""

    def _on_given_up(self, rank: int, description: str, now: float) -> None:
        self.report(description)

    def _enforce_timeouts(self, learner: Learner, now: float) -> None:
        if learner.terminated_at is not None:
            if now - learner.terminated_at >= self.timeouts.stop and learner.process is not None:
                self.report(f"learner {learner.plan.rank} did not stop within {self.timeouts.stop:.3g} s and is killed")
                learner.kill_cause = f"was killed {self.timeouts.stop:.3g} s after the request to stop; {GIL_ADVICE}"
                learner.process.kill()
                learner.terminated_at = now
        elif learner.phase == "leaving" and now - learner.leaving_since >= self.timeouts.leave:
            self.terminate(learner, now)

    def terminate(self, learner: Learner, now: float) -> None:
        """Ask one worker to write a checkpoint and exit."""
        if learner.process is not None and learner.terminated_at is None:
            learner.process.terminate()
            learner.terminated_at = now


def build_worker_environment(rank: int, threads: int, incarnation: int) -> dict[str, str]:
    """Return the variables that a supervisor sets for a worker."""
    return {
        "OMP_NUM_THREADS": os.environ.get("OMP_NUM_THREADS", str(threads)),  # read by torch as it is imported
        names.ENV_RANK: str(rank),
        **build_thread_environment(threads),
        names.ENV_INCARNATION: str(incarnation),
        names.ENV_COMPLETE_CODE: str(EXIT_COMPLETE),
    }


def build_thread_environment(threads: int) -> dict[str, str]:
    """Return the variables that tell a child its compute threads, and whether the user has chosen OpenMP's."""
    return {names.ENV_THREADS: str(threads)} | (
        {names.ENV_USER_THREADS: "1"} if "OMP_NUM_THREADS" in os.environ else {}
    )


def logged_cause(process: GuardedProcess, code: int) -> str:
    """Return a crashed worker's last log line if that may name the cause, which it does not after a kill."""
    logs_cause = code > 0 or code == -signal.SIGABRT  # SIGABRT: for example an assertion in a native simulator
    return process.last_line() if logs_cause else ""


def describe_crash(process: GuardedProcess, code: int) -> str:
    """Describe an unexpected exit in words that follow `learner N`."""
    if code == EXIT_FINISHED:
        return "exited with code 0 before the end of training"
    cause = describe_signal_exit(code) if code < 0 else f"crashed with exit code {code}"
    last_line = logged_cause(process, code)
    return f"{cause} ({last_line[:MAX_LAST_LINE]})" if last_line else cause
