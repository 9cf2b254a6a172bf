"""The tar of a run directory that `gala fetch` unpacks. It is streamed, with little memory and no copy on disk."""

from __future__ import annotations

import re
import tarfile
from collections.abc import AsyncGenerator
from pathlib import Path
from typing import IO, Final

from gala import names
from gala.support import tar
from gala_worker.observability.downloads import read_chunks

MAX_BYTES: Final = 256 << 30
"""Limit on an archive that a pod copies from a learner: 256 MiB for each of 1,024 learners, or 64 models of 4 GiB."""
MAX_FILES: Final = 256 * names.MAX_LEARNERS
"""A learner contributes a few files, and one event file for each of its starts."""
_BLOCK: Final = tarfile.BLOCKSIZE
_END: Final = b"\0" * (2 * _BLOCK)
_TOP: Final = (names.SPEC_FILE, names.PLAN_FILE, names.CONVENTIONS_FILE, names.RUN_FILE)
_SUFFIXES: Final = (".yaml", ".json", ".jsonl", ".safetensors")
_OTHERS: Final = (f"{names.CODE_DIRECTORY}/*.tar.gz", f"learner-*/{names.TENSORBOARD_DIRECTORY}/events.out.tfevents.*")
_FOLDERS: Final = (names.FINAL_DIRECTORY, names.BEST_DIRECTORY, "learner-*", f"learner-*/{names.FINAL_DIRECTORY}")
_MEMBER_NAME: Final = re.compile(r"([^./][^/]*/){0,2}[^./][^/]*")
"""Relative, at most two folders deep, and without `..` or hidden files."""


class Archive:
    """The files of a finished run, with their sizes fixed at construction.

    On a shared volume, a learner that was left out may still be appending to its metrics; those bytes are not sent.
    """

    def __init__(self, run_dir: Path) -> None:
        """List the run's results, without checkpoints, logs or unrelated folders on the volume."""
        self._run_dir, found = run_dir, [run_dir / name for name in _TOP]
        for pattern in _FOLDERS:
            folders = sorted(filter(Path.is_dir, run_dir.glob(pattern)))
            found += [path for folder in folders for path in sorted(folder.iterdir())]
        found = [path for path in found if path.suffix in _SUFFIXES]
        found += [path for pattern in _OTHERS for path in sorted(run_dir.glob(pattern))]
        self._members = [
            _member(path, path.relative_to(run_dir).as_posix())
            for path in found
            if path.is_file() and not path.is_symlink() and not path.name.startswith(".")
        ]

    @property
    def num_bytes(self) -> int:
        """The length of the tar."""
        return sum(len(header) + _padded(size) for _, size, header in self._members) + len(_END)

    async def chunks(self) -> AsyncGenerator[bytes]:
        """Yield the tar in chunks."""
        for path, size, header in self._members:
            yield header
            left = size
            with path.open("rb") as file:
                async for chunk in read_chunks(file, size):
                    left -= len(chunk)
                    yield chunk
            yield b"\0" * (_padded(size) - size + left)
        yield _END


def extract(file: IO[bytes], run_dir: Path) -> None:
    """Extract the tar of an `Archive` into `run_dir`, replacing existing files. Raises: ArchiveError, OSError."""
    tar.extract(
        file, run_dir, max_bytes=MAX_BYTES, max_files=MAX_FILES, is_expected=_MEMBER_NAME.fullmatch, overwrite=True
    )


def _member(path: Path, name: str) -> tuple[Path, int, bytes]:
    """Return a file's path, size and tar header."""
    status = path.stat()
    info = tarfile.TarInfo(name)
    info.size, info.mtime, info.mode = status.st_size, int(status.st_mtime), 0o644
    return path, info.size, info.tobuf(tarfile.PAX_FORMAT)


def _padded(size: int) -> int:
    return -(-size // _BLOCK) * _BLOCK
