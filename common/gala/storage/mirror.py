"""`Mirror`: a thread that keeps the storage up to date with a local folder.

The folder itself is the queue. Each pass compares it with what has been stored, so an outage of any length costs no
memory and no disk, and the programs that write to the folder never wait.
"""

from __future__ import annotations

import contextlib
import os
import stat
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO, Any, Final, NamedTuple

from gala import names
from gala.errors import GalaError, describe_exception
from gala.formats import diagnostics
from gala.storage import layout
from gala.storage.errors import MAX_BACKOFF_SECONDS, LeaseLostError, backoff_seconds
from gala.storage.lease import Lease

MAX_LINE_BYTES: Final = 2**20


@dataclass(frozen=True, kw_only=True, slots=True)
class MirrorIntervals:
    """The periods of a mirror, in seconds."""

    scan: float = 2.0
    growing: float = 15.0
    """The least time between two uploads of a file that grows, such as metrics.jsonl."""
    growing_bytes_per_second: float = 2**16
    """Objects cannot be appended to, so such a file is uploaded whole, and less often as it grows. This bounds its
    average traffic."""
    backoff: float = MAX_BACKOFF_SECONDS
    """The longest pause after a failure."""


@dataclass(frozen=True, kw_only=True, slots=True)
class MirrorStatus:
    """The outcome of the latest pass."""

    healthy: bool = True
    message: str = ""
    """The error, if the pass failed."""
    pending_bytes: int = 0
    """Local bytes that are not stored yet."""

    def document(self) -> dict[str, Any]:
        """Return the `storage` entry of a worker's /status."""
        return {"healthy": self.healthy, "message": self.message, "pendingBytes": self.pending_bytes}


class _Version(NamedTuple):
    """Tells the contents of a local file apart."""

    size: int
    modified_ns: int
    inode: int

    @classmethod
    def of(cls, status: os.stat_result) -> _Version:
        return cls(status.st_size, status.st_mtime_ns, status.st_ino)


class Mirror:
    """Copies `folder` to `prefix` of the lease's store. Call `restore` first, or stored metrics may be replaced.

    It deletes only checkpoints beyond `keep` and diagnostics snapshots that the learner has deleted, so losing the
    local folder loses nothing stored.
    """

    def __init__(
        self,
        lease: Lease,
        folder: Path,
        *,
        prefix: str = "",
        keep: int,
        include: Callable[[str], bool] | None = None,
        intervals: MirrorIntervals | None = None,
    ) -> None:
        """`keep` is `spec.checkpoint.keep`. `include` selects files by their paths relative to `folder`."""
        self.keep = keep
        self._lease = lease
        self._store = lease.store
        self._folder = folder
        self._prefix = f"{prefix.strip('/')}/".lstrip("/")
        self._include = include or (lambda _: True)
        self._intervals = intervals or MirrorIntervals()
        self._status = MirrorStatus()
        self._thread = threading.Thread(target=self._work, name="storage-mirror", daemon=True)
        # The thread's own state, by paths in the store.
        self._stored: dict[str, int] = {}
        """The sizes of the stored files."""
        self._is_listed = False
        self._uploaded: dict[str, _Version] = {}
        self._due: dict[str, float] = {}
        """The monotonic time before which a growing file is not uploaded again."""
        # Guarded by the condition.
        self._changed = threading.Condition()
        self._is_woken = self._is_closed = False
        self._flushes_requested = self._flushes_done = 0
        self._lost: LeaseLostError | None = None

    def start(self) -> None:
        """Start the thread, unless it has been started."""
        with self._changed:
            if self._thread.ident is None:
                self._thread.start()

    def status(self) -> MirrorStatus:
        return self._status

    def wake(self) -> None:
        """Begin the next pass now, such as after a checkpoint. Never blocks."""
        with self._changed:
            self._is_woken = self._status.healthy  # an outage keeps its back-off
            self._changed.notify_all()

    def flush(self, timeout_seconds: float | None = None, *, should_stop: Callable[[], bool] = lambda: False) -> bool:
        """Wait until everything that is in the folder now is stored. Return False after the timeout or `should_stop`.

        `should_stop` is called several times a second.

        Raises: LeaseLostError.
        """
        self.start()
        deadline = time.monotonic() + (float("inf") if timeout_seconds is None else timeout_seconds)
        with self._changed:
            self._is_woken = self._status.healthy or self._flushes_requested == self._flushes_done
            self._flushes_requested = request = self._flushes_requested + 1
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
            try:
                is_whole = self._synchronise(is_flush=request > self._flushes_done)
            except Exception as error:  # whatever it is, the status must show it and the next pass may succeed
                message = str(error) if isinstance(error, GalaError) else describe_exception(error)
                self._status = replace(self._status, healthy=False, message=message)
                if isinstance(error, LeaseLostError):
                    with self._changed:
                        self._lost = error
                        self._changed.notify_all()
                    return
                failures += 1
                self._is_listed = False  # a request that failed may still have taken effect
                seconds = backoff_seconds(failures, self._intervals.backoff)
            else:
                self._status = replace(self._status, healthy=True, message="")
                failures, seconds = 0, self._intervals.scan if is_whole else 0.0
            with self._changed:
                if not failures and is_whole:
                    self._flushes_done = request
                    self._changed.notify_all()
                self._changed.wait_for(lambda: self._is_woken or self._is_closed, seconds)

    def _synchronise(self, *, is_flush: bool) -> bool:
        """Make one pass. Return False if a checkpoint vanished before its upload, so that a newer one is waiting."""
        local = self._scan()
        self._count_pending(local)
        self._lease.check()
        if is_flush or not self._is_listed:  # a flush vouches for all files, and someone may have deleted some
            self._stored = {path: file.size for path, file in self._store.list(self._prefix).items()}
            self._uploaded = {path: version for path, version in self._uploaded.items() if path in self._stored}
            self._is_listed = True
        is_whole = True
        for folder, checkpoints in layout.group_checkpoints(local).items():
            for checkpoint in checkpoints[: self.keep]:  # the newest first, in case the next outage is near
                if any(self._uploaded.get(path) != local[path] for path in _files_of(checkpoint)):
                    is_whole &= self._upload_checkpoint(checkpoint) or checkpoint != checkpoints[0]
            self._prune(folder, checkpoints)
        for path in sorted(local, key=_upload_order):
            is_due = is_flush or time.monotonic() >= self._due.get(path, 0.0)
            if is_due and not layout.checkpoint_of(path) and self._uploaded.get(path) != local[path]:
                self._upload_file(path)
        for path in self._uploaded.keys() - local.keys():
            if f"/{diagnostics.DIRECTORY}/snapshot-" in path and self._local_path(path).parent.is_dir():
                self._delete(path)
            self._uploaded.pop(path, None)
        self._count_pending(local)
        return is_whole

    def _scan(self) -> dict[str, _Version]:
        found = {}
        for parent, folders, files in os.walk(self._folder, onerror=_raise_unless_missing, followlinks=True):
            folders[:] = [name for name in folders if name[0] != "." and not name.endswith(layout.SPARE_SUFFIX)]
            for name in files:
                file = Path(parent, name)
                relative = file.relative_to(self._folder).as_posix()
                if layout.is_run_file(relative) and self._include(relative):
                    with contextlib.suppress(FileNotFoundError):
                        if stat.S_ISREG((status := file.stat()).st_mode):
                            found[self._prefix + relative] = _Version.of(status)
        return found

    def _count_pending(self, local: dict[str, _Version]) -> None:
        kept = {each for group in layout.group_checkpoints(local).values() for each in group[: self.keep]}
        pending = sum(
            max(0, version.size - (self._stored.get(path, 0) if layout.is_growing(path) else 0))
            for path, version in local.items()
            if self._uploaded.get(path) != version and layout.checkpoint_of(path) in (None, *kept)
        )
        self._status = replace(self._status, pending_bytes=pending)

    def _upload_file(self, path: str) -> None:
        try:
            file = self._local_path(path).open("rb")
        except FileNotFoundError:
            return
        with file:
            version = _Version.of(os.fstat(file.fileno()))
            size = _find_end_of_lines(file, version.size) if path.endswith(".jsonl") else version.size
            if not (layout.is_growing(path) or layout.is_bundle(path)) or size > self._stored.get(path, -1):
                self._upload(path, file, size)
        self._uploaded[path] = version
        if layout.is_growing(path):
            wait = max(self._intervals.growing, size / self._intervals.growing_bytes_per_second)
            self._due[path] = time.monotonic() + wait

    def _upload_checkpoint(self, checkpoint: str) -> bool:
        """Store a checkpoint, its record last. Return False if the learner has deleted or replaced it."""
        paths = _files_of(checkpoint)
        with contextlib.ExitStack() as stack:
            try:  # open files outlive their deletion, so even a slow upload ends
                files = [stack.enter_context(self._local_path(path).open("rb")) for path in paths]
                versions = [_Version.of(os.fstat(file.fileno())) for file in files]
                if _Version.of(self._local_path(paths[0]).stat()) != versions[0]:
                    return False
            except FileNotFoundError:
                return False
            if not all(path in self._stored for path in paths):
                targets = [checkpoint]
            elif self._store.read(paths[1]) == files[1].read():  # the record has the checksum of the tensors
                targets = []
            else:  # the same step again; one complete checkpoint must exist at every moment
                targets = [checkpoint + layout.SPARE_SUFFIX, checkpoint]
            for target in targets:
                self._delete(f"{target}/{names.CHECKPOINT_RECORD_FILE}")
                for path, file, version in zip(_files_of(target), files, versions, strict=True):
                    self._upload(path, file, version.size)
        self._uploaded.update(zip(paths, versions, strict=True))
        return True

    def _prune(self, folder: str, local: list[str]) -> None:
        """Delete incomplete checkpoints, and complete ones beyond `keep`.

        As on a disk, those after the learner's newest are neither counted nor deleted.
        """
        complete = layout.group_checkpoints(self._stored).get(folder, [])
        spares = {each + layout.SPARE_SUFFIX for each in complete}
        distinct = [each for each in complete if each not in spares]
        later = [each for each in distinct if layout.checkpoint_steps(each) > layout.checkpoint_steps(local[0])]
        kept = distinct[: len(later) + self.keep]
        for path in sorted(self._stored):  # state.json sorts first, so no partly deleted checkpoint looks complete
            if path.startswith(f"{folder}/") and layout.checkpoint_of(path) not in (None, *kept):
                self._delete(path)

    def _upload(self, path: str, file: IO[bytes], size: int) -> None:
        self._check_may_write()
        self._store.upload_open(path, file, size)
        self._stored[path] = size

    def _delete(self, path: str) -> None:
        if path in self._stored:
            self._check_may_write()
            self._store.delete(path)
            del self._stored[path]

    def _check_may_write(self) -> None:
        if self._is_closed:
            raise GalaError("the mirror is closed")
        self._lease.check()

    def _local_path(self, path: str) -> Path:
        return self._folder / path.removeprefix(self._prefix)


def _files_of(checkpoint: str) -> list[str]:
    return [f"{checkpoint}/{name}" for name in layout.CHECKPOINT_FILES]


def _upload_order(path: str) -> tuple[bool, bool, str]:
    """Sort a model before the record that describes it, and run.json, which says that the run has finished, last."""
    return path == names.RUN_FILE, path.endswith((names.CARD_FILE, names.MODEL_RECORD_FILE)), path


def _find_end_of_lines(file: IO[bytes], size: int) -> int:
    """Return the size without a last line that is still being written."""
    start = max(0, size - MAX_LINE_BYTES)
    return start + os.pread(file.fileno(), size - start, start).rfind(b"\n") + 1


def _raise_unless_missing(error: OSError) -> None:
    if not isinstance(error, FileNotFoundError):
        raise error
