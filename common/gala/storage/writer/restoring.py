"""Bringing a writer's folder up to date with the stored run, before it is mirrored."""

from __future__ import annotations

import bisect
import logging
import os
import shutil
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import IO, Final

from gala import names
from gala.errors import CheckpointError
from gala.formats import replay_files
from gala.formats.metric_records import find_end_of_lines
from gala.storage.backend.errors import StorageRefusedError
from gala.storage.backend.store import PART_BYTES
from gala.storage.format import layout
from gala.storage.format.claims import Claim
from gala.storage.format.listing import RunFiles
from gala.storage.format.versions import NO_SESSION
from gala.storage.reader.download import Report, download_checkpoint, download_part, sort_plain_files
from gala.storage.writer.lease import Lease
from gala.support import atomic

log = logging.getLogger(__name__)

CLAIM_MARK: Final = ".storage-claim"
"""In a restored folder: one line for the claim and one for the session under which it was restored. Until a later
session has stored a file, the folder is the original."""
RESTORED_CHECKPOINTS: Final = 2
"""The newest one, and another in case the learner cannot use that one."""
COMPARED_BYTES: Final = 4096
"""Every record of the metrics has its time, so two histories that have parted differ in any stretch this long."""


def restore(
    lease: Lease,
    folder: Path,
    *,
    prefix: str = "",
    include: Callable[[str], bool] | None = None,
    report: Report = log.warning,
) -> list[str]:
    """Bring `folder` up to date with `prefix` of the stored run, and return the relative paths that were downloaded.

    Nothing local is deleted. Metrics and logs keep the lines of both sides, the stored ones first. Other local files
    are replaced only if another process has stored something since this folder was last restored.

    Args:
        report: receives a warning for each damaged checkpoint.

    Raises: StorageError; StorageRefusedError, also if the folder has lost a take-over; OSError.
    """
    stored, start = RunFiles(lease.store, prefix), f"{prefix}/".lstrip("/")
    atomic.make_folder(folder)
    claim, session = _read_mark(folder)
    if claim:  # a pod's new folder may have trained through an outage, but from the run's own state
        refuse_separate_history(stored, lease.claim, folder, prefix)
    newest = max((file.pieces[-1].session.name for file in stored.files.values()), default="")
    is_original = claim == _describe_claim(stored, lease.claim) and newest <= session
    paths = [path.removeprefix(start) for path in stored.files]
    paths = [path for path in paths if include is None or include(path)]
    restored = []
    for checkpoints in layout.group_checkpoints(paths).values():
        usable = 0
        for checkpoint in checkpoints:
            if usable == RESTORED_CHECKPOINTS:
                break
            try:
                is_here = is_original and (folder / checkpoint).exists()
                if not is_here and download_checkpoint(stored, start + checkpoint, folder / checkpoint):
                    restored += layout.files_of(checkpoint)
                usable += 1
            except CheckpointError as error:
                if (folder / checkpoint).exists() or checkpoint != checkpoints[-1] or usable:
                    report(f"warning: {error}; it is left out")
                else:  # without any checkpoint the run would start over unnoticed; the learner knows what to do
                    for path in layout.files_of(checkpoint):
                        restored += [path] if stored.download(start + path, folder / path) else []
    for path in sort_plain_files(paths):
        target = folder / path
        if replay_files.is_part(path):
            is_restored = download_part(stored, start + path, target)
        elif not target.exists():
            is_restored = stored.download(start + path, target)
        elif layout.is_growing(path):
            may_lack = not is_original or target.stat().st_size < stored.files[start + path].size
            is_restored = may_lack and _merge(stored, start + path, target)
        else:
            is_restored = not is_original and stored.download(start + path, target)
        restored += [path] if is_restored else []
    atomic.replace(folder / CLAIM_MARK, f"{_describe_claim(stored, lease.claim)}\n{lease.session.name}\n".encode())
    return restored


def refuse_separate_history(stored: RunFiles, claim: Claim, folder: Path, prefix: str = "") -> None:
    """Refuse a folder if it and the stored run have both trained on since they parted, as after a lost take-over.

    Args:
        stored: the files below `prefix`, of which `folder` is a copy.
        claim: the one in force. A folder that was restored under it has not parted from the stored run.

    Raises: StorageRefusedError, StorageError, OSError.
    """
    if _read_mark(folder)[0] == _describe_claim(stored, claim):
        return
    start, learners = (f"{prefix}/", "") if prefix else ("", "learner-*/")
    patterns = (names.METRICS_FILE, f"{names.CHECKPOINTS_DIRECTORY}/step-*/*")
    local = {
        start + file.relative_to(folder).as_posix(): file for each in patterns for file in folder.glob(learners + each)
    }
    here, there = _find_newest_steps(local), _find_newest_steps(stored.files)
    is_ahead, is_behind = here > there, here < there
    for path in local.keys() | stored.files.keys():
        if path.endswith(f"/{names.METRICS_FILE}"):
            size_here = _count_whole_lines(local[path]) if path in local else 0
            size_there = stored.files[path].size if path in stored.files else 0
            end = min(size_here, size_there)
            has_parted = end > 0 and not _agree_before(stored, path, local[path], end)
            is_ahead |= has_parted or size_here > end
            is_behind |= has_parted or size_there > end
    if is_ahead and is_behind:
        raise StorageRefusedError(
            f"{folder} has trained separately from {stored.store.uri}, which another writer has taken over; to resume "
            "the stored run, move that folder away; to go on with the folder, give it another spec.storage.uri"
        )


def _describe_claim(stored: RunFiles, claim: Claim) -> str:
    return f"{stored.store.uri} {claim.generation} {claim.writer}"


def _read_mark(folder: Path) -> tuple[str, str]:
    """Return the claim and the session's name. A mark of claim format 1 has no session, and precedes them all."""
    try:
        claim, _, session = (folder / CLAIM_MARK).read_text(encoding="utf-8", errors="replace").partition("\n")
    except FileNotFoundError:
        return "", ""
    return claim, session.strip() or NO_SESSION.name


def _find_newest_steps(paths: Iterable[str]) -> int:
    return max((layout.checkpoint_steps(found[0]) for found in layout.group_checkpoints(paths).values()), default=0)


def _count_whole_lines(path: Path) -> int:
    """Return the bytes of a file without a last line that a kill has cut."""
    with path.open("rb") as file:
        return find_end_of_lines(file, os.fstat(file.fileno()).st_size)


def _agree_before(stored: RunFiles, path: str, local: Path, end: int) -> bool:
    start = max(0, end - COMPARED_BYTES)
    with local.open("rb") as file:
        return stored.read(path, start, end) == os.pread(file.fileno(), end - start, start)


def _merge(files: RunFiles, path: str, target: Path) -> bool:
    """Make `target` the stored file followed by the lines that only `target` has. Return whether it has changed.

    The file is rewritten in place, because a process may have it open as its output.
    """
    merged = target.with_name(f".{target.name}.stored")
    try:
        if not files.download(path, merged):
            return False
        with merged.open("r+b") as stored, target.open("r+b") as local:
            shared, line_start = _compare(stored, local)
            if shared == stored.seek(0, os.SEEK_END):
                return False
            if shared < local.seek(0, os.SEEK_END):
                stored.seek(-1, os.SEEK_END)
                stored.write(b"" if stored.read(1) == b"\n" else b"\n")
                local.seek(line_start)
                shutil.copyfileobj(local, stored)
            stored.seek(line_start)
            local.seek(line_start)
            shutil.copyfileobj(stored, local)
        return True
    finally:
        merged.unlink(missing_ok=True)


def _compare(first: IO[bytes], second: IO[bytes]) -> tuple[int, int]:
    """Return the length of the common prefix of two files, and the offset of the line in which it ends."""
    shared = line_start = 0
    while True:
        one, other = first.read(PART_BYTES), second.read(PART_BYTES)
        common = one if one == other else one[: _count_equal(one, other)]
        if b"\n" in common:
            line_start = shared + common.rfind(b"\n") + 1
        shared += len(common)
        if len(common) < PART_BYTES:
            return shared, line_start


def _count_equal(one: bytes, other: bytes) -> int:
    """Return the length of the common prefix."""
    lengths = range(1, min(len(one), len(other)) + 1)
    return bisect.bisect_left(lengths, True, key=lambda length: one[:length] != other[:length])
