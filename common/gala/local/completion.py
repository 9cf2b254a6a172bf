"""The last phase of `gala run`: the final model, which a subprocess makes, and the summary or the error."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

from gala import names
from gala.display.console import print_line
from gala.errors import HostsLostError, RunError, UsageError
from gala.formats.simulator_restarts import ACTIONS_AT_FAULT
from gala.local.forks import ForkServer
from gala.local.process import WorkerProcess
from gala.local.session_state import LaunchSession
from gala.local.stored_run import StoredRun
from gala.local.supervisor import Outcome
from gala.processes import trackers
from gala.processes.guarded import describe_signal_exit
from gala.processes.signals import Interrupts
from gala.report.read import read_thinned_run
from gala.run_folder import summaries
from gala.run_folder.rundir import RunDirectory
from gala.run_folder.snapshot import read_snapshot
from gala.support.safe_json import json_file, json_object, text

FINALIZE_LOG = "finalize.log"
PROGRESS_PREFIX = '{"event": "playing"'
"""The prefix that tells the evaluation's progress lines from an environment's output."""


def conclude(session: LaunchSession, outcome: Outcome) -> int:
    """End a session whose workers have exited, and return the exit code. Raises: UsageError, RunError."""
    name = session.run.metadata.name
    if session.supervisor.usage_error is not None:
        session.write_record("failed")
        raise UsageError(session.supervisor.usage_error.removeprefix("error: ") + session.restore_replaced_run())
    if outcome == "finished":
        return _finish(session)
    if outcome == "stopped" and not session.failure:
        return _report_stop(session)
    session.write_record("stopped" if session.failure_type is HostsLostError else "failed")
    failure, rest = session.failure or session.supervisor.failure, session.restore_replaced_run()
    if not failure and not rest:
        log = summaries.format_path(session.directory.learner(0) / names.LOG_FILE)
        rest = f"; learner 0's log is {log}; {session.resume_command} resumes the run"
    raise session.failure_type((failure or f"no learner of {name} is left: {session.supervisor.last_failure}") + rest)


def _report_stop(session: LaunchSession) -> int:
    session.write_record("stopped")
    how = "killed" if session.interrupts.is_repeated else "stopped"
    steps = session.directory.saved_steps()  # may be fewer than were taken, after a kill or on a full disk
    rest = f"; {session.resume_command} resumes"
    if (lost := session.monitor.rollbacks.current) is not None:
        rest = f", but nothing is saved; {session.resume_command} starts over"
        if steps:
            rest = f", but only {steps:,} are saved; {session.resume_command} resumes from there"
        steps = lost.from_steps
    rest = session.restore_replaced_run() or rest
    session.display.log(f"{how} at {steps:,} of {session.run.spec.total_steps:,} steps{rest}")
    return session.interrupts.exit_code


def _finish(session: LaunchSession) -> int:
    session.monitor.global_steps = max(session.monitor.global_steps, session.ends_at or session.run.spec.total_steps)
    session.note = "the learners have finished; averaging and evaluating the final model"
    session.display.log(session.note)
    session.directory.discard_replaced()
    if session.final_server is not None:
        session.final_server.wait_until_ready(session.interrupts, session.options.timeouts.check)
    earlier = _find_card_time(session.directory)
    completed = finalize(
        session.directory,
        session.options.commands.finalize,
        session.build_final_environment(),
        session.interrupts,
        on_progress=partial(_on_evaluation_progress, session),
        resume_command=session.resume_command,
        server=session.final_server,
    )
    if not completed:
        if _find_card_time(session.directory) != earlier:
            session.display.log("the final evaluation is interrupted, and has left:")
            for line in summaries.format_models(session.directory):
                session.display.log(line)
        return _report_stop(session)
    session.monitor.show_remarks_of(json_file(session.directory.card_file))
    session.note = ""
    session.refresh_display(time.monotonic(), always=True)
    evaluation = session.run.spec.evaluation
    missed = summaries.check_min_return(session.directory, evaluation.min_return, session.resume_command)
    missed = missed or summaries.check_gates(session.directory, evaluation, session.resume_command)
    session.write_record("failed" if missed else "finished")
    with suppress(UsageError):  # the table that stays is made from the files, since the last poll may be outdated
        ended = read_snapshot(read_thinned_run(session.directory.path))
        session.display.show(replace(ended, note="", hint=ended.state.lower()), now=time.monotonic())
    shown, seconds = [], session.record.wall_seconds
    if session.stored is None and session.run.spec.tracking is None:  # nothing else will be said, or can still fail
        session.display.close()
        for line in (shown := summaries.format_outcome(session.directory, seconds)):
            print_line(session.options.console, line)
    report = summaries.write_report(session.directory.path)
    if session.stored is not None and not _store_results(session, session.stored):
        return session.interrupts.exit_code
    session.record.wall_seconds = seconds  # as in the report; the wait for the storage counted only for the deadline
    session.close_trackers(trackers.RESULT_SECONDS, lambda: bool(session.interrupts.received))
    session.display.close()
    for line in summaries.format_summary(
        session.directory,
        session.run,
        session.options.source,
        seconds,
        report,
        next_steps=session.options.next_steps,
    )[len(shown) :]:
        print_line(session.options.console, line)
    if missed:
        raise (UsageError if ACTIONS_AT_FAULT in missed else RunError)(missed)
    return 0


def _find_card_time(directory: RunDirectory) -> int | None:
    return directory.card_file.stat().st_mtime_ns if directory.card_file.exists() else None


def _store_results(session: LaunchSession, stored: StoredRun) -> bool:
    """Wait until the results are stored. Return False after a stop signal. Raises: RunError after the deadline."""

    def should_stop() -> bool:
        _on_evaluation_progress(session, "")
        return bool(session.interrupts.received)

    session.note = "storing the results"
    is_stored = False
    try:
        is_stored = stored.store_results(should_stop)
    finally:
        if not is_stored:
            session.write_record("stopped")  # a finished run could not be resumed
        if not (is_stored or stored.failure):
            session.display.log(
                f"the results are in {summaries.format_path(session.directory.path)} but not yet in {stored.uri}; "
                f"{session.resume_command} stores them"
            )
    session.note = ""
    session.refresh_display(time.monotonic(), always=True)
    return is_stored


def _on_evaluation_progress(session: LaunchSession, progress: str) -> None:
    now = time.monotonic()
    session.check_directory()
    session.count_wall_clock(now)
    session.check_deadline(now)
    if session.failure:
        raise RunError(session.failure)
    session.refresh_display(now, evaluation=progress)


def shut_down(session: LaunchSession) -> None:
    """Stop all workers after an error, giving each time to write a checkpoint. None may outlive the launcher."""
    try:
        until = time.monotonic() + session.options.timeouts.stop
        session.supervisor.stop(time.monotonic())
        while session.supervisor.has_processes and time.monotonic() < until and not session.interrupts.is_repeated:
            session.interrupts.wait(session.options.intervals.tick)
            session.supervisor.poll(time.monotonic())
    finally:
        session.supervisor.kill()
        session.write_record(session.record.state if session.record.state in ("stopped", "finished") else "failed")


def finalize(
    directory: RunDirectory,
    command: Sequence[str],
    environment: Mapping[str, str],
    interrupts: Interrupts,
    on_progress: Callable[[str], None],
    resume_command: str,
    server: ForkServer | None = None,
) -> bool:
    """Average and evaluate the final model in a subprocess. Return False if the user interrupted it.

    It is a new interpreter, as a user's program will be, or the only fork of one, `server`. A fork of the learners'
    server would share their hash seed, and so give a good score to a model that works only with their order of sets.

    `on_progress` is called several times a second with the latest progress text, which is empty at first. An exception
    from it ends the evaluation. `resume_command` is quoted in the error message.

    Raises: RunError if the evaluation fails.
    """
    log, card = directory.path / FINALIZE_LOG, directory.card_file
    earlier = _find_card_time(directory)
    process = WorkerProcess([*command, str(directory.path)], environment, log, fork_server=server)
    progress = ""

    def has_model() -> bool:
        return _find_card_time(directory) not in (None, earlier)

    try:
        if server is not None:
            summaries.import_report()  # meanwhile, on another core
        while (code := process.exit_code()) is None:
            progress = text(json_object(process.last_line(PROGRESS_PREFIX)), "words") or progress
            on_progress(progress)
            interrupts.wait(0.1)
            if interrupts.received:  # the signal may have arrived before this function was called
                return False
    finally:
        process.kill()
        process.wait()
        if server is not None:
            server.close()
    # A simulator's library may call exit(0).
    if code != 0 or not has_model():
        last_line = process.last_line() if code > 0 else ""  # otherwise it is only a progress line
        why = last_line or (f"it {describe_signal_exit(code)}" if code < 0 else f"exit code {code}")
        saved = f"the model is in {summaries.format_path(card.with_name(names.MODEL_FILE))}; " if has_model() else ""
        raise RunError(
            f"training has ended, but the evaluation of the final model has failed: {why}; "
            f"see {summaries.format_path(log)}; {saved}{resume_command} tries again"
        )
    return True
