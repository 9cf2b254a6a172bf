"""`Mirror`: a thread that keeps the storage up to date with a local folder.

The folder itself is the queue. Each pass compares it with what has been stored, so an outage of any length costs no
memory and no disk, and the programs that write to the folder never wait.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import stat
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, NamedTuple

from gala import names
from gala.errors import GalaError, SupersededError, describe_exception
from gala.formats import diagnostics, frozen_files, replay_files
from gala.formats.metric_records import find_end_of_lines
from gala.formats.worker_status import StorageStatus
from gala.storage.backend.errors import MAX_BACKOFF_SECONDS, backoff_seconds
from gala.storage.format import layout
from gala.storage.writer.copying import copy_to_own_paths
from gala.storage.writer.lease import Lease
from gala.storage.writer.writing import FileWriter

log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True, slots=True)
class MirrorIntervals:
    """The periods of a mirror, in seconds."""

    scan: float = 2.0
    growing: float = 15.0
    """The least time between two segments of a file that grows, such as metrics.jsonl."""
    backoff: float = MAX_BACKOFF_SECONDS
    """The longest pause after a failure."""
    deleting: float = 300.0
    """The pause of deletions after one has failed."""


class _Version(NamedTuple):
    """Tells the contents of a local file apart."""

    size: int
    modified_ns: int
    inode: int

    @classmethod
    def of(cls, status: os.stat_result) -> _Version:
        return cls(status.st_size, status.st_mtime_ns, status.st_ino)


class Mirror:
    """Copies `folder` to `prefix` of the lease's store. Call `restore` first: only what a growing file has beyond
    the stored size is uploaded.

    It removes only checkpoints beyond `keep`, replaced parts of a replay buffer, and diagnostics snapshots that the
    learner has deleted, so losing the local folder loses nothing stored. A failed deletion is reported once, and holds
    nothing up.
    """

    def __init__(
        self,
        lease: Lease,
        folder: Path,
        *,
        prefix: str = "",
        keep: int,
        buffer_steps: float = math.inf,
        intervals: MirrorIntervals | None = None,
        report: Callable[[str], object] = log.warning,
    ) -> None:
        """Prepare the mirror.

        Args:
            keep: `spec.checkpoint.keep`.
            buffer_steps: the capacity of each learner's replay buffer.
            report: receives warnings, on the mirror's thread.
        """
        self.keep, self.buffer_steps = keep, buffer_steps
        self._lease = lease
        self._report = report
        self._folder = folder
        self._prefix = f"{prefix.strip('/')}/".lstrip("/")
        self._run_dir = folder.parent if self._prefix else folder
        self._intervals = intervals or MirrorIntervals()
        self._status = StorageStatus(healthy=True)
        self._thread = threading.Thread(target=self._work, name="storage-mirror", daemon=True)
        # The thread's own state, by paths in the store.
        self._writer: FileWriter | None = None
        """None until the storage has been listed."""
        self._sizes: dict[str, int] = {}
        """The stored sizes of growing files, which outlast an outage."""
        self._next_deletion = -math.inf
        self._uploaded: dict[str, _Version] = {}
        self._due: dict[str, float] = {}
        """The monotonic time before which a growing file is not uploaded again."""
        # Guarded by the condition.
        self._changed = threading.Condition()
        self._is_woken = self._is_closed = False
        self._flushes_requested = self._flushes_done = 0
        self._last_with_copies = 0
        """The number of the latest flush that has asked for copies."""
        self._lost: SupersededError | None = None

    def start(self) -> None:
        """Start the thread, unless it has been started."""
        with self._changed:
            if self._thread.ident is None:
                self._thread.start()

    def status(self) -> StorageStatus:
        """Return the outcome of the latest pass."""
        return self._status

    def wake(self) -> None:
        """Begin the next pass now, such as after a checkpoint. Never blocks."""
        with self._changed:
            self._is_woken = self._status.healthy  # an outage keeps its back-off
            self._changed.notify_all()

    def flush(
        self,
        timeout_seconds: float | None = None,
        *,
        should_stop: Callable[[], bool] = lambda: False,
        with_copies: bool = False,
    ) -> bool:
        """Wait until everything that is in the folder now is stored. Return False after the timeout or `should_stop`.

        Args:
            should_stop: called several times a second.
            with_copies: also copy the stored files to their own paths (`copying`), because training has ended.

        Raises: SupersededError.
        """
        self.start()
        deadline = time.monotonic() + (float("inf") if timeout_seconds is None else timeout_seconds)
        with self._changed:
            self._is_woken = self._status.healthy or self._flushes_requested == self._flushes_done
            self._flushes_requested = request = self._flushes_requested + 1
            if with_copies:
                self._last_with_copies = request
            self._changed.notify_all()
        while True:
            with self._changed:
                if self._flushes_done < request and self._lost is None:
                    self._changed.wait(max(0.0, min(0.1, deadline - time.monotonic())))
                if self._lost is not None:
                    raise self._lost
                if self._flushes_done >= request:
                    return True
            if self._is_closed or time.monotonic() >= deadline or should_stop():
                return False

    def close(self) -> None:
        """Stop without a flush. An upload that has begun may still end, but no other begins."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()

    def _work(self) -> None:
        failures = 0
        while not self._is_closed:
            with self._changed:
                request, self._is_woken = self._flushes_requested, False
                with_copies = self._last_with_copies > self._flushes_done
            try:
                is_whole = self._synchronise(is_flush=request > self._flushes_done, with_copies=with_copies)
            except Exception as error:  # whatever it is, the status must show it and the next pass may succeed
                message = str(error) if isinstance(error, GalaError) else describe_exception(error)
                self._status = self._status._replace(healthy=False, message=message)
                if isinstance(error, SupersededError):
                    with self._changed:
                        self._lost = error
                        self._changed.notify_all()
                    return
                failures += 1
                self._writer = None  # a request that failed may still have taken effect
                seconds = backoff_seconds(failures, self._intervals.backoff)
            else:
                self._status = self._status._replace(healthy=True, message="")
                failures, seconds = 0, self._intervals.scan if is_whole else 0.0
            with self._changed:
                if not failures and is_whole:
                    self._flushes_done = request
                    self._changed.notify_all()
                self._changed.wait_for(lambda: self._is_woken or self._is_closed, seconds)

    def _synchronise(self, *, is_flush: bool, with_copies: bool) -> bool:
        """Make one pass. Return False if a checkpoint vanished before its upload, so that a newer one is waiting."""
        local = self._scan()
        self._count_pending(local)
        self._lease.check()
        if is_flush or self._writer is None:  # a flush vouches for all files, and someone may have deleted some
            self._lease.confirm()
            self._writer = FileWriter(self._lease, self._prefix.rstrip("/"))
            stored = self._writer.stored.files
            self._sizes = {path: file.intact_size for path, file in stored.items() if layout.is_growing(path)}
            self._uploaded = {
                path: version
                for path, version in self._uploaded.items()
                if path in stored and not layout.is_growing(path)
            }
        writer, is_whole = self._writer, True
        for path in filter(frozen_files.is_frozen, local):  # before the checkpoints that need them
            self._upload(writer, [path], local)
        for folder, checkpoints in layout.group_checkpoints(local).items():
            for checkpoint in checkpoints[: self.keep]:  # the newest first, in case the next outage is near
                is_whole &= self._upload(writer, layout.files_of(checkpoint), local) or checkpoint != checkpoints[0]
            self._prune(writer, folder, checkpoints)
        records = {path: record for path in local if (record := layout.record_of(path)) in local}
        for path in sorted(local.keys() - set(records.values()), key=_upload_order):
            if layout.is_growing(path):
                if self._uploaded.get(path) != local[path] and (is_flush or time.monotonic() >= self._due.get(path, 0)):
                    self._extend(writer, path)
            elif not layout.checkpoint_of(path):
                self._upload(writer, [path, records[path]] if path in records else [path], local)
        for path in set(replay_files.list_replaced(writer.stored.files, self.buffer_steps)) - local.keys():
            writer.remove(path)
        for path in self._uploaded.keys() - local.keys():
            if f"/{diagnostics.DIRECTORY}/snapshot-" in path and self._local_path(path).parent.is_dir():
                writer.remove(path)
            del self._uploaded[path]
        self._count_pending(local)
        self._clean(writer)
        if with_copies:
            self._writer = None  # it does not know the copies, which must be deleted with their checkpoints
            copy_to_own_paths(self._lease, self._prefix.rstrip("/"), keep=self.keep)
        if is_flush:
            self._lease.confirm()
        return is_whole

    def _scan(self) -> dict[str, _Version]:
        found = {}
        for parent, folders, files in os.walk(self._folder, onerror=_raise_unless_missing, followlinks=True):
            folders[:] = [name for name in folders if name[0] != "." and not name.endswith(layout.SPARE_SUFFIX)]
            for name in files:
                file = Path(parent, name)
                relative = file.relative_to(self._folder).as_posix()
                if layout.is_run_file(relative):
                    with contextlib.suppress(FileNotFoundError):
                        if stat.S_ISREG((status := file.stat()).st_mode):
                            found[self._prefix + relative] = _Version.of(status)
        # Last, so that every checkpoint that was found has its weights.
        frozen = frozen_files.list_paths(self._run_dir)
        return found | {path: _Version.of((self._run_dir / path).stat()) for path in frozen}

    def _count_pending(self, local: dict[str, _Version]) -> None:
        kept = {each for group in layout.group_checkpoints(local).values() for each in group[: self.keep]}
        pending = sum(
            max(0, version.size - self._sizes.get(path, 0))
            for path, version in local.items()
            if self._uploaded.get(path) != version and layout.checkpoint_of(path) in (None, *kept)
        )
        self._status = self._status._replace(pending_bytes=pending)

    def _extend(self, writer: FileWriter, path: str) -> None:
        try:
            file = self._local_path(path).open("rb")
        except FileNotFoundError:
            return
        with file:
            version = _Version.of(os.fstat(file.fileno()))
            self._check_not_closed()
            writer.extend(
                path, file, find_end_of_lines(file, version.size) if path.endswith(".jsonl") else version.size
            )
        self._uploaded[path], self._sizes[path] = version, writer.size(path) or 0
        self._due[path] = time.monotonic() + self._intervals.growing

    def _upload(self, writer: FileWriter, paths: list[str], local: dict[str, _Version]) -> bool:
        """Store a file, or tensors and their record, if changed. Return False if they were just deleted or replaced."""
        if all(self._uploaded.get(path) == local[path] for path in paths):
            return True
        with contextlib.ExitStack() as stack:
            try:  # open files outlive their deletion, so even a slow upload ends
                files = [stack.enter_context(self._local_path(path).open("rb")) for path in paths]
                versions = [_Version.of(os.fstat(file.fileno())) for file in files]
                if len(paths) > 1 and _Version.of(self._local_path(paths[0]).stat()) != versions[0]:
                    return False
            except FileNotFoundError:
                return False
            if not _is_stored(writer, paths, files, versions[0].size):
                for path, file, version in zip(paths, files, versions, strict=True):
                    self._check_not_closed()
                    writer.put(path, file, version.size)
        self._uploaded.update(zip(paths, versions, strict=True))
        return True

    def _prune(self, writer: FileWriter, folder: str, local: list[str]) -> None:
        """Remove incomplete checkpoints, and complete ones beyond `keep`.

        As on a disk, those after the learner's newest are neither counted nor removed.
        """
        paths = [path for path in writer.stored.files if path.startswith(f"{folder}/")]
        complete = layout.group_checkpoints(paths).get(folder, [])
        spares = {each + layout.SPARE_SUFFIX for each in complete}
        distinct = [each for each in complete if each not in spares]
        later = [each for each in distinct if layout.checkpoint_steps(each) > layout.checkpoint_steps(local[0])]
        kept = distinct[: len(later) + self.keep]
        for path in paths:
            if layout.checkpoint_of(path) not in (None, *kept):
                writer.remove(path)

    def _clean(self, writer: FileWriter) -> None:
        if writer.has_obsolete and time.monotonic() >= self._next_deletion:
            self._check_not_closed()
            if not writer.clean():
                if self._next_deletion == -math.inf:
                    self._report(
                        f"warning: old checkpoints and other replaced files in {self._lease.store.uri} cannot be "
                        "deleted, and stay there; uploads go on"
                    )
                self._next_deletion = time.monotonic() + self._intervals.deleting

    def _check_not_closed(self) -> None:
        if self._is_closed:
            raise GalaError("the mirror is closed")

    def _local_path(self, path: str) -> Path:
        return self._run_dir / path if frozen_files.is_frozen(path) else self._folder / path.removeprefix(self._prefix)


def _is_stored(writer: FileWriter, paths: list[str], files: Sequence[IO[bytes]], size: int) -> bool:
    """Return whether a file is stored already, if its name or its record identifies the content."""
    if frozen_files.is_frozen(paths[0]):  # a learner's listing does not cover it
        return writer.stored.store.size(paths[0]) == size
    if replay_files.is_part(paths[0]):  # one that has been cut short must not replace the whole
        return (writer.size(paths[0]) or 0) >= size
    if writer.size(paths[0]) != size:
        return False
    if layout.checkpoint_of(paths[0]):
        return writer.stored.read(paths[1]) == files[1].read()
    return layout.is_bundle(paths[0])


def _upload_order(path: str) -> tuple[bool, bool, str]:
    """Sort a model before the record that describes it, and run.json, which says that the run has finished, last."""
    return path == names.RUN_FILE, path.endswith((names.CARD_FILE, names.MODEL_RECORD_FILE)), path


def _raise_unless_missing(error: OSError) -> None:
    if not isinstance(error, FileNotFoundError):
        raise error
