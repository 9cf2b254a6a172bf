"""Atomic file writes: a reader sees a file completely or not at all, even after a power failure."""

from __future__ import annotations

import errno
import os
import sys
from pathlib import Path


def make_folder(path: Path) -> None:
    """Create a folder and its missing parents. Raises: OSError, which names a file that is in the way."""
    try:
        path.mkdir(parents=True, exist_ok=True)
    except FileExistsError as error:  # the system's message would be "File exists"
        raise NotADirectoryError(errno.ENOTDIR, f"{error.filename} is not a folder", error.filename) from error


def replace(path: Path, data: bytes, *, durable: bool = True, private: bool = False) -> None:
    """Replace the file at `path` atomically: a reader gets either all of the old content or all of `data`.

    With `durable`, this also holds after a power failure, and `data` is on disk on return. It costs an fsync.
    With `private`, only the owner can read the file.
    """
    temporary = path.with_name(f".{path.name}.{os.getpid()}.partial")
    try:
        if private:
            temporary.touch(0o600)
        if durable:
            write_file(temporary, data)
        else:
            temporary.write_bytes(data)
        temporary.replace(path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise
    if durable:
        sync_directory(path.parent)


def write_file(path: Path, data: bytes) -> None:
    """Write and fsync a file in place. Use it for files in a folder that is not yet published."""
    with path.open("wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())


def sync_directory(directory: Path) -> None:
    """Make renames inside `directory` durable, if its file system supports that."""
    if sys.platform == "win32":  # it cannot open a folder
        return
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno != errno.EINVAL:  # unsupported by shared folders of virtual machines and some file servers
            raise
    finally:
        os.close(descriptor)
