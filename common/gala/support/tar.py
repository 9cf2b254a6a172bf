"""Reading and extraction of untrusted tar archives.

Only regular files and folders below the target are accepted, up to a limit on their number and total size. `tarfile`'s
extraction filters have no such limits, and accept links.
"""

from __future__ import annotations

import gzip
import shutil
import stat
import tarfile
import zlib
from collections.abc import Callable
from pathlib import Path, PurePosixPath
from typing import IO, Any, Final

from gala.support import paths

MAX_HEADER_BYTES: Final = 64 * 1024
"""Limit for one member's header, including the extended headers before it. Most have 512 bytes. `tarfile` reads chained
headers recursively, with three calls for each 512 bytes."""
CHUNK_BYTES: Final = 1024**2


class ArchiveError(Exception):
    """An archive is damaged, too large, or has a forbidden member. `problem` is the message without its subject."""

    def __init__(self, problem: str) -> None:
        super().__init__(f"the archive {problem}")
        self.problem = problem


class _BoundedReader:
    """A file that refuses to read more than `remaining` bytes, which bounds any chain of headers."""

    def __init__(self, file: IO[bytes] | gzip.GzipFile) -> None:
        self._read, self.seek, self.tell, self.seekable = file.read, file.seek, file.tell, file.seekable
        self.remaining = MAX_HEADER_BYTES

    def read(self, size: int) -> bytes:
        if not 0 <= size <= self.remaining:
            raise tarfile.ReadError("a header is too large")
        self.remaining -= size
        return self._read(size)


def read_files(
    file: IO[bytes] | gzip.GzipFile,
    visit: Callable[[tarfile.TarInfo, IO[bytes]], object],
    *,
    max_bytes: int,
    max_files: int,
) -> None:
    """Call `visit` with each regular file of a tar and its content, after checking its path and the limits.

    Folders are skipped, but count towards `max_files`. Raises: ArchiveError.
    """
    reader: Any = _BoundedReader(file)
    num_bytes = 0
    try:
        with tarfile.open(fileobj=reader, mode="r:") as archive:
            for count, member in enumerate(archive, start=1):
                path = PurePosixPath(member.name)
                if not paths.stays_inside(member.name):
                    raise ArchiveError(f"has the path {member.name[:200]!r}, which leaves its folder")
                if not member.isdir() and (not member.isreg() or member.issparse() or not path.parts):
                    raise ArchiveError(f"has {member.name[:200]!r}, which is not a regular file")
                num_bytes += member.size if member.isreg() else 0
                if count > max_files or num_bytes > max_bytes:
                    raise ArchiveError(f"must have at most {max_files:,} files and {max_bytes:,} bytes")
                if (content := archive.extractfile(member)) is not None:
                    reader.remaining = member.size
                    visit(member, content)
                reader.remaining = MAX_HEADER_BYTES
    except (tarfile.TarError, EOFError, ValueError, OverflowError, zlib.error, gzip.BadGzipFile) as error:
        raise ArchiveError(f"is damaged: {error}") from error


def extract(
    file: IO[bytes] | gzip.GzipFile,
    target: Path,
    *,
    max_bytes: int,
    max_files: int,
    is_expected: Callable[[str], object] = lambda name: True,
    overwrite: bool = False,
    keep_executable: bool = False,
) -> None:
    """Extract a tar into the folder `target`. After an error, the files extracted so far remain.

    Args:
        is_expected: a further condition on each file's name.
        keep_executable: give the files the mode 755 or 644. Otherwise the archive's modes are ignored, as owners are.

    Raises: ArchiveError; OSError if a file cannot be written.
    """

    def write(member: tarfile.TarInfo, content: IO[bytes]) -> None:
        if not is_expected(member.name):
            raise ArchiveError(f"has the unexpected member {member.name[:200]!r}")
        path = target / member.name
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            with path.open("wb" if overwrite else "xb") as copy:
                shutil.copyfileobj(content, copy, CHUNK_BYTES)
        except (FileExistsError, NotADirectoryError) as error:
            raise ArchiveError(f"has conflicting entries for {member.name[:200]!r}") from error
        if keep_executable:
            path.chmod(0o755 if member.mode & stat.S_IXUSR else 0o644)

    read_files(file, write, max_bytes=max_bytes, max_files=max_files)
