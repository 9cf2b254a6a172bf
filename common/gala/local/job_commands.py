"""A requeued Slurm job repeats its commands. Each continues the run that it began, whatever its file says by then.

Every task records its commands in the job's folder (`gala.hosts.requeue`):

    .command-<hash of the arguments>-<task>-<number>-<restart>-<run>    YAML: `data`, `metadata`, `found`, `epoch`
    .used-<restart>-<task><that name>                                   the task has repeated it in that start

`data` is the document as read, and `metadata` has its generated name. `found` is the uid of the run that had that name,
and `epoch` that of its plan: while both are unchanged, the command has not begun.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from gala import spec
from gala.errors import GalaError, UsageError
from gala.hosts import requeue, slurm
from gala.local.admission import read_present_run
from gala.pickled import code_file
from gala.run_folder.rundir import RunDirectory, RunRecord
from gala.spec.parsing import loader
from gala.support import atomic
from gala.support.arguments import spell_switch


class Recalled(NamedTuple):
    """The meaning of a repeated command."""

    data: dict[str, Any]
    """The document as the command first read it."""
    run: spec.GalaRun
    """With the run's present spec, if the command has begun it."""
    has_begun: bool
    files: dict[str, bytes] | None
    """The run's pickled classes, if those of today's command may be for another document or an earlier stage."""


class JobCommand:
    """One call of `gala run` or `gala.train`. Outside Slurm it records and recalls nothing."""

    def __init__(self, arguments: object, output: Path) -> None:
        """Calls with equal `arguments` and `output` repeat each other, in their order."""
        if not requeue.find_job():
            return
        self._output, self._task = RunDirectory(output / "run").path.parent, slurm.find_task()[0]
        text = json.dumps([arguments, str(Path.cwd()), str(self._output)], default=_spell, skipkeys=True)
        self._prefix = f".command-{hashlib.sha256(text.encode()).hexdigest()[:16]}"

    def record(self, data: dict[str, Any], run: spec.GalaRun, *, force: bool = False) -> None:
        """Record the first meaning of the command: its document `data`, and the result of parsing that.

        Raises: UsageError if `force` would delete the next experiment, for which the job's program was edited.
        """
        if not requeue.find_job():
            return
        directory, number = RunDirectory(self._output / run.metadata.name), len(self._list(self._task))
        if force:
            self._protect(directory)
        name = f"{self._prefix}-{self._task}-{number:06d}-{requeue.count_restarts()}-{run.metadata.name}"
        with contextlib.suppress(OSError):  # the launcher reports such a folder
            if not directory.is_foreign():
                atomic.make_folder(folder := requeue.find_folder(directory.path))
                record = {"data": data, "metadata": run.document()["metadata"], "found": _read_record(directory).uid}
                record["epoch"] = directory.read_plan_epoch()
                atomic.replace(folder / name, loader.dump(record).encode(), private=True)

    def recall(self, read: Callable[[], dict[str, Any]], report: Callable[[str], None]) -> Recalled | None:
        """Return what the command meant before a requeue; None if it is new. `read` gives its document of today.

        Raises: UsageError if another run has taken the name.
        """
        if not requeue.count_restarts():
            return None
        today = None
        with contextlib.suppress(GalaError):
            today = read()
        if (found := self._repeat(today)) is None:
            return None
        data, run = found.data, found.run
        if spec.with_generated_name(data) is not data:
            with contextlib.suppress(OSError):
                slurm.take_name(self._output / run.metadata.name)
        if data != today:
            report(f"the job is requeued, so it continues {run.metadata.name}; its changed file is ignored")
        if not found.has_begun or (present := self._read_present(run.metadata.name, run)) is None:
            return found._replace(has_begun=False, files=None if data == today else self._read_files(run))
        if present.spec.run_policy.suspend:  # a launcher cannot start so, and the job would be lost
            report(f"the job is requeued, so {run.metadata.name} is no longer suspended")
            policy = present.spec.run_policy.model_copy(update={"suspend": False})
            present = present.model_copy(update={"spec": present.spec.model_copy(update={"run_policy": policy})})
        return found._replace(run=present, files=found.files if data == today else self._read_files(present))

    def _read_files(self, run: spec.GalaRun) -> dict[str, bytes] | None:
        with contextlib.suppress(GalaError):
            return code_file.read_beside(run.document(), RunDirectory(self._output / run.metadata.name).spec_file)
        return None

    def _protect(self, directory: RunDirectory) -> None:
        """Refuse to replace a newer run of another job: an unchanged program would first have resumed its own."""
        other, is_known = _read_record(directory), requeue.is_count_known()
        earlier = (self._list_earlier if is_known else self._list)(self._task, ".command-" + "?" * 16)
        for file in earlier if other.uid and not _has_job(other) else ():
            own = _read_record(RunDirectory(self._output / (name := _name_run(file))))
            is_waiting = own.state not in ("finished", "failed") and not self._mark(file).exists()
            may_repeat = not is_known and file.name.startswith(self._prefix) and not self._mark(file).exists()
            if may_repeat or (is_waiting and _has_job(own) and own.start_time < other.start_time):
                state = "is requeued" if is_known else "may be requeued (scontrol does not answer)"
                raise UsageError(
                    f"job {requeue.find_job()} {state}, but has not resumed its run {name}, so "
                    f"{spell_switch('force')} does not replace the other run {directory.path}; if the job's program "
                    f"or file was edited, resume with gala run {RunDirectory(self._output / name).spec_file}"
                )

    def _mark(self, file: Path) -> Path:
        return file.with_name(f".used-{requeue.count_restarts()}-{self._task}{file.name}")

    def _list(self, task: int | str, prefix: str = "") -> list[Path]:
        pattern = f"{prefix or self._prefix}-{task}-*"
        files = (file for folder in requeue.list_folders(self._output) for file in folder.glob(pattern))
        return sorted(files, key=lambda file: file.name)

    def _list_earlier(self, task: int | str, prefix: str = "") -> list[Path]:
        return [file for file in self._list(task, prefix) if file.name.split("-")[4] != str(requeue.count_restarts())]

    def _repeat(self, today: dict[str, Any] | None) -> Recalled | None:
        """Take the next record. A script may skip finished runs, so one with today's document comes first."""
        own = self._list_earlier(self._task)
        pending: list[tuple[Path, dict[str, Any]]] = []
        for file in own or self._list_earlier(0):
            used = self._mark(file)
            pending = [] if used.exists() else [*pending, (used, loader.read(file))]
        for used, record in sorted(pending, key=lambda each: each[1]["data"] != today):
            run = spec.parse(record["data"] | {"metadata": record["metadata"]})
            present = _read_record(directory := RunDirectory(self._output / run.metadata.name))
            if present.uid not in ("", record["found"]) and not _has_job(present):
                raise UsageError(
                    f"{self._output / run.metadata.name} holds another run than before job {requeue.find_job()} was "
                    "requeued, and is left alone; submit a new job"
                )
            if own or run.spec.learners > 1:  # a task that the job has gained shares a ring, but no single learner
                with contextlib.suppress(FileExistsError):  # a parallel step has taken it
                    used.touch(exist_ok=False)
                    has_begun = (present.uid, directory.read_plan_epoch()) != (record["found"], record.get("epoch"))
                    files = self._read_files(run) if self._has_later_stage(run, record, present.uid) else None
                    return Recalled(record["data"], run, has_begun, files)
        return None

    def _has_later_stage(self, run: spec.GalaRun, record: dict[str, Any], uid: str) -> bool:
        """Return whether a later command of the job has continued the run that the one of `record` trained."""
        files = (file for file in self._list_earlier("*", ".command-*") if _name_run(file) == run.metadata.name)
        epochs = [each.get("epoch") or 0 for each in map(loader.read, files) if each["found"] == uid]
        return max(epochs, default=-1) > ((record.get("epoch") or 0) if record["found"] == uid else -1)

    def _read_present(self, name: str, first: spec.GalaRun) -> spec.GalaRun | None:
        """Return a run with its present spec, if the job began it before this start, and began no other of its name."""
        directory = RunDirectory(self._output / name)
        starts = {f"{requeue.find_job()}.{each}" for each in range(requeue.count_restarts())}
        if starts.isdisjoint(_read_record(directory).jobs) or (run := read_present_run(directory)) is None:
            return None
        if run.spec.code is None or (first.spec.code and first.spec.code.bundle):
            return run
        code = run.spec.code.model_copy(update={"bundle": None})  # it trains in the user's folder, as before
        return run.model_copy(update={"spec": run.spec.model_copy(update={"code": code})})


def _read_record(directory: RunDirectory) -> RunRecord:
    """Return a run's record; one without a uid if there is none that can be read."""
    with contextlib.suppress(GalaError):
        if record := directory.read_record():
            return record
    return RunRecord(uid="", state="stopped", start_time=0.0)


def _has_job(record: RunRecord) -> bool:
    return any(each.partition(".")[0] == requeue.find_job() for each in record.jobs)


def _name_run(command_file: Path) -> str:
    return command_file.name.split("-", 5)[5]


def _spell(value: object) -> str:
    """Return a text for an argument that is not JSON. It has no address, which differs between processes."""
    return getattr(value, "__qualname__", None) or re.sub(" at 0x[0-9a-f]+", "", repr(value))
