"""Extraction of a results archive, which comes from another machine and is untrusted."""

from __future__ import annotations

from pathlib import Path, PurePosixPath
from typing import Final

from gala.errors import ClusterError
from gala.support import tar

MAX_FILES: Final = 50_000
MAX_BYTES: Final = 16 * 1024**3
MAX_DEPTH: Final = 16


def extract_archive(archive: Path, target: Path, *, max_bytes: int = MAX_BYTES, max_files: int = MAX_FILES) -> None:
    """Extract a tar file into the empty folder `target`.

    Raises: ClusterError if the archive is damaged or has a forbidden member. Files extracted so far are not removed.
    """
    try:
        with archive.open("rb") as file:
            tar.extract(file, target, max_bytes=max_bytes, max_files=max_files, is_expected=_is_plain_path)
    except tar.ArchiveError as error:
        raise ClusterError(str(error)) from error
    except OSError as error:
        raise ClusterError(f"cannot extract the archive to {target}: {error.strerror or error}") from error


def _is_plain_path(name: str) -> bool:
    return len(PurePosixPath(name).parts) <= MAX_DEPTH and "\\" not in name
