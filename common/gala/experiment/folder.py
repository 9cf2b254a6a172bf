"""runs/<experiment>/: its files, its lock and each run's stored status. See `gala.formats.experiment_index`."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from gala import names
from gala.errors import GalaError, UsageError, summarise_error, translate_read_errors
from gala.experiment.backend import RunProgress
from gala.experiment.matrix import PlannedRun
from gala.formats.experiment_index import DEFINITION_FILE, INDEX_FILE, Index
from gala.run_folder.changes import changed_fields, describe_changes, with_bundle_of
from gala.run_folder.rundir import RunDirectory, read_last_train_record
from gala.spec import GalaRun, parse
from gala.spec.checks.former_defaults import keep_former_defaults
from gala.spec.credentials import may_hold_secrets
from gala.spec.parsing import loader
from gala.support import atomic
from gala.support.safe_json import count, items, json_file, text

DOCUMENTS: Final = "documents"
LOGS: Final = "logs"
MAX_CHANGES: Final = 3
"""The largest number of fields that a message about a changed run lists."""


class ExperimentFolder:
    """The files of one experiment."""

    def __init__(self, path: Path) -> None:
        self.path = path.absolute()
        self._lock = RunDirectory(path)
        """Used only for its lock, which works the same for an experiment's folder."""

    def acquire(self) -> None:
        """Take the lock, creating the folder if needed.

        Raises: UsageError if another `gala experiment` holds it, or the folder is a run, unreadable or unwritable.
        """
        with translate_read_errors(self.path):
            if (self.path / names.RUN_FILE).exists():
                raise UsageError(
                    f"{self.path} is the folder of a run; give the experiment another name, or use --output"
                )
        if not self._lock.acquire():
            raise UsageError(f"another gala experiment is running in {self.path}; stop it first, or wait for it")

    def release(self) -> None:
        self._lock.release()

    def run_directory(self, name: str) -> RunDirectory:
        return RunDirectory(self.path / name)

    def log_file(self, name: str) -> Path:
        """Return the path of the file that receives a run's `gala run` output."""
        return self.path / LOGS / f"{name}.txt"

    def write_definition(self, text: str) -> None:
        is_private = bool(text) and may_hold_secrets(loader.parse(text, DEFINITION_FILE))
        atomic.replace(self.path / DEFINITION_FILE, text.encode(), private=is_private)

    def write_index(self, index: Index) -> None:
        atomic.replace(self.path / INDEX_FILE, index.to_json().encode())

    def read_entries(self) -> dict[str, Mapping[str, Any]]:
        """Return the run entries of experiment.json by name; empty if it is missing or unreadable."""
        return {text(entry, "name"): entry for entry in items(json_file(self.path / INDEX_FILE), "runs")}

    def write_document(self, run: PlannedRun) -> Path:
        """Write the GalaRun document that is passed to `gala run`, and return its path."""
        path = self.path / DOCUMENTS / f"{run.name}.yaml"
        path.parent.mkdir(exist_ok=True)
        atomic.replace(path, loader.dump(dict(run.document)).encode(), private=may_hold_secrets(run.document))
        return path

    def read_status(self, run: PlannedRun) -> RunProgress:
        """Return a run's status on disk. An active run reads as interrupted, since its files look the same."""
        directory = self.run_directory(run.name)
        try:
            record = directory.read_record()
            if record is None or not directory.spec_file.exists():
                return RunProgress(state="waiting")
            # The document has every field of the GALA version that wrote it, which may differ from this one.
            existing = parse(loader.read(directory.spec_file), unknown="ignore")
        except GalaError as error:
            return RunProgress(state="failed", reason=summarise_error(error))
        return RunProgress(
            state=record.state if record.state in ("finished", "failed") else "interrupted",
            steps=read_steps(directory.path),
            wall_seconds=record.wall_seconds,
            changes=describe_result_changes(existing, run),
        )


def describe_result_changes(existing: GalaRun, planned: PlannedRun) -> str:
    """Describe the differences between the existing and the planned run that affect results; "" if there are none.

    runPolicy is ignored: suspending a run or extending its deadline does not change its results.
    """
    wanted = with_bundle_of(existing, keep_former_defaults(planned.run, existing.spec))
    changed = {
        path: change
        for path, change in changed_fields(existing, wanted).items()
        if path.startswith("spec.") and not path.startswith("spec.runPolicy.")
    }
    return describe_changes(changed, MAX_CHANGES)


def read_steps(directory: Path) -> int:
    """Return a run's global steps from its final card or its learners' metrics; 0 if unknown."""
    steps = count(json_file(directory / names.FINAL_DIRECTORY / names.CARD_FILE), "globalSteps")
    if steps is not None:
        return steps
    records = map(read_last_train_record, directory.glob(f"learner-*/{names.METRICS_FILE}"))
    return max((count(record, "globalSteps") or 0 for record in records), default=0)
