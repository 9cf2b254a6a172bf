"""`gala run` with `spec.storage`: takes the lease, restores the run folder, and mirrors it while the run trains."""

from __future__ import annotations

import contextlib
import hashlib
import socket
import time
import uuid
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Final

from humanize import naturalsize

from gala import names, storage
from gala.errors import SpecError, SupersededError, UsageError
from gala.formats import conventions
from gala.local.admission import foreign_directory_error
from gala.run_folder.rundir import RunDirectory, RunRecord
from gala.run_folder.summaries import format_path
from gala.spec import GalaRun, RunSpec
from gala.spec.checks.former_defaults import keep_former_defaults
from gala.spec.credentials import find_credentials
from gala.storage.format import layout
from gala.storage.format.claims import suggest_other_name
from gala.storage.writer.restoring import refuse_separate_history

STOP_SECONDS: Final = 30.0
"""The time that a stopped or failed run waits for its last uploads. The next session makes up for the rest."""


class StoredRun:
    """The storage's side of one session of the launcher, which must hold the folder's lock. Main thread only."""

    def __init__(self, directory: RunDirectory, run: GalaRun, *, force: bool, report: Callable[[str], None]) -> None:
        """Take the lease, and bring the folder up to date if the storage holds this run.

        Raises:
            UsageError: the storage refuses the credentials or this run.
            StorageError: it is unreachable.
            OSError: the folder cannot be written.
        """
        assert run.spec.storage is not None
        name = run.metadata.name
        store = storage.open_store(storage.run_uri(run.spec.storage.uri, name))
        _refuse_overlap(store, directory)
        self.uri = store.uri
        self._directory, self._report = directory, report
        self._is_healthy = True
        self._is_mirroring = False
        record = None if force else directory.read_record()
        if not (directory.is_empty() or (directory.path / names.RUN_FILE).exists()):
            raise foreign_directory_error(directory)
        claim = storage.read_claim(store)
        files = storage.RunFiles(store)
        stored = claim if layout.has_results(files.files) else None
        is_unrelated = stored is not None and record is not None and record.uid not in stored.uids
        if stored is not None and force:
            raise UsageError(f"{self.uri} holds a run, which --force never replaces; {suggest_other_name(name)}")
        if is_unrelated and directory.has_results():
            raise UsageError(
                f"{self.uri} and {format_path(directory.path)} hold different runs of the same name; give the local "
                "one another spec.storage.uri, or resume the stored one with another --output"
            )
        if stored is None and (force or not directory.has_results()) and (found := find_credentials(run.document())):
            raise SpecError(found)
        if stored is not None and not is_unrelated:  # before the lease, so that a refused folder takes nothing over
            refuse_separate_history(files, stored, directory.path)
        run = run if stored is None else keep_former_defaults(run, stored.spec)
        self.uid = stored.uids[-1] if stored else record.uid if record else str(uuid.uuid4())
        """The uid for the run, if it is new to the folder."""
        has_trained = record is not None and directory.has_results()
        self._lease = storage.acquire(
            store,
            name=name,
            spec=run.spec.with_conventions(conventions.read(directory.path)) if has_trained else run.spec,
            uid=self.uid,
            writer=_identify_folder(directory),
            member="launcher",
            report=report,
        )
        self._warnings: deque[str] = deque()
        """From the mirror's thread."""
        self._mirror = self._make_mirror(run.spec)
        self._is_restored = stored is not None
        try:
            if stored is None and len(self._lease.uids) > 1:
                raise UsageError(f"another writer has just stored a run at {self.uri}; {suggest_other_name(name)}")
            if stored is not None:
                if is_unrelated:
                    directory.clear()
                self._restore(run)
        except BaseException:
            self.close()
            raise

    def _make_mirror(self, spec: RunSpec) -> storage.Mirror:
        keep, steps = spec.checkpoint.keep, spec.hyperparameters.buffer_capacity
        folder, report = self._directory.path, self._warnings.append
        return storage.Mirror(self._lease, folder, keep=keep, buffer_steps=steps, report=report)

    def _restore(self, run: GalaRun) -> None:
        directory = self._directory
        if restored := storage.restore(self._lease, directory.path, report=self._report):
            directory.protect_secrets()
            self._report(f"restored {len(restored):,} files from {self.uri}, at {directory.saved_steps():,} steps")
        # In a cluster, learners may have stored checkpoints although rank 0, which stores these files, never started.
        if conventions.read(directory.path) != self._lease.claim.conventions:
            conventions.write(directory.path, self._lease.claim.conventions)
        if not (directory.spec_file.exists() or directory.plan_file.exists()):
            directory.write_run(run)
        record = directory.read_record()
        if record is None:
            directory.write_record(RunRecord(uid=self.uid, state="stopped", start_time=time.time()))
        elif record.state == "finished":  # its launcher may have been killed during the last uploads
            with contextlib.closing(self._make_mirror(run.spec)) as mirror:
                mirror.flush(STOP_SECONDS, with_copies=True)

    def start_mirroring(self) -> None:
        """Start the uploads. Raises: as the constructor."""
        if not self._is_restored:  # a run that failed at its start may have left logs
            storage.restore(self._lease, self._directory.path, include=layout.is_log)
        self._mirror.start()
        self._is_mirroring = True

    @property
    def failure(self) -> str:
        """The reason to end the run, which is that another writer has it; else empty."""
        return self._lease.loss

    def describe_outage(self) -> str:
        """Return a note for the display while uploads fail, else "". Reports an outage's beginning and end."""
        self._report_warnings()
        status = self._mirror.status()
        if status.healthy != self._is_healthy and not self._lease.loss:
            self._is_healthy = status.healthy
            self._report(
                f"{self.uri} is available again" if status.healthy else f"{status.message}; uploads are retried"
            )
        return "" if status.healthy else f"storage outage: {naturalsize(status.pending_bytes)} are waiting"

    def store_results(self, should_stop: Callable[[], bool]) -> bool:
        """Wait until the whole folder is stored, however long that takes, and stop mirroring.

        Returns False as soon as `should_stop` returns True. Raises: SupersededError.
        """
        try:
            return self._mirror.flush(should_stop=should_stop, with_copies=True)
        finally:
            self.stop_mirroring()

    def store_rest(self, should_stop: Callable[[], bool]) -> None:
        """Try to store the folder of a run that has stopped or failed, and report if that does not succeed."""
        if not self._is_mirroring:
            return
        deadline = time.monotonic() + STOP_SECONDS
        try:
            is_stored = self._mirror.flush(STOP_SECONDS, should_stop=should_stop)
            left = deadline - time.monotonic()
            is_copied = is_stored and self._mirror.flush(left, should_stop=should_stop, with_copies=True)
        except SupersededError as error:
            self._report(str(error))
            return
        self._report_warnings()
        if not is_stored:
            self._report(f"the latest files are not in {self.uri} yet; resuming the run from this folder stores them")
        elif not is_copied:
            self._report(f"{self.uri} can be resumed, but not all files are at their own paths; gala fetch gets them")

    def _report_warnings(self) -> None:
        while self._warnings:
            self._report(self._warnings.popleft())

    def stop_mirroring(self) -> None:
        """Upload nothing more, such as when the folder no longer holds this run."""
        self._is_mirroring = False
        self._mirror.close()

    def close(self) -> None:
        """Stop mirroring and free the lease."""
        self.stop_mirroring()
        self._lease.release()


def _identify_folder(directory: RunDirectory) -> str:
    """Return the writer's name. It stays the same for this folder, so that a killed launcher is resumed at once.

    The folder's lock keeps two launchers from using it together. A copy of the folder gets another name.
    """
    identity = f"{directory.read_token()} {socket.gethostname()} {directory.path}"
    return "folder-" + hashlib.sha256(identity.encode(errors="replace")).hexdigest()[:32]


def _refuse_overlap(store: storage.Store, directory: RunDirectory) -> None:
    if store.location.scheme == "file":
        stored, local = Path("/", store.location.path).resolve(), directory.path.resolve()
        if stored.is_relative_to(local) or local.is_relative_to(stored):
            raise UsageError(f"spec.storage.uri: {store.uri} overlaps the run's own folder; use another --output")
