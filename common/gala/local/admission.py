"""Admission decides whether `gala run` starts a new run, resumes one, changes an active one, or is refused."""

from __future__ import annotations

import contextlib
import json
import shlex
import time
import uuid
from dataclasses import dataclass
from typing import Final

from gala import names
from gala.early_end import list_limits
from gala.errors import FinishedError, RunError, SpecError, UsageError
from gala.local.process import kill_orphans
from gala.placement import memory
from gala.run_folder.changes import (
    IMMUTABLE,
    Changes,
    changed_fields,
    describe_changes,
    is_within,
    non_live_changes,
    with_bundle_of,
)
from gala.run_folder.rundir import RunDirectory, RunRecord
from gala.spec import GalaRun, RunSpec, add_name_suffix
from gala.spec.checks.changes import suggest_pretrained
from gala.spec.checks.former_defaults import keep_former_defaults
from gala.storage.format.claims import DEPLOYMENT_FIELDS
from gala.support.arguments import Placeholder, is_python, spell_option, spell_override, spell_switch
from gala.support.cgroups import find_memory_limit

TOTAL_STEPS: Final = "spec.totalSteps"
LEARNERS: Final = "spec.learners"


@dataclass(frozen=True, kw_only=True, slots=True)
class Admission:
    """Permission to run in a directory whose lock is held."""

    record: RunRecord
    epoch: int
    """The epoch of the first plan to write, higher than any written here before."""
    resumed: bool
    changes: Changes
    """Fields that differ from the interrupted run's, path -> (old, new)."""


def admit(
    directory: RunDirectory,
    run: GalaRun,
    *,
    force: bool,
    grace_seconds: float,
    asked: tuple[str, ...] = (),
    uid: str = "",
    own_learners: int = names.MAX_LEARNERS,
) -> Admission:
    """Decide whether to start or resume a run in a directory whose lock the caller holds.

    Args:
        asked: see `amend`.
        grace_seconds: how long the orphaned workers of a killed launcher may take to exit before they are killed.
        uid: the uid of a new run. Default: a random one.
        own_learners: the most learners that this machine runs.

    Raises: UsageError if the name is taken by a finished run, a different run or a folder that is not a run, if the
        document lowers the total steps, or if its learners cannot fit into the memory.
    """
    name = run.metadata.name
    _check_processes_fit(run.spec.model_copy(update={"learners": min(run.spec.learners, own_learners)}))
    directory.recover_interrupted_move()
    if force and not directory.is_empty():
        if not (directory.path / names.RUN_FILE).exists():
            raise UsageError(
                f"{directory.path} is not a run directory, {spell_switch('force')} does not remove it; use another "
                f"{spell_option('name')}"
            )
        with contextlib.suppress(RunError):  # an unreadable record lists no workers
            _kill_orphans(directory, directory.read_record(), grace_seconds)
        directory.set_aside()
        return _admit_new_run(uid)
    record = directory.read_record()
    if record is None:
        if not directory.is_empty():
            raise foreign_directory_error(directory)
        return _admit_new_run(uid)
    if record.state == "finished" and directory.has_results() and directory.read_plan() is not None:
        _refuse_immutable_changes(directory, run)  # first, since more steps would not help
    if record.state == "finished" and directory.early_end(run.spec) is not None:
        limits = list_limits(directory.read_planned_spec().model_dump(mode="json", by_alias=True))
        lifted = ", ".join(spell_override(path, None) for path in limits)
        raise FinishedError(
            f"run {name} is finished, since {' or '.join(limits)} has ended it early; its results are in "
            f"{directory.path}; continue training with {lifted} or a higher value, start over with "
            f"{spell_switch('force')} (deletes them) or keep both with {_spell_other_name(name)}"
            f"{_suggest_evaluation(directory, run)}"
        )
    if record.state == "finished" and run.spec.total_steps <= (steps := _planned_steps(directory)):
        raise FinishedError(
            f"run {name} is finished, its results are in {directory.path}; "
            f"continue training with {spell_override(TOTAL_STEPS, Placeholder('N'))}, N above {steps}, start over with "
            f"{spell_switch('force')} (deletes them) or keep both with {_spell_other_name(name)}"
            f"{_suggest_evaluation(directory, run)}"
        )
    _kill_orphans(directory, record, grace_seconds)
    if not (directory.spec_file.exists() or directory.plan_file.exists()):
        if directory.has_results():
            raise UsageError(
                f"{directory.spec_file} is missing, so the spec of the run's checkpoints is unknown; restore it, "
                f"use {_spell_other_name(name)} for a separate run, or {spell_switch('force')} to start over"
            )
        directory.clear()  # the previous launcher was killed during startup
        return _admit_new_run(uid)
    deadline = run.spec.run_policy.active_deadline_seconds
    if deadline is not None and record.wall_seconds >= deadline:
        raise UsageError(
            f"run {name} has used up its spec.runPolicy.activeDeadlineSeconds: {deadline}; raise it to resume the run"
        )
    changes = changed_fields(_with_spec(run, directory.read_planned_spec()), run)
    if directory.has_results():
        _refuse_immutable_changes(directory, run)
    elif _find_immutable_changes(directory, run):
        # The run never saved anything, probably because of the field being corrected, such as an environment id.
        directory.clear()
        return _admit_new_run(uid)
    if directory.has_results():
        steps = directory.saved_steps()
        if directory.has_models() and not steps:
            raise UsageError(
                f"run {name} has final models but no checkpoint to resume from; restore one, use "
                f"{_spell_other_name(name)} for a separate run, or {spell_switch('force')} to start over"
            )
        _refuse_fewer_steps(name, changes, asked)
        ends_at = directory.early_end(run.spec) or run.spec.total_steps
        if steps >= ends_at and LEARNERS in changes and run.spec.learners > directory.read_planned_spec().learners:
            raise UsageError(
                f"run {name} has already taken its {steps:,} steps: new learners would have nothing left to learn; "
                f"raise {TOTAL_STEPS}, or leave {LEARNERS} as it was"
            )
    return Admission(record=record, epoch=directory.read_plan_epoch() + 1, resumed=True, changes=changes)


def amend(directory: RunDirectory, run: GalaRun, *, force: bool, asked: tuple[str, ...]) -> str:
    """Pass a changed document to the directory's active launcher, and return a message for the user.

    Args:
        asked: the fields that were set on the command line. Only these may lower the total steps, because that can end
            the run irreversibly.

    Raises: UsageError if nothing has changed, or if a changed field cannot change while workers run.
    """
    name = run.metadata.name
    if force:
        place = directory.locate_launcher()
        how = f" {place}; stop it" if place else "; stop it with Ctrl-C in its terminal"
        raise UsageError(f"run {name} is running{how} before starting over with {spell_switch('force')}")
    record = directory.read_record()
    if record is None and not directory.is_empty():  # an experiment's launcher has the same lock
        raise foreign_directory_error(directory)
    if not (directory.spec_file.exists() or directory.plan_file.exists()):
        raise UsageError(f"run {name} is starting; try again in a moment")
    _check_accepts_changes(name, record)
    written = _read_document(directory)
    effective = _effective_run(directory, written, run)
    run = with_bundle_of(effective, run)
    changes = changed_fields(effective, run)
    if effective is written and not changes:
        raise UsageError(
            f"run {name} is already running in {directory.path}; change it with --learners N, "
            f"or start a separate run with {_spell_other_name(name)}"
        )
    if non_live := non_live_changes(changes):
        is_immutable = any(is_within(path, IMMUTABLE) for path in non_live)
        resume = "" if is_immutable else "or stop it with Ctrl-C and resume it with the change, "
        raise UsageError(
            f"run {name} is running and cannot change this on the fly: {describe_changes(non_live)}; repeat the "
            f"original options, {resume}or use {_spell_other_name(name)}"
            + (f"; {suggest_pretrained()}" if is_immutable else "")
        )
    _refuse_fewer_steps(name, changes, asked)
    if not directory.read_leader():  # else further learners go to other hosts
        _check_processes_fit(run.spec)
    _check_accepts_changes(name, directory.read_record())  # again, since the run may have begun to end meanwhile
    try:
        directory.write_run(run)
    except OSError as error:
        raise RunError(
            f"{directory.spec_file} cannot be written: {error.strerror}; the run continues unchanged"
        ) from error
    if not changes:
        return f"run {name} is running; its {names.SPEC_FILE} has been restored"
    return f"run {name} is running; sent to its launcher: {describe_changes(changes)}"


def with_defaults_of_plan(directory: RunDirectory, run: GalaRun) -> GalaRun:
    """Return `run` with the former defaults that the directory's last plan has, if any."""
    last = directory.read_plan()
    return run if last is None else keep_former_defaults(run, last.spec)


def read_present_run(directory: RunDirectory) -> GalaRun | None:
    """Return a stored run, with the changes that its launcher has accepted or would; None without a valid document."""
    written = _read_document(directory)
    return written and _effective_run(directory, written, written)


def foreign_directory_error(directory: RunDirectory) -> UsageError:
    """Return the error for a folder that exists but is not a run directory."""
    return UsageError(
        f"{directory.path} exists and is not a run directory; use another {spell_option('name')} or "
        f"{spell_option('output')}"
    )


def _spell_other_name(name: str) -> str:
    return spell_option("name", add_name_suffix(name, "2"))


def _check_processes_fit(spec: RunSpec) -> None:
    """Raise UsageError for more learners than this machine can start. They check their tensors themselves."""
    memory.check_fit(memory.estimate_machine(spec), find_memory_limit(), "this machine")


def _check_accepts_changes(name: str, record: RunRecord | None) -> None:
    """Raise UsageError if the launcher is starting or ending and so would not apply a change."""
    if record is None:
        return
    if record.is_ending:
        raise UsageError(
            f"run {name} has finished training and is being evaluated; wait for it, or start a separate run with "
            f"{_spell_other_name(name)}"
        )
    if record.is_stopping:
        raise UsageError(f"run {name} is being stopped; the same command resumes it in a moment")
    if record.state not in ("running", "suspended"):
        raise UsageError(f"run {name} is starting or ending; try again in a moment")


def _planned_steps(directory: RunDirectory) -> int:
    """Return the total steps of the last plan, or of the stored document if there is no plan."""
    last = directory.read_plan()
    return directory.read_planned_spec().total_steps if last is None else last.total_steps


def _find_immutable_changes(directory: RunDirectory, run: GalaRun) -> Changes:
    changes = changed_fields(_with_spec(run, directory.read_planned_spec()), run)
    movable = DEPLOYMENT_FIELDS if run.spec.storage else ()
    return {
        path: change for path, change in changes.items() if is_within(path, IMMUTABLE) and not is_within(path, movable)
    }


def _refuse_immutable_changes(directory: RunDirectory, run: GalaRun) -> None:
    if frozen := _find_immutable_changes(directory, run):
        name, model = run.metadata.name, directory.card_file.with_name(names.MODEL_FILE)
        raise UsageError(
            f"run {name} cannot be resumed with changed immutable fields: {describe_changes(frozen)}; "
            f"undo that, use {_spell_other_name(name)} for a separate run, or {spell_switch('force')} to start over; "
            f"{suggest_pretrained(model if model.exists() else '')}"
            f"{_suggest_evaluation(directory, run) if model.exists() else ''}"
        )


def _suggest_evaluation(directory: RunDirectory, run: GalaRun) -> str:
    """Return the way to score the trained model, if the evaluation's settings or kwargs have changed; else ""."""
    before, new = (_read_document(directory) or run).spec, run.spec
    old = before.evaluation_environment.kwargs
    kwargs = {key: value for key, value in new.evaluation_environment.kwargs.items() if old.get(key) != value}
    if not kwargs and before.evaluation == new.evaluation:
        return ""
    if is_python():
        command = f"gala.evaluate({str(directory.path)!r}, {f'kwargs={kwargs!r}' if kwargs else 'overrides=[...]'})"
    else:
        values = [f"spec.evaluation.kwargs.{key}={json.dumps(value)}" for key, value in kwargs.items()]
        options = (word for value in values or ["PATH=VALUE"] for word in ("--set", value))
        command = shlex.join(["gala", "evaluate", str(directory.path), *options])
    return f"; to evaluate its model with other settings, use {command}"


def _refuse_fewer_steps(name: str, changes: Changes, asked: tuple[str, ...]) -> None:
    before, after = changes.get(TOTAL_STEPS, (0, 0))
    if after < before and not is_within(TOTAL_STEPS, asked):
        raise UsageError(
            f"run {name} is set to {before:,} steps and the document asks for fewer, which may end it irreversibly: "
            f"{TOTAL_STEPS} {before} -> {after}; give {spell_override(TOTAL_STEPS, before)} again, or "
            f"{spell_override(TOTAL_STEPS, after)} if that is what you want"
        )


def _read_document(directory: RunDirectory) -> GalaRun | None:
    """Return the stored galarun.yaml, or None if it is missing or invalid."""
    with contextlib.suppress(SpecError):
        return directory.read_run()
    return None


def _effective_run(directory: RunDirectory, written: GalaRun | None, run: GalaRun) -> GalaRun:
    """Return the run that the active launcher uses: the stored document if it could be applied, else the plan's spec.

    The plan alone is not enough, because a suspended run's plan is only rewritten when the run resumes.
    """
    planned = _with_spec(written or run, directory.read_planned_spec())
    return planned if written is None or non_live_changes(changed_fields(planned, written)) else written


def _with_spec(run: GalaRun, spec: RunSpec) -> GalaRun:
    """Return `run` with another spec. A plan has no metadata, so it must come from a document."""
    return run.model_copy(update={"spec": spec})


def _kill_orphans(directory: RunDirectory, record: RunRecord | None, grace_seconds: float) -> None:
    """Wait for or kill the workers of a killed launcher. Two processes of one rank must never write at once."""
    if record is not None:
        kill_orphans(record.worker_pids, {names.ENV_OUTPUT_DIR: str(directory.path)}, grace_seconds)


def _admit_new_run(uid: str) -> Admission:
    record = RunRecord(uid=uid or str(uuid.uuid4()), state="running", start_time=time.time())
    return Admission(record=record, epoch=0, resumed=False, changes={})
