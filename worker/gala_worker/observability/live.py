"""Reading of the files that a learner serves while it still writes them. `gala.formats.live_files` has the routes.

The functions read the disk, so the server calls them on another thread.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import AsyncGenerator
from pathlib import Path
from typing import Any, Final

from gala import names
from gala.formats import frozen_files, live_files
from gala.formats.metric_records import find_end_of_lines
from gala_worker.observability.downloads import list_event_files, read_chunks
from gala_worker.system.files import open_regular

_FIRST_LINE_BYTES: Final = 4096


class LiveFile:
    """An open file with its size and id at the time of opening. A file that replaces it later is not seen."""

    def __init__(self, directory: Path, path: str) -> None:
        """Open `path`, which is untrusted, below the learner's folder.

        Raises:
            OSError: it is not served, missing, or not a regular file.
        """
        if not live_files.is_live_path(path):
            raise FileNotFoundError(path)
        self._path = path
        self._file = open_regular(frozen_files.locate(directory, path), os.O_NOFOLLOW)  # a link could lead outside
        try:
            status = os.fstat(self._file.fileno())
            self.num_bytes = find_end_of_lines(self._file, status.st_size) if self._has_lines else status.st_size
            self.id = hashlib.sha256(self._identity(status)).hexdigest()[:16]
        except OSError:
            self.close()
            raise

    def answer_bytes(self, offset: int) -> int:
        """Return the length of the answer that begins at `offset`, which is at most `num_bytes`."""
        end = offset + live_files.MAX_BYTES
        if end >= self.num_bytes or self._path in live_files.REPLACED_FILES:
            return self.num_bytes - offset
        return (find_end_of_lines(self._file, end, offset) if self._has_lines else end) - offset

    def chunks(self, offset: int, num_bytes: int) -> AsyncGenerator[bytes]:
        """Yield `num_bytes` from `offset` in chunks, reading on another thread."""
        self._file.seek(offset)
        return read_chunks(self._file, num_bytes)

    def close(self) -> None:
        self._file.close()

    @property
    def _has_lines(self) -> bool:
        return self._path == names.METRICS_FILE

    def _identity(self, status: os.stat_result) -> bytes:
        if self._has_lines:  # the first record has a time, and stays first when a new pod restores the file
            self._file.seek(0)
            return self._file.readline(min(_FIRST_LINE_BYTES, self.num_bytes))
        if self._path in live_files.REPLACED_FILES:
            return f"{status.st_ino} {status.st_mtime_ns} {status.st_size}".encode()
        return self._path.encode()  # the other names are never used for two contents


def list_files(directory: Path) -> list[dict[str, Any]]:
    """Return `path`, `bytes` and `id` of every file that is served from a learner's folder."""
    entries, frozen = [], frozen_files.list_paths(directory.parent)
    for path in (names.METRICS_FILE, *list_event_files(directory), *live_files.REPLACED_FILES, *frozen):
        with contextlib.suppress(OSError), contextlib.closing(LiveFile(directory, path)) as file:
            entries.append({live_files.PATH: path, live_files.BYTES: file.num_bytes, live_files.ID: file.id})
    return entries
