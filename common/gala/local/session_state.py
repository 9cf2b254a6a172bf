"""The settings and the state that the phases of `gala run` share, and their records: run.json and the display."""

from __future__ import annotations

import contextlib
import queue
import shutil
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

from rich.console import Console

from gala import names
from gala.display.console import Display
from gala.display.table import RunSnapshot
from gala.errors import RunError
from gala.formats import notices
from gala.formats.run_events import record_crash, record_event
from gala.hosts import credentials
from gala.local import status
from gala.local.admission import Admission
from gala.local.debug import InProcessWorker, find_rank
from gala.local.energy import EnergyMeter
from gala.local.forks import RUN_MODULE, ForkServer
from gala.local.hosts.listener import ListeningSocket
from gala.local.monitor import RunMonitor
from gala.local.process import WorkerProcess
from gala.local.stored_run import StoredRun
from gala.local.supervisor import Supervisor
from gala.pickled.code_file import ENV_CODE_DIRECTORY
from gala.plan import LearnerPlan
from gala.processes import trackers
from gala.processes.gpus import assign_gpu
from gala.processes.guarded import GuardedProcess, complete_environment
from gala.processes.ports import PortReservation
from gala.processes.signals import Interrupts
from gala.processes.supervisor import SupervisorTimeouts, build_thread_environment, build_worker_environment
from gala.run_folder import summaries
from gala.run_folder.rundir import RunDirectory, State
from gala.spec import GalaRun
from gala.support.cores import available_cores, threads_per_learner

if TYPE_CHECKING:
    from gala.local.hosts.leader import Leader


class CallbackError(Exception):
    """Carries an OSError of the user's code, its argument, past the handlers of the launcher's own I/O errors."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Commands:
    """The programs that the launcher starts."""

    worker: tuple[str, ...] = (*RUN_MODULE, "gala_worker")
    finalize: tuple[str, ...] = (*RUN_MODULE, "gala_worker.finalize")
    """Receives the run directory as its argument."""
    check: tuple[str, ...] = (*RUN_MODULE, "gala_worker.environments.check")
    """Reads the spec from stdin, takes --conventions N and writes its result to stdout. Empty for no check."""


@dataclass(frozen=True, kw_only=True, slots=True)
class LauncherIntervals:
    """The periods of the launcher's recurring tasks, in seconds."""

    tick: float = 0.1
    """Between checks of processes and files."""
    poll: float = 1.0
    """Between /status requests to a worker, and between redraws of the table."""
    record: float = 10.0
    """Between writes of run.json and energy.jsonl. A killed launcher loses at most this much of their totals."""
    line: float = 10.0
    """Between plain progress lines."""


@dataclass(frozen=True, kw_only=True)
class LaunchOptions:
    """All that is settled when a session begins. `gala.local.start` describes most fields."""

    run: GalaRun
    directory: RunDirectory
    admission: Admission
    console: Console
    source: Path | None
    commands: Commands
    timeouts: SupervisorTimeouts
    intervals: LauncherIntervals
    force: bool = False
    generated_name: bool = False
    environment: Mapping[str, str] = field(default_factory=dict)
    on_progress: Callable[[RunSnapshot], None] | None = None
    next_steps: bool = True
    files: Mapping[str, bytes] = field(default_factory=dict)
    stored: StoredRun | None = None
    listener: ListeningSocket | None = None
    debug: bool = False
    debugs_ring: bool = False
    advice: Sequence[str] = ()
    """Notices about the document, for a new run."""


class LaunchSession:
    """The changing state of one session of a run, from admission until the launcher exits."""

    def __init__(self, options: LaunchOptions) -> None:
        self.options, self.directory, self.stored = options, options.directory, options.stored
        self.run = options.run
        """The document, with the changes since the start."""
        self.record = options.admission.record
        self.record.is_ending = False
        self.ends_at: int | None = None
        self.notices: list[str] = []
        self.note = ""
        self.failure = ""
        """The reason why the launcher itself has stopped the workers; see `fail`."""
        self.failure_type = RunError
        self.suspended = False
        """Whether the run is suspended or its workers are stopping for a suspension."""
        self.was_changed = False
        """Whether the document changed during this session, through an edit or another `gala run`."""
        self.cores = available_cores()
        self.ports = PortReservation()
        self.interrupts = Interrupts()
        self.fork_server: ForkServer | None = None
        self.final_server: ForkServer | None = None
        """The interpreter for the final evaluation, if it was started ahead."""
        self.leader: Leader | None = None
        """None on a single machine, and until `invite_hosts`."""
        self._own_ranks = range(names.MAX_LEARNERS) if options.listener is None else options.listener.blocks.first
        self.display = Display(options.console, line_seconds=options.intervals.line, live=not options.debug)
        self.monitor = RunMonitor(self.directory, self.display)
        self.supervisor = Supervisor(
            spawn=self._spawn,
            report=self.display.log,
            record_crash=self._record_crash,
            has_joined=lambda learner: status.has_joined(learner, self.monitor.poller.statuses),
            reported_total_steps=lambda learner: status.reported_total_steps(learner, self.monitor.poller.statuses),
            timeouts=options.timeouts,
            restarts=dict(self.record.restarts or {}),
            run_dir=options.directory.path,
        )
        self.energy = EnergyMeter(
            file=self.directory.path / names.ENERGY_FILE,
            gpus=self.run.spec.worker.gpus > 0,
            wall_seconds=self.record.wall_seconds,
            has_other_hosts=options.listener is not None,
        )
        self.counted_until = time.monotonic()
        self._next_poll = self.next_record = float("-inf")
        self._incarnation = 0
        self._first_incarnation = self._next_incarnation()
        self._is_released = False
        """Whether the directory is gone or holds the replaced run again. Nothing more may be written to it."""
        self._has_own_credentials = False
        """Whether they are for this session only, so that a folder that is passed on holds no key."""
        self._trackers: trackers.Trackers | None = None
        self._tracker_lines: queue.SimpleQueue[str] = queue.SimpleQueue()

    def close(self) -> None:
        """Dismiss the other hosts, end the fork servers and the monitor, and free the ports."""
        if self.leader is not None:
            self.leader.close(self.record.state)
        for server in filter(None, (self.fork_server, self.final_server)):
            server.close()
        self.monitor.close()
        self.ports.close()
        if self._has_own_credentials and not (self._is_released or self.directory.is_lock_lost()):
            shutil.rmtree(self.directory.path / names.HOSTS_DIRECTORY, ignore_errors=True)

    def invite_hosts(self) -> None:
        """Provide the run's credentials, and let other hosts join if it takes any. Raises: OSError, UsageError."""
        if self.options.listener is None:
            with contextlib.suppress(OSError):
                self.directory.leader_file.unlink()
            self._has_own_credentials = not (folder := self.directory.path / names.HOSTS_DIRECTORY).exists()
            credentials.provide(folder)
            return
        from gala.local.hosts.leader import Leader  # it imports aiohttp, which the base install lacks

        self.leader = Leader(
            self.options.listener,
            self.directory,
            files=self.options.files,
            code_folder=self.options.environment.get(ENV_CODE_DIRECTORY),
            report=self.display.log,
            next_incarnation=self._next_incarnation,
        )

    def start_trackers(self) -> None:
        """Start the processes of `spec.tracking`."""
        self._trackers = trackers.Trackers(
            self.run.spec.tracking,
            [self.directory.path],
            on_message=lambda line, is_problem: self._tracker_lines.put(line),
            environment=self.options.environment,
            log=self.directory.path / trackers.LOG_FILE,
        )

    def close_trackers(self, seconds: float, give_up: Callable[[], bool]) -> None:
        """Let the trackers receive the rest of the run, and its state in run.json."""
        unsent = self._trackers.close(0 if self._is_released else seconds, give_up) if self._trackers else []
        self._show_tracker_lines()
        for name in () if self._is_released else unsent:
            self.display.log(
                f"{trackers.TITLES[name]} lacks a part of the run; send it later with: "
                f"python -m gala_worker.tracking {name} {summaries.format_path(self.directory.path)}"
            )

    def _show_tracker_lines(self) -> None:
        while not self._tracker_lines.empty():
            self.display.log(self._tracker_lines.get())

    @property
    def is_stopping(self) -> bool:
        """Whether the session will end regardless of later changes to the document."""
        supervisor = self.supervisor
        return bool(self.interrupts.received or self.failure or supervisor.usage_error or supervisor.failure)

    def check_directory(self) -> None:
        """End the run if its directory was removed or renamed, since the next run of this name would share the path."""
        if not self.directory.is_lock_lost():
            return
        self._is_released = True
        if self.stored is not None:
            self.stored.stop_mirroring()
        if place := self.directory.locate_launcher():
            self.supervisor.kill()  # their checkpoints would mix with those of its workers
            raise RunError(f"a launcher {place} has taken the run over, since this one seemed to have ended")
        if not self.directory.plan_file.exists():
            self.supervisor.kill()  # a final checkpoint would recreate the directory with nothing else in it
        raise RunError(
            f"{summaries.format_path(self.directory.path / names.LOCK_FILE)} is gone, so the run has ended: "
            "do not remove or rename the folder of an active run; if it was renamed to NEW, "
            "gala run NEW/galarun.yaml --name NEW resumes from its last checkpoints"
        )

    def check_deadline(self, now: float) -> None:
        """Stop the workers if the run has used up `activeDeadlineSeconds`."""
        deadline = self.run.spec.run_policy.active_deadline_seconds
        if deadline is not None and self.record.wall_seconds >= deadline:
            failure = (
                f"spec.runPolicy.activeDeadlineSeconds: the run has used up its {deadline:,} s; raise it to resume"
            )
            self.fail(failure, "the deadline has passed", now)

    def fail(self, failure: str, note: str, now: float) -> None:
        """Stop the workers. `note` is shown meanwhile, and `failure` is the error with which the session ends."""
        self.failure, self.note = failure, f"stopping: {note}"
        self.supervisor.stop(now)

    def record_failure(self, error: Exception) -> None:
        """Keep the error that ends the session, for those who open the run later."""
        if not self._is_released:
            record_event(self.directory.path, "failed", str(error))

    def _record_crash(self, rank: int, cause: str, log: str) -> None:
        record_crash(self.directory.learner(rank), cause, log)
        self.monitor.show_last_notices(rank, self._first_incarnation)

    def _next_incarnation(self) -> int:
        # Larger than any earlier incarnation of this rank, across sessions, unless the system clock is set back.
        self._incarnation = max(self._incarnation + 1, time.time_ns() // 1_000_000)
        return self._incarnation

    def _spawn(self, learner: LearnerPlan) -> GuardedProcess:
        if self.leader is not None and learner.rank not in self._own_ranks:
            return self.leader.spawn(learner.rank)
        self._next_incarnation()
        environment = self.build_environment(learner.rank)
        environment |= assign_gpu(self.run.spec, learner.rank, complete_environment(self.options.environment))
        log = self.directory.learner(learner.rank) / names.LOG_FILE
        if self.options.debug and learner.rank == find_rank(self.run.spec):
            return InProcessWorker(environment, log, for_ring=self.options.debugs_ring)
        return WorkerProcess(self.options.commands.worker, environment, log, fork_server=self.fork_server)

    def build_environment(self, rank: int) -> dict[str, str]:
        """Return the variables that are added for a rank's worker."""
        threads = threads_per_learner(min(self.run.spec.learners, len(self._own_ranks)), self.cores)
        return {
            **self.options.environment,
            **build_worker_environment(rank, threads, self._incarnation),
            **credentials.build_environment(self.directory.path),
            notices.VARIABLE: "\n".join(self.notices[: notices.MAX_NOTICES]),
            names.ENV_PLAN_FILE: str(self.directory.plan_file),
            names.ENV_OUTPUT_DIR: str(self.directory.path),
        }

    def build_final_environment(self) -> dict[str, str]:
        """Return the variables that are added for the final evaluation."""
        folder = {names.ENV_OUTPUT_DIR: str(self.directory.path)}
        return {**self.options.environment, **build_thread_environment(self.cores), **folder}

    def take_snapshot(self, now: float, evaluation: str = "") -> RunSnapshot:
        """Poll the workers, and publish and return the run's state."""
        note = "; ".join(filter(None, (self.note, self.stored.describe_outage() if self.stored else "")))
        snapshot = self.monitor.observe(self.run, self.supervisor, self.ends_at, self.record.wall_seconds, note, now)
        state = "Stopping" if self.is_stopping else "Finishing" if self.record.is_ending else snapshot.state
        rows = [replace(row, restarts=self.supervisor.restarts.get(row.rank, 0)) for row in snapshot.learners]
        snapshot = replace(snapshot, state=state, evaluation=evaluation, learners=rows)
        if self.leader is not None:
            snapshot = self.leader.annotate(snapshot, self.monitor.poller.statuses, self.run.spec)
        self.monitor.publish(snapshot)
        return snapshot

    def refresh_display(self, now: float, *, always: bool = False, evaluation: str = "") -> None:
        """Take a snapshot, and give it to the terminal and `on_progress`, if that is due."""
        if now < self._next_poll and not always:
            return
        self._next_poll = now + self.options.intervals.poll
        snapshot = self.take_snapshot(now, evaluation)
        if training := [row for row in snapshot.learners if row.state == "training"]:
            self.directory.discard_replaced()
            self.supervisor.has_trained |= any(row.steps for row in training)
        self._show_tracker_lines()
        self.display.show(snapshot, now=now)
        if self.options.on_progress is not None:
            try:
                self.options.on_progress(snapshot)
            except BaseException as error:
                self.record.state = "stopped"  # the caller's way to end a run early, which is not a failure
                if isinstance(error, OSError):
                    raise CallbackError(error) from error
                raise

    def count_wall_clock(self, now: float) -> None:
        """Add the time since the last call to the run's duration, unless the run is idle."""
        if self.supervisor.has_processes or self.record.is_ending:
            self.record.wall_seconds += now - self.counted_until
        self.counted_until = now

    def write_record(self, state: State) -> None:
        """Write run.json."""
        if self._is_released:
            return
        self.record.state = state
        self.record.worker_pids = self.supervisor.pids
        self.record.restarts = self.supervisor.restarts
        self.record.is_stopping = self.is_stopping
        self.record.energy = self.energy.describe_sources()
        self.next_record = time.monotonic() + self.options.intervals.record
        try:
            self.directory.write_record(self.record)
        except OSError as error:
            # A full disk must not end a healthy run; the write is retried in a few seconds.
            self.display.log(f"{names.RUN_FILE} cannot be written: {error.strerror}")

    @property
    def resume_command(self) -> str:
        """The command that resumes the run, for messages."""
        is_same = not (self.options.force or self.options.generated_name or self.was_changed)
        command = summaries.build_resume_command(self.directory, self.run, is_same=is_same)
        if is_same or (listener := self.options.listener) is None:
            return command
        return f"srun {command}" if listener.listen.group else f"{command} --listen"

    def restore_replaced_run(self) -> str:
        """Restore the run that --force set aside, if this one never trained. Return a message suffix, or ""."""
        if self.stored is not None and self.directory.has_replaced():
            self.stored.stop_mirroring()
        self._is_released = self.directory.restore_replaced()
        return "; the previous run has been restored" if self._is_released else ""
