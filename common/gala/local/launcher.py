"""`gala run`: runs a plan as subprocesses of this machine and watches them until the run ends.

`start` takes the run directory's lock, or passes a changed document to the launcher that holds it. `Launcher` then goes
through three phases: `preparation`, `watch` and `completion`. All but the /status requests runs on the calling thread.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from rich.console import Console

from gala import names
from gala.algorithms import REASONS_FOR_SAC, SECOND_CHOICE
from gala.code import activation
from gala.display import remarks
from gala.display.console import Display, create_console, print_line
from gala.display.table import RunSnapshot
from gala.errors import (
    FinishedError,
    GalaError,
    HostsLostError,
    RunError,
    UsageError,
    describe_io_error,
    require_training,
    translate_read_errors,
)
from gala.formats.notices import MAX_MESSAGE_LENGTH
from gala.hosts import protocol, requeue
from gala.local import completion, preparation
from gala.local.admission import admit, amend, foreign_directory_error, with_defaults_of_plan
from gala.local.debug import shrink
from gala.local.hosts.listener import Listen, ListeningSocket
from gala.local.session_state import CallbackError, Commands, LauncherIntervals, LaunchOptions, LaunchSession
from gala.local.stored_run import StoredRun
from gala.local.watch import WatchLoop
from gala.processes import trackers
from gala.processes.supervisor import SupervisorTimeouts
from gala.run_folder.changes import Changes, changed_fields, describe_changes, non_live_changes, with_bundle_of
from gala.run_folder.rundir import RunDirectory
from gala.spec import GalaRun
from gala.spec.checks.advice import list_training_advice
from gala.spec.checks.former_defaults import with_algorithm
from gala.support.arguments import spell_option, spell_override, spell_switch

MAX_JOBS: Final = 100
"""The length of `RunRecord.jobs`."""


def start(run: GalaRun, **options: Any) -> int:
    """Call `launch`. A run that names no algorithm starts over with GALA-SAC for one of `REASONS_FOR_SAC`."""
    try:
        return launch(run, **options)
    except GalaError as error:
        reasons = [reason for refusal, reason in REASONS_FOR_SAC.items() if refusal in str(error)]
        if not reasons or "algorithm" in run.spec.model_fields_set:
            raise
    print_line(
        options.get("console") or create_console(),
        f"{reasons[0]}, so the run gets {SECOND_CHOICE}; spec.algorithm overrides that",
    )
    return launch(with_algorithm(run, SECOND_CHOICE), **options)


def launch(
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
    debug: bool = False,
    listen: Listen | None = None,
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
        debug: train with one learner in this process; see `gala.local.debug`.
        listen: lead other hosts, which run all but the first learners; see `gala.local.hosts`.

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
    report = partial(print_line, console)
    if not directory.acquire(report):
        if debug:
            raise UsageError(
                f"{spell_switch('debug')}: run {run.metadata.name} is running; stop it, or use another "
                f"{spell_option('name')}"
            )
        print_line(console, amend(directory, with_defaults_of_plan(directory, run), force=force, asked=asked))
        return 0
    stored, advice, is_ring = None, list_training_advice(run.spec), run.spec.learners > 1
    listener, own_learners = None, names.MAX_LEARNERS
    recording, is_force_used_up = contextlib.ExitStack(), False
    try:
        with _remove_if_unused(directory):
            is_shared = listen is not None and listen.group is not None
            attempt = recording.enter_context(requeue.record_attempt(directory, report, is_shared=is_shared))
            jobs, is_force_used_up = _record_command(directory, run, force=force)
            if is_force_used_up:
                job = requeue.find_job()
                report(f"Slurm has requeued job {job}, so it resumes its run despite {spell_switch('force')}")
                force = False
            if run.spec.run_policy.suspend:
                raise UsageError(
                    "spec.runPolicy.suspend: is true, so there is nothing to start; "
                    f"add {spell_override('spec.runPolicy.suspend', False)}"
                )
            packed = activation.prepare_local(run, relative_to, files=files, echo=report)
            run = packed.run
            if run.spec.storage is not None:
                stored = StoredRun(directory, run, force=force, report=Display(console, live=False).log)
            if not force and directory.has_results():
                run = with_defaults_of_plan(directory, run)
            run = shrink(run) if debug else run
            environment = _merge_environments(packed.environment, environment or {})
            if listen is not None:
                listener = ListeningSocket(listen, directory, run.spec, relative_to)
                own_learners = len(listener.blocks.first)
                environment |= protocol.build_environment(directory.path, run.spec, list(listener.blocks.first))
        uid = "" if stored is None else stored.uid
        with _remove_if_unused(directory):  # a run that has just been restored from its storage stays
            admission = admit(
                directory,
                run,
                force=force,
                grace_seconds=timeouts.leave,
                asked=asked,
                uid=uid,
                own_learners=own_learners,
            )
        admission.record.jobs = jobs
        launcher = Launcher(
            run=run,
            directory=directory,
            admission=admission,
            console=console,
            source=source,
            commands=commands or Commands(),
            timeouts=timeouts,
            intervals=intervals or LauncherIntervals(),
            force=force,
            generated_name=generated_name,
            environment=environment,
            listener=listener,
            on_progress=on_progress,
            next_steps=next_steps,
            files={**(files or {}), **packed.files},
            stored=stored,
            debug=debug,
            debugs_ring=debug and is_ring,
            advice=[] if admission.resumed else advice,
        )
        return attempt.note_exit(launcher.run_to_end())
    except FinishedError as error:
        if not is_force_used_up:
            raise
        if others := non_live_changes(_list_changes(directory, run)):  # under Slurm, a FinishedError counts as success
            raise UsageError(
                f"this job has finished a run {run.metadata.name} with other settings ({describe_changes(others, 3)}), "
                f"and {spell_switch('force')} does not apply after a requeue; restore them, or submit a new job"
            ) from error
        if record := directory.read_record():
            directory.write_record(replace(record, jobs=jobs))
        report(f"run {run.metadata.name} is finished, its results are in {directory.path}")
        return 0  # the requeued program goes on with what follows its training
    except HostsLostError:
        attempt.state = "stopped"
        raise
    except CallbackError as error:
        cause: OSError = error.args[0]
    except OSError as error:
        raise RunError(describe_io_error("the launcher", error)) from error
    finally:
        if listener is not None:
            listener.socket.close()
        if stored is not None:
            stored.close()
        recording.close()
        directory.release()
    raise cause  # outside the handler, so that its traceback shows no wrapper


def _record_command(directory: RunDirectory, run: GalaRun, *, force: bool) -> tuple[list[str], bool]:
    """Return `RunRecord.jobs` with this command, and whether it repeats one from before its job was requeued.

    A job that forces one name several times, as a sweep may, has left only its last run, which may be another.
    """
    record = None
    with contextlib.suppress(RunError):
        record = directory.read_record()
    jobs = {each.partition(".")[0]: each for each in (record.jobs if record else ()) if each}
    job, restarts = requeue.find_job(), requeue.count_restarts()
    is_known = requeue.is_count_known()  # if not, every later command counts as one after a requeue
    start, last = f"{job}.{restarts if is_known else 0}", jobs.get(job, "")
    is_same_start = is_known and last.removesuffix("+") == start
    if job and (force or not last):
        jobs[job] = start + "+" * is_same_start
    is_repeated = bool(force and restarts and last and not is_same_start)
    return [*jobs.values()][-MAX_JOBS:], is_repeated and not (last.endswith("+") and _list_changes(directory, run))


def _list_changes(directory: RunDirectory, run: GalaRun) -> Changes:
    stored = directory.read_run()
    return changed_fields(stored, with_bundle_of(stored, with_defaults_of_plan(directory, run)))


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


class Launcher(LaunchOptions):
    """A session's options and the order of its phases."""

    def run_to_end(self) -> int:
        """Start the workers, wait until they have exited and return the exit code. Call it once; raises as `start`."""
        with contextlib.closing(LaunchSession(self)) as session, session.interrupts, session.display:
            session.take_snapshot(time.monotonic())
            warnings = preparation.prepare(session)
            if warnings is None:
                return session.interrupts.exit_code
            try:
                preparation.announce_start(session)
                session.notices = [" ".join(each.split())[:MAX_MESSAGE_LENGTH] for each in (*self.advice, *warnings)]
                session.monitor.show_remarks(map(remarks.format_notice, session.notices))
                return completion.conclude(session, WatchLoop(session).run())
            except OSError as error:
                completion.shut_down(session)
                raise RunError(describe_io_error("the launcher", error) + session.restore_replaced_run()) from error
            except BaseException as error:
                if isinstance(error, GalaError):
                    session.record_failure(error)
                elif isinstance(error, SystemExit) and session.record.state == "running" and not self.debug:
                    session.write_record("stopped")  # by the program's own signal handler, or its callback
                completion.shut_down(session)
                raise
            finally:
                session.close_trackers(trackers.STOP_SECONDS, lambda: session.interrupts.is_repeated)
                if self.stored is not None:
                    self.stored.store_rest(lambda: session.interrupts.is_repeated)
