"""Copies of a run's files at their own paths, which give a run that has ended or stopped the layout of its folder.

They are for users' programs. GALA's readers prefer the versions and segments (`versions`), so a copy that is outdated
or missing changes nothing for them. A copy has only content that counts, and is written with `Lease.replace`.
"""

from __future__ import annotations

import logging
import mmap
import tempfile
from collections.abc import Iterator
from pathlib import Path

from gala import names
from gala.formats import replay_files
from gala.storage.format import layout
from gala.storage.format.listing import RunFiles
from gala.storage.format.versions import NO_SESSION
from gala.storage.writer.lease import Lease

log = logging.getLogger(__name__)


def copy_to_own_paths(lease: Lease, folder: str = "", *, keep: int) -> None:
    """Bring the copies below `folder` up to date, with each learner's newest `keep` checkpoints.

    Diagnostics and replay buffers get none.

    Raises: what the lease does.
    """
    stored = RunFiles(lease.store, folder)
    for paths in list(_group_files(stored, keep)):
        paths = [path for path in paths if stored.files[path].pieces[-1].session != NO_SESSION]
        if paths and not _is_copied(stored, paths):
            try:
                for path in paths:
                    _copy(lease, stored, path)
            except OSError as error:  # the run is stored, so a full temporary folder must not hold up its end
                log.warning("%s/%s has no copy at that path (%s); gala fetch gets it", stored.store.uri, path, error)


def _group_files(stored: RunFiles, keep: int) -> Iterator[list[str]]:
    """Yield each file, or tensors with their record. The most needed come first, since a stop has a deadline."""
    checkpoints = layout.group_checkpoints(stored.files).values()
    others = {path for path in stored.files if not (layout.checkpoint_of(path) or layout.is_diagnostic(path))}
    others -= {path for path in others if replay_files.is_part(path)}
    records = {path: record for path in others if (record := layout.record_of(path)) in others}
    yield from (layout.files_of(found[0]) for found in checkpoints)
    for path in sorted(others - set(records.values()), key=lambda path: (not path.endswith(names.METRICS_FILE), path)):
        yield [path, records[path]] if path in records else [path]
    yield from (layout.files_of(each) for found in checkpoints for each in found[1:keep])


def _is_copied(stored: RunFiles, paths: list[str]) -> bool:
    """A growing file is told by its size, and tensors by their record, which is copied after them."""
    if any(stored.store.size(path) != stored.files[path].size for path in paths):
        return False
    return layout.is_growing(paths[-1]) or stored.store.read(paths[-1]) == stored.read(paths[-1])


def _copy(lease: Lease, stored: RunFiles, path: str) -> None:
    # A conditional write is one request. Mapped from a disk, a file of gigabytes fits into a pod's memory limit.
    with tempfile.TemporaryDirectory(prefix="gala-copy-") as folder:
        if stored.download(path, local := Path(folder, "file")):
            with local.open("rb") as file:
                is_empty = not local.stat().st_size
                content = b"" if is_empty else memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
            lease.replace(path, content)
