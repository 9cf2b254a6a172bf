"""`gala run`: runs a plan as subprocesses of this machine and watches them until the run ends.

`start` takes the run directory's lock, or passes a changed document to the launcher that holds it. `Launcher` writes
the plan, drives the `Supervisor`, displays progress, applies edits of galarun.yaml and handles signals. Everything
except the /status requests runs on the main thread, several times a second.
"""

from __future__ import annotations

import contextlib
import os
import queue
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from rich.console import Console

from gala import code, early_end, names
from gala.display import remarks
from gala.display.console import Display, create_console, print_line
from gala.display.table import RunSnapshot
from gala.errors import RunError, SimulatorError, UsageError, describe_io_error, require_training, translate_read_errors
from gala.formats import conventions
from gala.formats.worker_status import end_signals
from gala.local import completion, status
from gala.local.admission import Admission, admit, amend, foreign_directory_error, with_defaults_of_plan
from gala.local.check import check_environment
from gala.local.energy import EnergyMeter
from gala.local.process import WorkerProcess
from gala.local.reload import LiveDocument
from gala.local.status import StatusPoller
from gala.local.stored_run import StoredRun
from gala.local.supervisor import Outcome, Supervisor
from gala.plan import LearnerPlan, RunPlan, plan
from gala.processes import trackers
from gala.processes.ports import PortReservation
from gala.processes.signals import Interrupts
from gala.processes.supervisor import SupervisorTimeouts
from gala.run_folder import summaries
from gala.run_folder.changes import describe_changes
from gala.run_folder.rundir import RunDirectory, State
from gala.spec import GalaRun
from gala.support import atomic
from gala.support.cores import available_cores, threads_per_learner
from gala.support.safe_json import json_file


@dataclass(frozen=True, kw_only=True, slots=True)
class Commands:
    """The programs that the launcher starts. `-P` keeps the working directory from shadowing a module."""

    worker: tuple[str, ...] = (sys.executable, "-P", "-m", "gala_worker")
    finalize: tuple[str, ...] = (sys.executable, "-P", "-m", "gala_worker.finalize")
    """Receives the run directory as its argument."""
    check: tuple[str, ...] = (sys.executable, "-P", "-m", "gala_worker.environments.check")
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


def start(
    run: GalaRun,
    *,
    output: Path = Path(names.RUNS_DIRECTORY),
    force: bool = False,
    source: Path | None = None,
    asked: tuple[str, ...] = (),
    console: Console | None = None,
    commands: Commands | None = None,
    timeouts: SupervisorTimeouts | None = None,
    intervals: LauncherIntervals | None = None,
    generated_name: bool = False,
    environment: Mapping[str, str] | None = None,
    on_progress: Callable[[RunSnapshot], None] | None = None,
    next_steps: bool = True,
    files: Mapping[str, bytes] | None = None,
    relative_to: Path | None = None,
) -> int:
    """Train a run to its end, or pass its changes to the launcher that is running it. Return the exit code.

    Args:
        output: the parent folder of run directories.
        force: replace an earlier run of this name.
        source: the document's path as the user gave it, for the final hints; None if it does not fully define the run.
        asked: the fields that were set on the command line.
        generated_name: the name came from `metadata.generateName`, so the same command would start another run.
        environment: additional environment variables for every process of the run.
        on_progress: called with the run's state whenever the display is refreshed. An exception from it stops the run.
        next_steps: end the summary with commands to try next.
        files: contents by file name, written to the run directory before any process starts.
        relative_to: the file that `spec.code.path` is relative to. Default: it is relative to the working directory.

    Raises:
        UsageError: the name is taken, this machine cannot train, the storage refuses the run, or a worker reported
            a usage error.
        StorageError: the storage is unreachable at the start.
        SimulatorError: the environment failed its check. The output folder is as it was before.
        RunError: the run did not reach its total steps.
    """
    if commands is None:
        require_training("training")
    trackers.check_trackers(run.spec)
    console, timeouts = console or create_console(), timeouts or SupervisorTimeouts()
    if sys.platform != "linux":
        print_line(console, "warning: training is tested only on Linux; if it fails here, use a container or a cluster")
    directory = RunDirectory(output / run.metadata.name)
    with translate_read_errors(directory.path):
        if directory.is_foreign():
            raise foreign_directory_error(directory)
    if not directory.acquire():
        print_line(console, amend(directory, with_defaults_of_plan(directory, run), force=force, asked=asked))
        return 0
    stored = None
    try:
        if run.spec.run_policy.suspend:
            raise UsageError(
                "spec.runPolicy.suspend: is true, so there is nothing to start; add --set spec.runPolicy.suspend=false"
            )
        with _remove_if_unused(directory):
            packed = code.prepare_local(run, relative_to, files=files, echo=partial(print_line, console))
            run = packed.run
            if run.spec.storage is not None:
                stored = StoredRun(directory, run, force=force, report=Display(console, live=False).log)
        if not force and directory.has_results():
            run = with_defaults_of_plan(directory, run)
        uid = "" if stored is None else stored.uid
        launcher = Launcher(
            run=run,
            directory=directory,
            admission=admit(directory, run, force=force, grace_seconds=timeouts.leave, asked=asked, uid=uid),
            console=console,
            source=source,
            commands=commands or Commands(),
            timeouts=timeouts,
            intervals=intervals or LauncherIntervals(),
            force=force,
            generated_name=generated_name,
            environment=_merge_environments(packed.environment, environment or {}),
            on_progress=on_progress,
            next_steps=next_steps,
            files={**(files or {}), **packed.files},
            stored=stored,
        )
        return launcher.run_to_end()
    except OSError as error:
        raise RunError(describe_io_error("the launcher", error)) from error
    finally:
        if stored is not None:
            stored.close()
        directory.release()


@contextlib.contextmanager
def _remove_if_unused(directory: RunDirectory) -> Iterator[None]:
    """Remove a folder that was empty before, if the block raises."""
    directory.recover_interrupted_move()
    was_empty = directory.is_empty()
    try:
        yield
    except BaseException:
        if was_empty:
            directory.remove()
        raise


def _merge_environments(first: Mapping[str, str], second: Mapping[str, str]) -> dict[str, str]:
    """Return the variables of both. PYTHONPATH has the folders of both, and those of `first` come first."""
    paths = [each["PYTHONPATH"] for each in (first, second) if each.get("PYTHONPATH")]
    return {**second, **first} | ({"PYTHONPATH": os.pathsep.join(paths)} if paths else {})


@dataclass(kw_only=True)
class Launcher:
    """One session of a run, from admission until the workers exit. Call `run_to_end` once."""

    run: GalaRun
    directory: RunDirectory
    admission: Admission
    console: Console
    source: Path | None
    commands: Commands
    timeouts: SupervisorTimeouts
    intervals: LauncherIntervals
    force: bool = False
    """Whether the command had --force, so that repeating it would delete this session's results."""
    generated_name: bool = False
    """Whether the run's name is random, so that repeating the command would start another run."""
    environment: Mapping[str, str] = field(default_factory=dict)
    on_progress: Callable[[RunSnapshot], None] | None = None
    next_steps: bool = True
    files: Mapping[str, bytes] = field(default_factory=dict)
    stored: StoredRun | None = None
    _ports: PortReservation = field(default_factory=PortReservation)
    _poller: StatusPoller = field(default_factory=StatusPoller)
    _interrupts: Interrupts = field(default_factory=Interrupts)
    _trackers: trackers.Trackers | None = None
    _tracker_lines: queue.SimpleQueue[str] = field(default_factory=queue.SimpleQueue)
    _note: str = ""
    _failure: str = ""
    _incarnation: int = 0
    _warnings: set[str] = field(default_factory=set)
    """The warnings in the workers' latest statuses."""
    _remarks: set[str] = field(default_factory=set)
    """The lines about the network and the notices that have been shown."""
    _notices: dict[str, str] = field(default_factory=dict)
    _suspended: bool = False
    """Whether the run is suspended or its workers are stopping for a suspension."""
    _directory_released: bool = False
    """Whether the directory is gone or holds the replaced run again. Nothing more may be written to it."""
    _was_changed: bool = False
    """Whether the document changed during this session, through an edit or another `gala run`."""

    def __post_init__(self) -> None:
        self._record = self.admission.record
        self._record.is_ending = False
        self._epoch = self.admission.epoch
        self._ends_at: int | None = None
        self._global_steps = self.directory.saved_steps()
        self._cores = available_cores()
        self._display = Display(self.console, line_seconds=self.intervals.line)
        self._document = LiveDocument(self.directory, self._display.log)
        self._supervisor = Supervisor(
            spawn=self._spawn,
            report=self._display.log,
            has_joined=lambda learner: status.has_joined(learner, self._poller.statuses),
            reported_total_steps=lambda learner: status.reported_total_steps(learner, self._poller.statuses),
            timeouts=self.timeouts,
        )
        self._counted_until = time.monotonic()
        self._next_poll = self._next_record = self._next_energy = float("-inf")
        self._energy = EnergyMeter(
            file=self.directory.path / names.ENERGY_FILE,
            gpus=self.run.spec.worker.gpus > 0,
            wall_seconds=self._record.wall_seconds,
        )

    def run_to_end(self) -> int:
        """Start the workers, wait until they have exited and return the exit code. Raises the same as `start`."""
        try:
            with self._interrupts, self._display:
                warnings = self._prepare()
                if warnings is None:
                    return self._interrupts.exit_code
                try:
                    self._announce_start()
                    self._show_remarks(map(remarks.format_notice, warnings))
                    self._counted_until = time.monotonic()
                    self._write_record("running")
                    self._document.write(self.run)
                    first_plan = self._write_plan()
                    if self.stored is not None:
                        self.stored.start_mirroring()
                    self._apply_plan(first_plan)
                    self._start_trackers()
                    return self._conclude(self._watch())
                except OSError as error:
                    self._shut_down()
                    raise RunError(describe_io_error("the launcher", error) + self._restore_replaced_run()) from error
                except BaseException:
                    self._shut_down()
                    raise
                finally:
                    self._close_trackers(trackers.STOP_SECONDS, lambda: self._interrupts.is_repeated)
                    if self.stored is not None:
                        self.stored.store_rest(lambda: self._interrupts.is_repeated)
        finally:
            self._poller.close()
            self._ports.close()

    def _prepare(self) -> list[str] | None:
        """Mark a new run, write `files` and check the environment. Return its warnings, or None after a stop signal.

        Unless it returns warnings, the output folder is left as this command found it. The check follows admission
        because the environment may allow only one instance, which an active run or an orphaned worker would hold.
        """
        previous: dict[Path, bytes | None] = {}
        try:
            if not self.admission.resumed:
                self._write_record("running")  # first, so that the folder is recognised as a run after a kill
                conventions.mark_new_run(self.directory.path)
            elif self._record.state in ("running", "suspended"):
                self._write_record("stopped")  # its launcher was killed; `amend` must not pass changes to this one yet
            for name, content in self.files.items():
                path = self.directory.path / name
                previous[path] = path.read_bytes() if path.exists() else None
                atomic.make_folder(path.parent)
                atomic.replace(path, content)
            warnings = self._check_environment()
        except (SimulatorError, UsageError) as error:
            raise type(error)(f"{error}{self._undo_preparation(previous)}") from error
        except OSError as error:
            raise RunError(describe_io_error("the launcher", error) + self._undo_preparation(previous)) from error
        if self._interrupts.received:
            self._display.log(f"stopped before training began{self._undo_preparation(previous)}")
            return None
        return warnings

    def _check_environment(self) -> list[str]:
        if self.run.spec.trainer is not None or not self.commands.check:
            return []
        return check_environment(
            self.run.spec,
            [*self.commands.check, "--conventions", str(conventions.read(self.directory.path))],
            {**self.environment, names.ENV_OUTPUT_DIR: str(self.directory.path)},
            self._interrupts,
            timeout_seconds=self.timeouts.check,
            report=self._display.log,
        )

    def _undo_preparation(self, previous: Mapping[Path, bytes | None]) -> str:
        """Restore the files of a resumed or replaced run, or remove a new one. Return a message suffix, or ""."""
        if self.directory.is_lock_lost():
            return ""
        if self.admission.resumed:
            for path, content in previous.items():
                if content is None:
                    path.unlink(missing_ok=True)
                else:
                    atomic.replace(path, content)
            return ""
        restored = self._restore_replaced_run()
        if not restored:
            self.directory.remove()
        return restored

    def _show_remarks(self, lines: Iterable[str]) -> None:
        for line in remarks.take_new(lines, self._remarks):
            self._display.log(line)

    def _start_trackers(self) -> None:
        self._trackers = trackers.Trackers(
            self.run.spec.tracking,
            [self.directory.path],
            on_message=lambda line, is_problem: self._tracker_lines.put(line),
            environment=self.environment,
            log=self.directory.path / trackers.LOG_FILE,
        )

    def _close_trackers(self, seconds: float, give_up: Callable[[], bool]) -> None:
        """Let the trackers receive the rest of the run, and its state in run.json."""
        unsent = self._trackers.close(0 if self._directory_released else seconds, give_up) if self._trackers else []
        self._show_tracker_lines()
        for name in () if self._directory_released else unsent:
            self._display.log(
                f"{trackers.TITLES[name]} lacks a part of the run; send it later with: "
                f"python -m gala_worker.tracking {name} {summaries.format_path(self.directory.path)}"
            )

    def _show_tracker_lines(self) -> None:
        while not self._tracker_lines.empty():
            self._display.log(self._tracker_lines.get())

    def _shut_down(self) -> None:
        """Stop all workers after an error, giving each time to write a checkpoint. None may outlive the launcher."""
        try:
            until = time.monotonic() + self.timeouts.stop
            self._supervisor.stop(time.monotonic())
            while self._supervisor.pids and time.monotonic() < until and not self._interrupts.is_repeated:
                self._interrupts.wait(self.intervals.tick)
                self._supervisor.poll(time.monotonic())
        finally:
            self._supervisor.kill()
            self._write_record(self._record.state if self._record.state in ("stopped", "finished") else "failed")

    def _watch(self) -> Outcome:
        while True:
            self._interrupts.wait(self.intervals.tick)
            now = time.monotonic()
            self._check_directory()
            self._count_wall_clock(now)
            self._handle_signals(now)
            if not self._is_stopping:
                self._reload_document(now)
                self._check_deadline(now)
                self._check_early_end()
                self._check_lease(now)
            self._supervisor.poll(now)
            outcome = self._supervisor.outcome
            if outcome == "finished" and not self._record.is_ending:
                self._record.is_ending = True  # refuse further changes, then loop once more to apply any pending one
                self._write_record("running")
                continue
            self._refresh_display(now, always=outcome is not None)
            if now >= self._next_energy or outcome is not None:
                self._next_energy = now + self.intervals.record
                self._energy.record(self._record.wall_seconds, counts=not self._suspended)
            known = (self._supervisor.pids, self._is_stopping)
            if now >= self._next_record or known != (self._record.worker_pids, self._record.is_stopping):
                self._write_record(self._record.state)
            if outcome is not None and not (self._suspended and self._wait_or_resume()):
                return outcome

    @property
    def _is_stopping(self) -> bool:
        """Whether the session will end regardless of later changes to the document."""
        supervisor = self._supervisor
        return bool(self._interrupts.received or self._failure or supervisor.usage_error or supervisor.failure)

    def _handle_signals(self, now: float) -> None:
        if self._interrupts.is_repeated:
            self._supervisor.kill()
        elif self._interrupts.received and not self._note.startswith("stopping"):
            self._note = "stopping: the workers are writing checkpoints; a second Ctrl-C kills them"
            self._display.log(self._note)
            self._supervisor.stop(now)

    def _reload_document(self, now: float) -> None:
        run = self._document.read_changed(self.run)
        if run is None:
            return
        before, self.run = self.run, run
        self._record.is_ending = False
        if run.spec.run_policy.suspend:
            self._suspended = True
            self._note = "suspended; set spec.runPolicy.suspend to false to resume"
            self._supervisor.stop(now)
            self._write_record("suspended")
        elif not self._suspended:
            try:
                new_plan = self._write_plan()
            except OSError as error:
                self._display.log(f"{names.PLAN_FILE} cannot be written: {error.strerror}; the run continues unchanged")
                self.run = before
                with contextlib.suppress(OSError):  # restore the file, or a retry would not count as a change
                    self._document.write(before)
                return
            self._apply_plan(new_plan)
        self._was_changed = True

    def _wait_or_resume(self) -> bool:
        """Restart the workers of a suspended run if `suspend` was cleared. Return False if the session must end."""
        if self._is_stopping:
            return False
        if not self.run.spec.run_policy.suspend:
            self._suspended = False
            self._note = ""
            self._write_record("running")
            self._apply_plan(self._write_plan())
        return True

    def _check_directory(self) -> None:
        """End the run if its directory was removed or renamed, since the next run of this name would share the path."""
        if not self.directory.is_lock_lost():
            return
        self._directory_released = True
        if self.stored is not None:
            self.stored.stop_mirroring()
        if not self.directory.plan_file.exists():
            self._supervisor.kill()  # a final checkpoint would recreate the directory with nothing else in it
        raise RunError(
            f"{summaries.format_path(self.directory.path / names.LOCK_FILE)} is gone, so the run has ended: "
            "do not remove or rename the folder of an active run; if it was renamed to NEW, "
            "gala run NEW/galarun.yaml --name NEW resumes from its last checkpoints"
        )

    def _check_deadline(self, now: float) -> None:
        deadline = self.run.spec.run_policy.active_deadline_seconds
        if deadline is not None and self._record.wall_seconds >= deadline:
            self._failure = (
                f"spec.runPolicy.activeDeadlineSeconds: the run has used up its {deadline:,} s; raise it to resume"
            )
            self._note = "stopping: the deadline has passed"
            self._supervisor.stop(now)

    def _check_lease(self, now: float) -> None:
        if self.stored is not None and self.stored.failure:
            self._failure = self.stored.failure
            self.stored.stop_mirroring()
            self._note = "stopping: another writer has the run's storage"
            self._supervisor.stop(now)

    def _check_early_end(self) -> None:
        """End the run once the learners' scores or a callback call for that."""
        spec = self.run.spec
        if self._suspended or self._ends_at not in (None, spec.run_policy.finish_at_steps):
            return
        end = early_end.find_signalled_end(spec, [end_signals(each.status) for each in self._poller.statuses.values()])
        if end is None or (self._ends_at is not None and self._ends_at <= end.steps):
            return
        try:
            new_plan = self._write_plan(end.steps)
        except OSError:  # a full disk is reported elsewhere; the next tick retries
            return
        cause = end.describe()
        if end.stop_at_return is not None:
            cause = (
                f"the model at {end.steps:,} steps has a mean return of at least {end.stop_at_return:g} "
                "(spec.evaluation.stopAtReturn)"
            )
        self._display.log(f"{cause[0].lower()}{cause[1:]}: ending the run")
        self._apply_plan(new_plan)

    def _write_plan(self, ends_at: int | None = None) -> RunPlan:
        """Write the next plan, keeping an earlier early end unless the spec asks for more.

        Call this before `_apply_plan`, because a worker reads the file when it starts.
        """
        planned = early_end.find_planned_end(self.run.spec)
        ends = (ends_at, self.directory.early_end(self.run.spec), None if planned is None else planned.steps)
        ends_at = min(filter(None, ends), default=None)
        new_plan = plan(self.run, epoch=self._epoch, uid=self._record.uid, address=self._ports.address, ends_at=ends_at)
        self.directory.write_plan(new_plan)
        self._ends_at = ends_at
        self._epoch += 1
        return new_plan

    def _apply_plan(self, new_plan: RunPlan) -> None:
        self._supervisor.apply_plan(new_plan, time.monotonic())
        self._write_record("running")

    def _spawn(self, learner: LearnerPlan) -> WorkerProcess:
        # Larger than any earlier incarnation of this rank, across sessions, unless the system clock is set back.
        self._incarnation = max(self._incarnation + 1, time.time_ns() // 1_000_000)
        threads = str(threads_per_learner(self.run.spec.learners, self._cores))
        environment = {
            **self.environment,
            "OMP_NUM_THREADS": os.environ.get("OMP_NUM_THREADS", threads),  # read by torch as it is imported
            names.ENV_RANK: str(learner.rank),
            names.ENV_PLAN_FILE: str(self.directory.plan_file),
            names.ENV_OUTPUT_DIR: str(self.directory.path),
            names.ENV_THREADS: threads,
            names.ENV_INCARNATION: str(self._incarnation),
        }
        return WorkerProcess(self.commands.worker, environment, self.directory.learner(learner.rank) / names.LOG_FILE)

    def _refresh_display(self, now: float, *, always: bool = False, evaluation: str = "") -> None:
        if now < self._next_poll and not always:
            return
        self._next_poll = now + self.intervals.poll
        learners = self._supervisor.learners.values()
        self._poller.poll(learner.plan for learner in learners if learner.process is not None)
        outage = "" if self.stored is None else self.stored.describe_outage()
        snapshot = status.build_snapshot(
            self.run,
            list(learners),
            self._poller.statuses,
            self._global_steps,
            self._ends_at,
            self._record.wall_seconds,
            "; ".join(filter(None, (self._note, outage))),
            now,
            self.directory.saved_steps,
        )
        for polled in self._poller.statuses.values():
            self._show_remarks(remarks.list_remarks(polled.status, self._notices))
        self._show_tracker_lines()
        self._global_steps = snapshot.global_steps
        warnings = status.collect_warnings(self._poller.statuses)
        for warning in warnings - self._warnings:
            self._display.log(warning)
        self._warnings = warnings
        if any(row.state == "training" for row in snapshot.learners):
            self.directory.discard_replaced()
        snapshot = replace(snapshot, evaluation=evaluation)
        self._display.show(snapshot, now=now)
        if self.on_progress is not None:
            try:
                self.on_progress(snapshot)
            except BaseException:
                self._record.state = "stopped"  # the caller's way to end a run early, which is not a failure
                raise

    def _on_evaluation_progress(self, progress: str) -> None:
        now = time.monotonic()
        self._check_directory()
        self._count_wall_clock(now)
        self._check_deadline(now)
        if self._failure:
            raise RunError(self._failure)
        self._refresh_display(now, evaluation=progress)

    def _count_wall_clock(self, now: float) -> None:
        if self._supervisor.pids or self._record.is_ending:
            self._record.wall_seconds += now - self._counted_until
        self._counted_until = now

    def _write_record(self, state: State) -> None:
        if self._directory_released:
            return
        self._record.state = state
        self._record.worker_pids = self._supervisor.pids
        self._record.is_stopping = self._is_stopping
        self._record.energy = self._energy.describe_sources()
        self._next_record = time.monotonic() + self.intervals.record
        try:
            self.directory.write_record(self._record)
        except OSError as error:
            # A full disk must not end a healthy run; the write is retried in a few seconds.
            self._display.log(f"{names.RUN_FILE} cannot be written: {error.strerror}")

    def _announce_start(self) -> None:
        spec = self.run.spec
        verb = "resumes" if self.admission.resumed else "starts"
        size = f"{spec.learners} learners"
        if spec.trainer is None:
            size += f" x {spec.environment.simulators} simulators"
        self._display.log(
            f"{self.run.metadata.name} {verb}: {spec.algorithm} on {spec.environment.id}, {size} on "
            f"{self._cores} cores, {spec.total_steps:,} steps in total; "
            f"output goes to {summaries.format_path(self.directory.path)}"
            + ("" if self.stored is None else f" and {self.stored.uri}")
        )
        if self.admission.changes:
            self._display.log("changed: " + describe_changes(self.admission.changes))

    def _conclude(self, outcome: Outcome) -> int:
        name = self.run.metadata.name
        if self._supervisor.usage_error is not None:
            self._write_record("failed")
            raise UsageError(self._supervisor.usage_error.removeprefix("error: ") + self._restore_replaced_run())
        if outcome == "finished":
            return self._finish()
        if outcome == "stopped" and not self._failure:
            return self._report_stop()
        self._write_record("failed")
        failure, rest = self._failure or self._supervisor.failure, self._restore_replaced_run()
        if not failure and not rest:
            log = summaries.format_path(self.directory.learner(0) / names.LOG_FILE)
            rest = f"; learner 0's log is {log}; {self._resume_command} resumes the run"
        raise RunError((failure or f"no learner of {name} is left: {self._supervisor.last_failure}") + rest)

    @property
    def _resume_command(self) -> str:
        is_same = not (self.force or self.generated_name or self._was_changed)
        return summaries.build_resume_command(self.directory, self.run, is_same=is_same)

    def _report_stop(self) -> int:
        self._write_record("stopped")
        how = "killed" if self._interrupts.is_repeated else "stopped"
        steps = self.directory.saved_steps()  # may be fewer than were taken, after a kill or on a full disk
        rest = self._restore_replaced_run() or f"; {self._resume_command} resumes"
        self._display.log(f"{how} at {steps:,} of {self.run.spec.total_steps:,} steps{rest}")
        return self._interrupts.exit_code

    def _restore_replaced_run(self) -> str:
        """Restore the run that --force set aside, if this one never trained. Return a message suffix, or ""."""
        if self.stored is not None and self.directory.has_replaced():
            self.stored.stop_mirroring()
        self._directory_released = self.directory.restore_replaced()
        return "; the previous run has been restored" if self._directory_released else ""

    def _finish(self) -> int:
        self._global_steps = max(self._global_steps, self._ends_at or self.run.spec.total_steps)
        self._note = "the learners have finished; averaging and evaluating the final model"
        self._display.log(self._note)
        trained_seconds = self._record.wall_seconds
        self.directory.discard_replaced()
        environment = {names.ENV_THREADS: str(self._cores), names.ENV_OUTPUT_DIR: str(self.directory.path)}
        completed = completion.finalize(
            self.directory,
            self.commands.finalize,
            {**self.environment, **environment},
            self._interrupts,
            on_progress=self._on_evaluation_progress,
            resume_command=self._resume_command,
        )
        if not completed:
            return self._report_stop()
        self._show_remarks(remarks.list_remarks(json_file(self.directory.card_file), self._notices))
        self._note = ""
        self._refresh_display(time.monotonic(), always=True)
        missed = summaries.check_min_return(self.directory, self.run.spec.evaluation.min_return, self._resume_command)
        self._write_record("failed" if missed else "finished")
        report = summaries.write_report(self.directory.path)
        if self.stored is not None and not self._store_results(self.stored):
            return self._interrupts.exit_code
        self._close_trackers(trackers.RESULT_SECONDS, lambda: bool(self._interrupts.received))
        self._display.close()
        for line in summaries.format_summary(
            self.directory, self.run, self.source, trained_seconds, report, next_steps=self.next_steps
        ):
            print_line(self.console, line)
        if missed:
            raise RunError(missed)
        return 0

    def _store_results(self, stored: StoredRun) -> bool:
        """Wait until the results are stored. Return False after a stop signal. Raises: RunError after the deadline."""

        def should_stop() -> bool:
            self._on_evaluation_progress("")
            return bool(self._interrupts.received)

        self._note = "storing the results"
        is_stored = False
        try:
            is_stored = stored.store_results(should_stop)
        finally:
            if not is_stored:
                self._write_record("stopped")  # a finished run could not be resumed
            if not (is_stored or stored.failure):
                self._display.log(
                    f"the results are in {summaries.format_path(self.directory.path)} but not yet in {stored.uri}; "
                    f"{self._resume_command} stores them"
                )
        self._note = ""
        self._refresh_display(time.monotonic(), always=True)
        return is_stored
