"""The first phase of `gala run`: everything before the workers start. If it fails, it is undone."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from gala import names
from gala.algorithms import TOO_FEW_STEPS
from gala.errors import RunError, SimulatorError, UsageError, describe_io_error
from gala.formats import conventions
from gala.local.check import check_environment
from gala.local.forks import start_fork_server
from gala.local.process import choose_directory
from gala.local.session_state import Commands, LaunchSession
from gala.run_folder import summaries
from gala.run_folder.changes import describe_changes
from gala.spec.checks.advice import prefers_sac
from gala.support import atomic
from gala.support.plural import format_plural

SHORT_RUN_STEPS: Final = 250_000
"""A longer run hardly notices the seconds that the final evaluation's imports take, and keeps their memory free."""


def prepare(session: LaunchSession) -> list[str] | None:
    """Mark a new run, write `files` and check the environment. Return its warnings, or None after a stop signal.

    Unless it returns warnings, the output folder is left as this command found it. The check follows admission
    because the environment may allow only one instance, which an active run or an orphaned worker would hold.
    """
    previous: dict[Path, bytes | None] = {}
    try:
        if not session.options.admission.resumed:
            session.write_record("running")  # first, so that the folder is recognised as a run after a kill
            conventions.mark_new_run(session.directory.path)
        elif session.record.state in ("running", "suspended"):
            session.write_record("stopped")  # its launcher was killed; `amend` must not pass changes to this one yet
        for name, content in session.options.files.items():
            path = session.directory.path / name
            previous[path] = path.read_bytes() if path.exists() else None
            atomic.make_folder(path.parent)
            atomic.replace(path, content, private=True)
        # The fork server imports torch while the environment is checked.
        if session.options.commands.worker == Commands().worker and not session.options.debug:
            environment = session.build_environment(0)
            del environment[names.ENV_RANK], environment[names.ENV_INCARNATION]  # /proc would show them for all forks
            session.fork_server = start_fork_server(environment, choose_directory(environment, session.directory.path))
        warnings = _check_environment(session)
        if not session.interrupts.received:
            session.invite_hosts()
            _start_final_server(session)
    except (SimulatorError, UsageError) as error:
        raise type(error)(f"{error}{_undo_preparation(session, previous)}") from error
    except OSError as error:
        raise RunError(describe_io_error("the launcher", error) + _undo_preparation(session, previous)) from error
    if session.interrupts.received:
        session.display.log(f"stopped before training began{_undo_preparation(session, previous)}")
        return None
    return warnings


def _start_final_server(session: LaunchSession) -> None:
    """Let a second core import the final evaluation's libraries. No code of the user's runs before training ends."""
    finalize, is_short = session.options.commands.finalize, session.run.spec.total_steps <= SHORT_RUN_STEPS
    gains = is_short and session.cores > 1 and session.leader is None  # a leader may wait long for its hosts
    if gains and session.fork_server is not None and finalize == Commands().finalize:
        environment = session.build_final_environment()
        directory = choose_directory(environment, session.directory.path)
        session.final_server = start_fork_server(environment, directory, module=finalize[-1])


def _check_environment(session: LaunchSession) -> list[str]:
    run, options = session.run, session.options
    is_open = not options.admission.resumed and "algorithm" not in run.spec.model_fields_set and prefers_sac(run)
    if run.spec.trainer is not None or (options.debug and not is_open) or not options.commands.check:
        return []
    arguments = "--conventions", str(conventions.read(session.directory.path)), *["--prefers-sac"] * is_open
    try:
        return check_environment(
            run.spec,
            [*options.commands.check, *arguments],
            {**options.environment, names.ENV_OUTPUT_DIR: str(session.directory.path), "PYTHONBREAKPOINT": "0"},
            session.interrupts,
            timeout_seconds=options.timeouts.check,
            report=session.display.log,
        )
    except SimulatorError as error:
        if options.debug and TOO_FEW_STEPS not in str(error):  # the debugger is to meet it
            return []
        raise


def _undo_preparation(session: LaunchSession, previous: Mapping[Path, bytes | None]) -> str:
    """Restore the files of a resumed or replaced run, or remove a new one. Return a message suffix, or ""."""
    if session.directory.is_lock_lost():
        return ""
    if session.options.admission.resumed:
        for path, content in previous.items():
            if content is None:
                path.unlink(missing_ok=True)
            else:
                atomic.replace(path, content, private=True)
        return ""
    restored = session.restore_replaced_run()
    if not restored:
        session.directory.remove()
    return restored


def announce_start(session: LaunchSession) -> None:
    """Show what is about to train, and what has changed since the last session."""
    spec = session.run.spec
    verb = "resumes" if session.options.admission.resumed else "starts"
    size = format_plural(spec.learners, "learner")
    if spec.trainer is None:
        size += f" x {format_plural(spec.environment.simulators, 'simulator')}"
    cores = format_plural(session.cores, "core")
    place = cores if session.leader is None else f"several hosts, with {cores} here"
    session.display.log(
        f"{session.run.metadata.name} {verb}: {spec.algorithm} on {spec.environment.id}, {size} on "
        f"{place}, {spec.total_steps:,} steps in total; "
        f"output goes to {summaries.format_path(session.directory.path)}"
        + ("" if session.stored is None else f" and {session.stored.uri}")
    )
    if session.options.admission.changes:
        session.display.log("changed: " + describe_changes(session.options.admission.changes))
    if session.leader is not None:
        session.leader.announce(spec)
